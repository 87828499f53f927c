"""Moves this node's own blocks of a stripe: hands over those that belong elsewhere, and spreads the rest.

It only proposes removals, and may work from an outdated view. `repair/removal_rule.py` decides.
"""

from collections.abc import Callable
from typing import NamedTuple

from p2pfs.cluster.cluster_view import Cluster
from p2pfs.content.stripes.block_exchange import StripeExchange
from p2pfs.content.stripes.rules.decisions import assess
from p2pfs.content.stripes.rules.placement import Topology, place
from p2pfs.content.stripes.rules.survival import Locations
from p2pfs.disks.index.live_block import Proposal
from p2pfs.disks.index.stripe_index import IndexedStripe
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.repair.horizon import Horizon
from p2pfs.repair.mark.live_set import LiveSet
from p2pfs.repair.removal_rule import Hold
from p2pfs.repair.remover import Remover


class LocalView(NamedTuple):
    """A stripe as seen from this node, before any member is asked."""

    stripe: Stripe
    is_live: bool
    """False if no live record has it: its content was removed, or is not committed yet."""
    members: list[str]
    """Where each block belongs while no disk is full or absent."""
    local: list[int]
    """The positions of the blocks that this node has. A whole copy of a cut leaf comes after the last."""
    is_arranged: bool
    """Whether they are on the right disks."""

    @property
    def blocks(self) -> list[Multihash]:
        """The blocks that this node has."""
        contents = list(self.stripe.contents)
        return [contents[position] for position in self.local]

    def belonging_elsewhere(self, me: str, members: list[str]) -> list[Multihash]:
        """Return the local blocks that belong on others of these members, or on none."""
        own = group_on(me, self.stripe, members)
        return [block for block in self.blocks if members and block not in own]


class StripeMover:
    """Makes the new copies and proposes the removals. It reports the sizes of the copies that have to wait."""

    def __init__(
        self, exchange: StripeExchange, live_set: LiveSet, remover: Remover, horizon: Horizon,
        throttle: Callable[[int], None],
    ) -> None:
        self._live_set = live_set
        self._exchange = exchange
        self._here = exchange.here
        self._me = exchange.cluster.id
        self._remover = remover
        self._horizon = horizon
        self._throttle = throttle

    def view(self, topology: Topology, indexed: IndexedStripe) -> LocalView:
        """Look up a stripe in this node's indexes. Runs in a native thread."""
        stripe, is_live = indexed
        disks, members = self._here.on_disks, place(topology, stripe)
        held = {position: block for position, block in enumerate(stripe.contents) if self._here.is_indexed(block)}
        local, blocks = list(held), list(held.values())
        # The blocks of a stripe that is not live only have to leave a draining disk.
        group = group_on(self._me, stripe, members) if is_live else []
        others = [block for block in blocks if block not in group]
        if self._here.disks.sole or not local:
            return LocalView(stripe, is_live, members, local, is_arranged=True)
        if is_arranged := disks.is_arranged(group, others):  # a pin without parity, or on its way, needs replicas too
            is_arranged = all(
                disk_copies(self._exchange.cluster, shard_of(block), count) <= len(disks.holders(block))
                for block, count in self._live_set.coded_replicas(blocks).items()
            )
        return LocalView(stripe, is_live, members, local, is_arranged)

    def hand_over(self, view: LocalView, members: list[str], locations: Locations) -> list[int]:
        """Propose to remove the blocks that belong on other members. The coordinator's repair copies them there."""
        proposals = [Proposal(block) for block in view.belonging_elsewhere(self._me, members)]
        return _waiting(view.stripe, self._remove(view.stripe, proposals, locations))

    def arrange(
        self, topology: Topology, view: LocalView, members: list[str], locations: Locations, is_in_place: bool
    ) -> tuple[list[int], bool]:
        """Put the blocks on the right disks. Also returns whether each is on its final one."""
        if self._here.disks.sole:
            return [], True
        index, cluster, run = self._here.index, self._exchange.cluster, self._here.local.run
        blocks = view.blocks
        # A leaf may be in several stripes, which need it on different disks, and have replicas too. Plan for them all,
        # or each would take the copy that another needs for surplus.
        indexed, replicas = run(lambda: (
            {row for block in blocks for row in index.containing(block)},
            dict.fromkeys(blocks, 0) | self._live_set.coded_replicas(blocks),
        ))
        placed = {stripe: place(topology, stripe) for stripe, is_live in indexed if is_live or not view.is_live}
        if not topology.has_room_on_all_disks:  # the other stripes of these blocks may have substitutes too
            sharing = {stripe for stripe, is_live in indexed if is_live} - {view.stripe}
            located = self._exchange.locate(topology, sharing)
            placed |= {stripe: assess(topology, stripe, located.of(stripe)).members for stripe in sharing}
        groups = [group_on(self._me, stripe, ids) for stripe, ids in (placed | {view.stripe: members}).items()]
        copies = {block: disk_copies(cluster, shard_of(block), count) for block, count in replicas.items()}
        fresh: dict[Multihash, frozenset[str]] = {}
        while True:
            # No old copy can go while the stripe is not in place, however old it is.
            removable_until_ns = self._horizon.cutoff_ns if is_in_place else 0
            # The old copies of a removed pin's blocks would stay, so those move only if they have to.
            arranged = run(self._here.on_disks.arrange, groups, copies, removable_until_ns, view.is_live)
            # The rule compares with the copies from before the move, so those of all rounds count as new.
            fresh |= {copy.block: copy.fresh.union(fresh.get(copy.block, ())) for copy in arranged.surplus}
            surplus = [copy._replace(fresh=fresh[copy.block]) for copy in arranged.surplus]
            holds = self._remove(view.stripe, surplus, locations)
            self._throttle(arranged.written_bytes)
            # A draining disk must not wait for writes, or for a member that may never get its replica. Keep one more.
            draining = {disk.id for disk in self._here.disks.readable() if not disk.is_writable}
            more = {
                copy.block: len(copy.kept) + 1 for copy, hold in holds.items()
                if copy.disk in draining and copies[copy.block] <= len(copy.kept)
                and (hold is Hold.WRITES or (hold is Hold.UNCONFIRMED and len(copy.kept) < replicas[copy.block]))
            }
            if not more:
                return _waiting(view.stripe, holds), arranged.is_final
            copies |= more

    def _remove(self, stripe: Stripe, proposals: list[Proposal], locations: Locations) -> dict[Proposal, Hold]:
        return self._remover.remove(proposals, {stripe: locations}, is_urgent=False).holds


def _waiting(stripe: Stripe, holds: dict[Proposal, Hold]) -> list[int]:
    """Return the sizes of the copies that may go later."""
    return [stripe.contents[copy.block] for copy, hold in holds.items() if hold is not Hold.NEEDED]


def group_on(member: str, stripe: Stripe, members: list[str]) -> list[Multihash]:
    """Return the blocks of a stripe that belong on one member."""
    return [block for block, id in zip(stripe.blocks, members, strict=False) if id == member]


def disk_copies(cluster: Cluster, shard: int, replicas: int) -> int:
    """Return on how many of its disks this node keeps a block with this many replicas."""
    order = cluster.order(shard)
    return cluster.own_copies(order, replicas) if cluster.id in order[:replicas] else 0
