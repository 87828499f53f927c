"""Tidies this node's own blocks of stripes: drops those that belong elsewhere, and spreads the rest over its disks."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from p2pfs import metrics
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.placement import copies_on_member
from p2pfs.core.repair.block_decisions import LiveBlock, owners
from p2pfs.core.stripes.decisions import Assessment, assess, may_drop
from p2pfs.core.stripes.placement import Topology, place
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.node.repair.replica_count import PlacementLookup, drop_surplus
from p2pfs.node.repair.resync_queue import ZERO_AMOUNT, Amount
from p2pfs.node.stripes.block_exchange import StripeExchange
from p2pfs.store.blocks.store_interface import BlockStat
from p2pfs.store.disks.stripe_disks import Arranged


class LocalView(NamedTuple):
    """A stripe as seen from this node, before any member is asked."""

    stripe: Stripe
    is_live: bool
    members: list[str]
    local: list[int]
    """The positions of the blocks that this node has."""
    is_arranged: bool
    """Whether they are on the right disks."""


class StripeSurplus:
    """Removes a copy only if no stripe and no replica count needs it, and no running store may rely on it.

    The cutoff is read before the index: it advances as stripes are indexed, and holds only together with them.
    """

    def __init__(
        self, exchange: StripeExchange, placement: Callable[[], PlacementLookup], cutoff_ns: Callable[[], int],
        throttle: Callable[[int], None], knows_replicas: Callable[[Multihash], bool],
    ) -> None:
        self._exchange = exchange
        self._here = exchange.here
        self._me = exchange.cluster.id
        self._placement = placement
        self._cutoff_ns = cutoff_ns
        self._throttle = throttle
        self._knows_replicas = knows_replicas

    def drop(self, topology: Topology, view: LocalView, assessment: Assessment, is_allowed: bool) -> Amount:
        """Drop this node's blocks of a live stripe that are not needed here. Returns those that have to wait."""
        left = ZERO_AMOUNT
        for position in view.local:
            if assessment.members and assessment.members[position] != self._me:
                block, size = view.stripe.blocks[position], view.stripe.sizes[position]
                if not is_allowed or not self._drop_block(topology, block, size, {view.stripe: assessment}):
                    left = left.plus(1, size)
        return left

    def _drop_block(self, topology: Topology, block: Multihash, size: int, known: dict[Stripe, Assessment]) -> bool:
        """Return whether the block is gone, or is needed here after all."""
        exchange, local, index = self._exchange, self._here.local, self._here.index
        cutoff_ns, was_known = self._cutoff_ns(), self._knows_replicas(block)
        stripes, replicas = local.run(lambda: (index.containing(block), index.replicas_of(block)))
        # A stripe that has left the index since it was assessed took the replica count with it.
        if not (was_known and self._knows_replicas(block) and known.keys() <= {it.stripe for it in stripes}):
            return False
        live, placement = LiveBlock(block, replicas, size, False), self._placement()
        if self._me in owners(placement(shard_of(block)), live):
            return True
        known = known | self._assess(topology, {it.stripe for it in stripes if it.is_live} - known.keys())
        if any(it.members[stripe.blocks.index(block)] == self._me for stripe, it in known.items()):
            return True
        if any(it.absent for it in known.values()):
            return False
        info = local.run(local.store.stat_block, block)
        if info is None:
            return not local.run(self._here.is_indexed, block)  # its disk may not have answered
        if (info.token > cutoff_ns and not exchange.cluster.is_draining) or not self._confirm(topology, known):
            return False
        return self._discard(placement, live, info)

    def _assess(self, topology: Topology, stripes: Collection[Stripe]) -> dict[Stripe, Assessment]:
        if not stripes:
            return {}
        located = self._exchange.locate(topology, stripes)
        return {it: assess(topology, it, located.of(it)) for it in stripes}

    def _confirm(self, topology: Topology, assessments: Mapping[Stripe, Assessment]) -> bool:
        pairs = {pair for stripe, it in assessments.items() for pair in zip(it.members, stripe.blocks, strict=True)}
        confirmed = self._exchange.ask(pairs, "renew")
        return all(may_drop(topology, stripe, it, confirmed.of(stripe)) for stripe, it in assessments.items())

    def _discard(self, placement: PlacementLookup, live: LiveBlock, info: BlockStat) -> bool:
        local = self._here.local
        if live.replicas:
            return bool(drop_surplus(local, self._exchange.cluster, placement, [(live, info)]).done)
        dropped = local.discard([(live.block, info.token)])
        metrics.BLOCKS_RELEASED.inc(dropped)
        return bool(dropped)

    def arrange(self, topology: Topology, view: LocalView, members: list[str], is_in_place: bool) -> Arranged:
        """Put this node's blocks of a stripe on the right disks.

        Unless all blocks are on their members, copies only leave draining disks: a block could otherwise end up on the
        same disk as one that still has to move to another node.
        """
        if not (disks := self._here.several_disks):
            return Arranged(0, True)
        index, cluster = self._here.index, self._exchange.cluster
        blocks, known = [view.stripe.blocks[position] for position in view.local], {view.stripe: members}
        if not topology.is_regular:  # other stripes of these blocks may have substitutes too
            sharing = self._here.local.run(lambda: {it for block in blocks for it in index.containing(block)})
            assessed = self._assess(topology, {it.stripe for it in sharing if it.is_live} - {view.stripe})
            known |= {stripe: it.members for stripe, it in assessed.items()}

        def lookup() -> tuple[list[list[Multihash]], dict[Multihash, int], bool]:
            indexed = [it for block in blocks for it in index.containing(block)]
            others = {it.stripe for it in indexed if it.is_live or not view.is_live}
            placed = {it: known.get(it) or place(topology, it) for it in others} | {view.stripe: members}
            groups = [group_on(self._me, stripe, ids) for stripe, ids in placed.items()]
            replicas = {block: index.replicas_of(block) for block in blocks}
            return groups, replicas, any(it.stripe == view.stripe for it in indexed)

        cutoff_ns, may_remove = self._cutoff_ns(), is_in_place and all(map(self._knows_replicas, blocks))
        groups, replicas, is_indexed = self._here.local.run(lookup)
        may_remove &= is_indexed and all(map(self._knows_replicas, blocks))
        copies = {
            block: disk_copies(cluster.order(shard_of(block)), self._me, count) for block, count in replicas.items()
        }
        arranged = self._here.local.run(disks.arrange, groups, copies, cutoff_ns if may_remove else 0)
        self._throttle(arranged.written_bytes)
        return arranged


def group_on(member: str, stripe: Stripe, members: list[str]) -> list[Multihash]:
    """Return the blocks of a stripe that belong on one member."""
    return [block for block, id in zip(stripe.blocks, members, strict=False) if id == member]


def disk_copies(order: tuple[str, ...], me: str, replicas: int) -> int:
    """Return on how many of its disks this node keeps a block with this many replicas."""
    return copies_on_member(replicas, len(order), order.index(me)) if me in order[:replicas] else 0
