"""Removes the copies of blocks that `repair/removal_rule.py` allows.

Besides this module, only a failed write takes back the copies that it has created, and the quarantine corrupt ones.

That rule judges a snapshot. This module takes the steps in the order that keeps the snapshot true until the discard.
The numbers in parentheses are the invariants of docs/internals/REMOVAL.md.
"""

import collections
import logging
import operator
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from p2pfs import errors, green, metrics
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.rules.decisions import assess
from p2pfs.content.stripes.rules.survival import Locations
from p2pfs.disks.blocks.store_interface import BlockStat
from p2pfs.disks.index.live_block import LiveBlock, Proposal
from p2pfs.disks.index.live_index import LiveIndexLost
from p2pfs.disks.index.live_table import LiveTable
from p2pfs.disks.index.stripe_index import StripeIndexLost
from p2pfs.disks.set.disk_copies import confirm_on, stat_on
from p2pfs.disks.set.registry import DRAINED, DRAINING
from p2pfs.formats.ipld.multihash import Multihash, digest_of
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.repair.audit.block_decisions import owners
from p2pfs.repair.audit.replica_count import count_elsewhere
from p2pfs.repair.horizon import Horizon
from p2pfs.repair.mark.live_set import LiveSet
from p2pfs.repair.removal_rule import Found, Hold, View, may_collect, why_keep
from p2pfs.repair.resync_queue import Amount

log = logging.getLogger(__name__)

NO_TOKEN = -1
"""Stands for the token of a copy whose disk did not answer. No discard accepts it."""

Garbage = list[tuple[Multihash, BlockStat]]


class Kept(NamedTuple):
    """The proposed copies that are still there."""

    holds: dict[Proposal, Hold]
    lacking: dict[Multihash, set[str]]
    """For each block that is to leave this node, the members whose replicas it waits for."""


