"""Removes the copies of blocks that `core/repair/removal.py` allows. Nothing else does (docs/internals/REMOVAL.md)."""

from __future__ import annotations

import collections
import logging
import operator
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from p2pfs import errors, green, metrics
from p2pfs.core.ipld.multihash import Multihash, digest_of
from p2pfs.core.repair.block_decisions import LiveBlock, owners
from p2pfs.core.repair.removal import Found, Hold, Proposal, View, may_collect, why_keep
from p2pfs.core.stripes.decisions import assess
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.core.stripes.survival import Locations
from p2pfs.node.repair.horizon import Horizon
from p2pfs.node.repair.live_set import LiveSet
from p2pfs.node.repair.replica_count import count_elsewhere
from p2pfs.node.repair.resync_queue import Amount
from p2pfs.node.stripes.components import StripeStore
from p2pfs.store.blocks.live_index import LiveIndexLost
from p2pfs.store.blocks.live_table import LiveTable
from p2pfs.store.blocks.store_interface import BlockStat
from p2pfs.store.disks.multi_store import MultiDiskStore
from p2pfs.store.disks.registry import DRAINED, DRAINING
from p2pfs.store.index.stripe_index import StripeIndexLost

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
        """Two removals from the disks of this node must not each count on the copy that the other removes."""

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
        for it in partitions.items():
            self._local.run(collect_partition, *it)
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
            view = self._read_view({it.block for it in proposals})
        except (LiveIndexLost, StripeIndexLost):
            return Kept(dict.fromkeys(proposals, Hold.UNKNOWN), {})
        tokens = self._local.run(self._read_tokens, proposals)
        found = self._find(view, tokens, located or {})
        holds = {it: hold for it, token in tokens.items() if (hold := why_keep(it, token, view, found))}
        allowed = {it: token for it, token in tokens.items() if it not in holds}
        if allowed and not self._is_verified():
            holds |= dict.fromkeys(allowed, Hold.UNKNOWN)
        elif allowed:
            confirmed = self._confirm(view, allowed, found)
            holds |= dict.fromkeys(self._local.run(self._unconfirmed_here, allowed), Hold.UNCONFIRMED)
            allowed = {it: token for it, token in allowed.items() if it not in holds}
            with self._discarding:
                holds |= self._local.run(self._discard, view, allowed, confirmed)
        drains = view.me.drains or any(it.disk in view.draining_disks for it in holds)
        if (is_urgent or drains or not self._horizon.covers_walk) and Hold.WRITES in holds.values():
            self._horizon.request()
        waiting = [it.block for it, hold in holds.items() if hold is Hold.UNCONFIRMED and not it.disk]
        return Kept(holds, {block: _lacking(view, view.live[block], found) for block in waiting})

    # --- what this node knows ------------------------------------------------------------------------

    def _generation(self) -> object:
        """Return a value that changes when a view no longer holds. New pins leave it alone: the horizon covers them."""
        return self._cluster.placement, self._here.disks.topology(), self._here.index.resets, self._live_set.version

    def _read_view(self, blocks: set[Multihash]) -> View:
        """Read the horizon first: it vouches only for the records that were known when it advanced."""
        cluster, disks, index = self._cluster, self._here.disks, self._here.index
        is_indexed = self._loader.is_loaded and not self._loader.lacks_live_maps

        def look_up() -> View:
            live = self._live_set.look_up(blocks)
            striped = (block for block, it in live.items() if it.parity and is_indexed)
            stripes = {block: [it.stripe for it in index.containing(block) if it.is_live] for block in striped}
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
        try:
            self._live_set.checks.verify()
        except errors.P2pfsError as error:
            log.info("surplus copies have to wait: %s", error)
            return False
        return True

    def _read_tokens(self, proposals: Iterable[Proposal]) -> dict[Proposal, int]:
        """Return the age tokens of the copies that still exist. A lookup that finds no file corrects the index."""
        tokens = {}
        for it in proposals:
            info = self._several.stat_on(it.disk, it.block) if it.disk else self._local.store.stat_block(it.block)
            if info or (it.disk in self._disks_with(it.block) if it.disk else self._here.is_indexed(it.block)):
                tokens[it] = info.token if info else NO_TOKEN
        return tokens

    @property
    def _several(self) -> MultiDiskStore:
        assert isinstance(self._local.store, MultiDiskStore), "only such a node is asked to remove from one disk"
        return self._local.store

    def _disks_with(self, block: Multihash) -> set[str]:
        disks = self._here.several_disks
        return {it.id for it in disks.holders(block) if not it.fault} if disks else set()

    def _find_here(self, view: View, proposals: Iterable[Proposal]) -> dict[Multihash, set[str]]:
        blocks = {it.block for it in proposals if it.disk}
        blocks.update([other for block in blocks for it in view.stripes.get(block, ()) for other in it.blocks])
        return {block: self._disks_with(block) for block in blocks}

    # --- the other copies ----------------------------------------------------------------------------

    def _find(self, view: View, tokens: Mapping[Proposal, int], known: Mapping[Stripe, Locations]) -> Found:
        stripes = {stripe for it in view.stripes.values() for stripe in it}
        located = self._exchange.locate(view.topology, stripes - known.keys())
        # `locate` stops at each block's planned member. Add our own copies, since a stripe may owe its safety to them.
        leaving = (it.block for it in tokens if not it.disk and view.stripes.get(it.block))
        own = self._exchange.ask([(view.me.id, block) for block in leaving], "check")
        locations = {it: [*map(operator.or_, known.get(it) or located.of(it), own.of(it))] for it in stripes}
        assessments = {it: assess(view.topology, it, locations[it]) for it in stripes}
        disks = self._local.run(self._find_here, view, tokens) if any(it.disk for it in tokens) else {}
        found = Found({}, assessments, locations, disks)
        unconfirmed = [it for it, token in tokens.items() if why_keep(it, token, view, found) is Hold.UNCONFIRMED]
        return found._replace(members=count_elsewhere(self._cluster, view, unconfirmed, "check"))

    def _confirm(self, view: View, proposals: Collection[Proposal], found: Found) -> Found:
        """Renew the copies on other members that these removals count on, and return those that are still there.

        The members also read the copies of the same content. The rest of its stripes would multiply that work.
        """
        stripes = {stripe for it in proposals if not it.disk for stripe in view.stripes.get(it.block, ())}
        pairs = {pair for it in stripes for pair in zip(found.assessments[it].members, it.blocks, strict=True)}
        leaving = {it.block for it in proposals if not it.disk}
        same = leaving.union(*(it.data for it in stripes if it.cut in leaving))
        renewed = self._exchange.ask([it for it in pairs if it[1] not in same], "renew")
        renewed.copies.update(self._exchange.ask([it for it in pairs if it[1] in same], "verify").copies)
        members = count_elsewhere(self._cluster, view, [it for it in proposals if it.block in found.members], "verify")
        return found._replace(members=members, locations={**found.locations, **{it: renewed.of(it) for it in stripes}})

    def _unconfirmed_here(self, proposals: Collection[Proposal]) -> list[Proposal]:
        """Renew the copies that stay on this node's disks, and read them, even new ones: a disk may garble writes."""
        intact = {
            disk: self._several.confirm_on(disk, [it.block for it in proposals if disk in it.kept])
            for disk in sorted({disk for it in proposals for disk in it.kept})
        }
        return [it for it in proposals if not all(it.block in intact[disk] for disk in it.kept)]

    def _discard(self, view: View, tokens: Mapping[Proposal, int], confirmed: Found) -> dict[Proposal, Hold]:
        def discard(it: Proposal, token: int) -> Hold | None:
            if hold := why_keep(it, token, view, confirmed._replace(disks=self._find_here(view, [it]))):
                return hold
            if self._generation() != view.generation:
                return Hold.CHANGED
            if it.disk:
                return None if self._several.discard_from(it.disk, it.block, token) else Hold.CHANGED
            if not self._local.store.discard(it.block, token):
                return Hold.CHANGED
            metrics.BLOCKS_RELEASED.inc()
            return None

        return {it: hold for it, token in tokens.items() if (hold := discard(it, token))}


def _lacking(view: View, live: LiveBlock, found: Found) -> set[str]:
    absent = set(owners(view.shard(live.block), live)).difference(found.members.get(live.block, ()))
    return absent or {id for id, it in view.members.items() if not it.is_reachable}
