"""Safeguards that can be taken out of the code, to show that the simulation notices."""

import functools
import importlib
import inspect
from collections.abc import Iterator
from pathlib import Path
from types import CodeType
from typing import NamedTuple


class Safeguard(NamedTuple):
    """Some lines of one module."""

    title: str
    module: str
    edits: dict[str, str]
    """Each text occurs once, and is replaced."""
    theme: str
    """The seeds, or the layout of `devtools.power`, that aim at it."""

    def source_without(self) -> str:
        """Return the module's source without it. Raises LookupError if the code has changed."""
        source = Path(importlib.import_module(f"p2pfs.{self.module}").__file__).read_text()
        for old, new in self.edits.items():
            if source.count(old) != 1:
                raise LookupError(f"{self.module} does not have exactly one {old!r}")
            source = source.replace(old, new)
        return source

    def remove(self) -> None:
        """Change the functions of this process."""
        module = importlib.import_module(f"p2pfs.{self.module}")
        for code in _functions(compile(self.source_without(), module.__file__, "exec")):
            function = functools.reduce(lambda scope, name: vars(scope)[name], code.co_qualname.split("."), module)
            inspect.unwrap(getattr(function, "fget", function)).__code__ = code


def _functions(scope: CodeType) -> Iterator[CodeType]:
    for code in (it for it in scope.co_consts if isinstance(it, CodeType) and "<" not in it.co_name):
        if code.co_name != "__annotate__":  # Python compiles annotations into functions
            yield from [code] if code.co_flags & inspect.CO_OPTIMIZED else _functions(code)


_RULE, _REMOVER = "repair.removal_rule", "repair.remover"

SAFEGUARDS = {
    "horizon-first": Safeguard("the horizon is read before the stripes (fceffe74)", _REMOVER, {
        "        holds = {copy: hold for": "        view = view._replace(horizon_ns=self._horizon.cutoff_ns)\n"
        "        holds = {copy: hold for",
    }, "stripes"),
    "replica-count": Safeguard("a leaf in a stripe keeps the replicas of its other pins", _REMOVER, {
        "view._replace(live=live, stripes=stripes)":
        "view._replace(stripes=stripes, live=live | {it: live[it]._replace(replicas=0) for it in stripes})",
    }, "stripes"),
    "just-joined": Safeguard("second copies stay just after a node joins (6712c8e3)", "repair.disks.block_mover", {
        "        holds = self._audit.remover": "        if rebalancer._needs.members == 1:\n"
        "            surplus = [it._replace(fresh=frozenset(it.id for it in self._disks.disks)) for it in surplus]\n"
        "        holds = self._audit.remover",
    }, "growth"),
    "second-copies": Safeguard("second copies stay until another member has one", _RULE, {
        "required = max(1, min(replicas - on_other_members, before_move, view.active_disks))": "required = 1",
    }, "growth"),
    "horizon": Safeguard("a copy stays while a write may rely on it", _RULE, {
        "if token > view.horizon_ns and not is_leaving": "if False",
    }, "stripes"),
    "owners": Safeguard("a surplus replica stays until its owners have theirs", _RULE, {
        "if len(sound_holders) < required:": "if live.replicas and not holders:",
        "if not all(id in holders or view.is_full(id, live.size) for id in owner_ids):": "if False:",
    }, "moves"),
    "other-stripes": Safeguard("a copy stays where any stripe of its block needs it", _RULE, {
        "view.stripes.get(proposal.block, ())": "view.stripes.get(proposal.block, ())[:1]",
    }, "stripes"),
    "grace": Safeguard("garbage is older than `gc_grace`", _RULE, {" and token <= cutoff_ns": ""}, "garbage"),
    "all-catalogs": Safeguard("no garbage goes while half of the members are away", "repair.sweep", {
        "gc.blocker() or gc.sync_with_all() or gc.blocker() or unknown_writes": "''",
    }, "absence"),
    "informed": Safeguard("a pin that misses the holders of its blocks is not acknowledged", "pins.inform_holders", {
        "if not is_covered or is_thought_dead or self.cluster.life != life:": "if False:",
    }, "absence"),
    "part-time-replicas": Safeguard("part-time members hold no block's first replica", "formats.placement", {
        "if 0 < len(self._part_time) < self._owner_count:": "if False:",
        "if self._has_zones:": "if False:",
    }, "lab"),
    "part-time-stripes": Safeguard("nor more of a stripe than its parity", "content.stripes.block_exchange", {
        "member.zone or member.id": "member.id",
    }, "lab"),
    "renewal": Safeguard("a block that is stored again is renewed", "disks.blocks.block_writer", {
        "        blockfile.renew(path)\n": "",
        "max(stamp_ns(), self.renewed_ns(block, info) + 2)": "0",
    }, "garbage"),
    "packed-renewal": Safeguard("so is one in a pack", "disks.packs.records", {
        "return self.index.renew(packed)": "return packed",
    }, "garbage"),
    "drain": Safeguard("a drain waits until the blocks are elsewhere", "admin.drain", {
        "self.audit.is_drained and not": "not",
    }, "moves"),
    "quorum": Safeguard("a store waits for its write quorum", "cluster.cluster_view", {
        "quorum = self.cap_by_members(replicas)": "quorum = min(replicas, 1 + len(self.live_peers()))",
    }, "members"),
    "read-index": Safeguard("a read of a bucket first catches up with the leader", "ledger.proposer", {
        "        self.sync()\n        self._check_open()": "        self._check_open()",
    }, "buckets"),
}