class Remover:
    """Checks proposed removals against the rule, and carries them out. Any number of greenlets may use it at once."""

    def __init__(self, stripes: StripeStore, live_set: LiveSet, horizon: Horizon, replicas: Callable[[], int]) -> None:
        """`replicas` returns `[cluster] replicas`."""
        self._exchange, self._loader, self._here = stripes.exchange, stripes.loader, stripes.here
        self._cluster, self._local = stripes.exchange.cluster, stripes.here.local
        self._live_set = live_set
        self._horizon = horizon
        self._replicas = replicas
        self._discarding = green.Semaphore()
        """Two removals from the disks of this node must not each count on the copy that the other removes (6).

        Tokens do not cover two blocks of one stripe, so each discard reads the disks again while it holds this.
        """

    def collect(self, garbage: Garbage, walked: LiveTable, cutoff_ns: int, is_dry: bool) -> tuple[Amount, Amount]:
        """Remove the blocks that a walk has not marked. Return their amount, and that of those which a disk kept."""
        def collect_partition(number: int, rows: Garbage) -> None:
            live = walked.find(number, {block for block, _ in rows})
            for block, info in rows:
                if may_collect(live.get(block), info.token, cutoff_ns):
                    if is_dry or self._local.store.discard(block, info.token):
                        removed.append(info.size)
                    elif self._is_unchanged(block, info.token):
                        refused.append(info.size)

        removed, refused = list[int](), list[int]()
        partitions: dict[int, Garbage] = collections.defaultdict(list)
        for block, info in garbage:
            partitions[digest_of(block)[0]].append((block, info))
        for number, rows in partitions.items():
            self._local.run(collect_partition, number, rows)
        metrics.BLOCKS_COLLECTED.inc(0 if is_dry else len(removed))
        return Amount(len(removed), sum(removed)), Amount(len(refused), sum(refused))

    def _is_unchanged(self, block: Multihash, token: int) -> bool:
        """Return whether a block is still there and was not renewed. For a disk that hangs, its index answers."""
        info = self._local.store.stat_block(block)
        return info.token <= token if info else self._here.is_indexed(block)

    def remove(
        self, proposals: Collection[Proposal], located: Mapping[Stripe, Locations] | None = None, is_urgent: bool = True
    ) -> Kept:
        """Remove those of the surplus copies that may go. If `is_urgent`, advance the horizon for those that wait.

        The rule is applied twice: first to see whether it is worth renewing the other copies, then to the renewed ones.
        `located` has the stripes whose blocks the caller has just looked up, which the first round then need not do.
        """
        if not proposals:
            return Kept({}, {})
        try:
            view = self._read_view({proposal.block for proposal in proposals})
        except (LiveIndexLost, StripeIndexLost):
            return Kept(dict.fromkeys(proposals, Hold.UNKNOWN), {})
        # (6) Read our tokens, then renew the other copies, then discard by token. A and B may each take the other for
        # the owner, and see its copy. Whichever renews last does so after the other has read its token: either it
        # finds that copy gone and keeps its own, or its renewal makes the other's discard fail.
        tokens = self._local.run(self._read_tokens, proposals)
        found = self._find(view, tokens, located or {})
        holds = {copy: hold for copy, token in tokens.items() if (hold := why_keep(copy, token, view, found))}
        allowed = {copy: token for copy, token in tokens.items() if copy not in holds}
        if allowed and not self._is_verified():
            holds |= dict.fromkeys(allowed, Hold.UNKNOWN)
        elif allowed:
            confirmed = self._confirm(view, allowed, found)
            holds |= dict.fromkeys(self._local.run(self._unconfirmed_here, allowed), Hold.UNCONFIRMED)
            allowed = {copy: token for copy, token in allowed.items() if copy not in holds}
            with self._discarding:
                holds |= self._local.run(self._discard, view, allowed, confirmed)
        drains = view.me.drains or any(copy.disk in view.draining_disks for copy in holds)
        if (is_urgent or drains or not self._horizon.covers_walk) and Hold.WRITES in holds.values():
            self._horizon.request()
        waiting = [copy.block for copy, hold in holds.items() if hold is Hold.UNCONFIRMED and not copy.disk]
        return Kept(holds, {block: _lacking(view, view.live[block], found) for block in waiting})

    # --- what this node knows ------------------------------------------------------------------------

    def _generation(self) -> object:
        """Return a value that changes when a view no longer holds. New pins leave it alone: the horizon covers them."""
        return self._cluster.placement, self._here.disks.topology(), self._here.index.resets, self._live_set.version

    def _read_view(self, blocks: set[Multihash]) -> View:
        """Read the horizon before the records (5): it vouches only for those that were known when it advanced.

        In the other order, a pin could arrive and the horizon pass its write just after the stripes were read. A leaf
        that the pin's new stripe needs here would then look both surplus and old.
        """
        cluster, disks, index = self._cluster, self._here.disks, self._here.index
        is_indexed = self._loader.is_loaded and not self._loader.lacks_live_maps

        def look_up() -> View:
            live = self._live_set.look_up(blocks)
            # (2) A part of a block's stripes would pass for all of them, whereas none makes the rule keep it.
            striped = (block for block, record in live.items() if record.parity and is_indexed)
            stripes = {block: [row.stripe for row in index.containing(block) if row.is_live] for block in striped}
            return view._replace(live=live, stripes=stripes)

        view = View(
            self._generation(), cluster.membership.me, {it.id: it for it in cluster.members()},
            self._exchange.topology(), self._replicas(),
            {it.id for it in disks.readable() if it.is_writable}, disks.active_count(),
            self._horizon.cutoff_ns if self._horizon.covers_walk else 0, live={}, stripes={},
            is_leaving=cluster.is_draining and self._horizon.covers_placement,
            draining_disks={it.id for it in disks.disks if it.mode in (DRAINING, DRAINED)},
        )
        return self._local.run(look_up)

    def _is_verified(self) -> bool:
        """Check the files that the view came from (2). A flipped bit may hide the pin that wants most replicas."""
        try:
            self._live_set.checks.verify()
        except errors.P2pfsError as error:
            log.info("surplus copies have to wait: %s", error)
            return False
        return True

    def _read_tokens(self, proposals: Iterable[Proposal]) -> dict[Proposal, int]:
        """Return the age tokens of the copies that still exist. A lookup that finds no file corrects the index."""
        tokens = {}
        for copy in proposals:
            if copy.disk:
                info = stat_on(disk, copy.block) if (disk := self._here.disks.with_id(copy.disk)) else None
                exists = bool(info) or copy.disk in self._disks_with(copy.block)
            else:
                info = self._local.store.stat_block(copy.block)
                exists = bool(info) or self._here.is_indexed(copy.block)
            if exists:
                tokens[copy] = info.token if info else NO_TOKEN
        return tokens

    def _disks_with(self, block: Multihash) -> set[str]:
        return {disk.id for disk in self._here.on_disks.holders(block) if not disk.fault}

    def _find_here(self, view: View, proposals: Iterable[Proposal]) -> dict[Multihash, set[str]]:
        """Return this node's disks with each block that is to leave a disk, and with the rest of its stripes."""
        blocks = {copy.block for copy in proposals if copy.disk}
        stripes = [stripe for block in blocks for stripe in view.stripes.get(block, ())]
        blocks.update(block for stripe in stripes for block in stripe.blocks)
        return {block: self._disks_with(block) for block in blocks}

    # --- the other copies ----------------------------------------------------------------------------

    def _find(self, view: View, tokens: Mapping[Proposal, int], known: Mapping[Stripe, Locations]) -> Found:
        """Look for the other copies, without renewing them. That is enough to keep a copy, but not to remove it."""
        stripes = {stripe for of_block in view.stripes.values() for stripe in of_block}
        located = self._exchange.locate(view.topology, stripes - known.keys())
        # `locate` stops at each block's planned member. Add our own copies, since a stripe may owe its safety to them.
        leaving = (copy.block for copy in tokens if not copy.disk and view.stripes.get(copy.block))
        own = self._exchange.ask([(view.me.id, block) for block in leaving], "check")
        locations = {
            stripe: [*map(operator.or_, known.get(stripe) or located.of(stripe), own.of(stripe))] for stripe in stripes
        }
        assessments = {stripe: assess(view.topology, stripe, locations[stripe]) for stripe in stripes}
        disks = self._local.run(self._find_here, view, tokens) if any(copy.disk for copy in tokens) else {}
        # Ask for replicas only where they may change the verdict.
        found = Found({}, assessments, locations, disks)
        unconfirmed = [copy for copy, token in tokens.items() if why_keep(copy, token, view, found) is Hold.UNCONFIRMED]
        return found._replace(members=count_elsewhere(self._cluster, view, unconfirmed, "check"))

    def _confirm(self, view: View, proposals: Collection[Proposal], found: Found) -> Found:
        """Renew the copies on other members that these removals count on, and return those that are still there (6).

        A member also reads a copy that takes the place of ours, since its disk may have garbled the write. For a cut
        leaf, those are its data pieces. Reading the rest of each stripe would multiply that work.
        """
        leaving = {copy.block for copy in proposals if not copy.disk}
        stripes = {stripe for block in leaving for stripe in view.stripes.get(block, ())}
        planned = {
            (id, block) for stripe in stripes
            for id, block in zip(found.assessments[stripe].members, stripe.blocks, strict=True)
        }
        same_content = leaving.union(*(stripe.data for stripe in stripes if stripe.cut in leaving))
        renewed = self._exchange.ask([(id, block) for id, block in planned if block not in same_content], "renew")
        verified = self._exchange.ask([(id, block) for id, block in planned if block in same_content], "verify")
        renewed.copies.update(verified.copies)
        with_replicas = [copy for copy in proposals if copy.block in found.members]
        return found._replace(
            members=count_elsewhere(self._cluster, view, with_replicas, "verify"),
            locations={**found.locations, **{stripe: renewed.of(stripe) for stripe in stripes}},
        )

    def _unconfirmed_here(self, proposals: Collection[Proposal]) -> list[Proposal]:
        """Like `_confirm`, for the copies that stay on this node's disks. Returns the proposals that lack one."""
        intact: dict[str, set[Multihash]] = {}
        for id in sorted({id for copy in proposals for id in copy.kept}):
            blocks = [copy.block for copy in proposals if id in copy.kept]
            intact[id] = confirm_on(disk, blocks) if (disk := self._here.disks.with_id(id)) else set()
        return [copy for copy in proposals if not all(copy.block in intact[disk] for disk in copy.kept)]

    def _discard(self, view: View, tokens: Mapping[Proposal, int], confirmed: Found) -> dict[Proposal, Hold]:
        """Apply the rule to the renewed copies, and discard one copy at a time. Returns those that stay."""
        def discard(copy: Proposal, token: int) -> Hold | None:
            disks_now = self._find_here(view, [copy])  # the previous discard may have changed them
            if hold := why_keep(copy, token, view, confirmed._replace(disks=disks_now)):
                return hold
            # (6) While the members were asked, one may have left, and made this node an owner again.
            if self._generation() != view.generation:
                return Hold.CHANGED
            if copy.disk:
                return None if self._local.store.discard_from(copy.disk, copy.block, token) else Hold.CHANGED
            if not self._local.store.discard(copy.block, token):
                return Hold.CHANGED
            metrics.BLOCKS_RELEASED.inc()
            return None

        return {copy: hold for copy, token in tokens.items() if (hold := discard(copy, token))}


def _lacking(view: View, live: LiveBlock, found: Found) -> set[str]:
    """Return the members for which a block waits: the owners without it, or else those that are away."""
    absent = set(owners(view.shard(live.block), live)).difference(found.members.get(live.block, ()))
    return absent or {id for id, member in view.members.items() if not member.is_reachable}
