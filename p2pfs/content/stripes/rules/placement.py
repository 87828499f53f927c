"""Decides on which member each block of a stripe belongs.

A block goes to the first member of its own shard's order among those that the earlier blocks have used least. It
depends on no later block, so a leaf can be sent before its stripe is complete, and it is usually where its first
replica would be.
"""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import NamedTuple

from p2pfs.formats.ipld.multihash import shard_of
from p2pfs.formats.placement import PART_TIME_ZONE, Placement
from p2pfs.formats.stripes.stripe import Stripe


class Host(NamedTuple):
    """What the placement of stripes needs to know about a member."""

    id: str
    zone: str
    """Never empty: a member without a zone is a zone of its own."""
    disks: int = 1
    is_reachable: bool = True
    is_full: bool = False
    full_disks: frozenset[str] = frozenset()
    absent_disks: int = 0
    """The disks that may come back. They are not counted in `disks`."""

    @property
    def all_disks(self) -> int:
        """The number of its disks, including absent ones."""
        return self.disks + self.absent_disks

    @property
    def free_disks(self) -> int:
        """The number of its disks that have space for a block."""
        return 0 if self.is_full else max(0, self.disks - len(self.full_disks))

    @property
    def is_usable(self) -> bool:
        """Whether it can take a block now."""
        return self.is_reachable and self.free_disks > 0


class Topology(NamedTuple):
    """One node's view of the members. Native threads may use it."""

    hosts: Mapping[str, Host]
    """All members, including those that own nothing."""
    placement: Placement

    def owners(self, shard: int) -> list[Host]:
        """Return the members that may own a shard, in rank order. Dead ones are included until `out_after`."""
        return [self.hosts[id] for id in self.placement.owners(shard, len(self.hosts)) if id in self.hosts]

    @property
    def lacks_disk(self) -> bool:
        """Whether some member has an absent disk."""
        return any(it.absent_disks for it in self.hosts.values())

    @property
    def has_room_on_all_disks(self) -> bool:
        """Whether every block belongs where `place` says, because no disk is full or absent."""
        return not self.lacks_disk and all(it.free_disks == it.disks for it in self.hosts.values())

    def with_disks(self, disks: Callable[[Host], int]) -> Topology:
        """Return the view in which each member has this many disks, or one."""
        return self._replace(hosts={id: it._replace(disks=max(1, disks(it))) for id, it in self.hosts.items()})

    def without(self, ids: Container[str]) -> Topology:
        """Return the view in which these members cannot be reached."""
        hosts = {id: it._replace(is_reachable=False) if id in ids else it for id, it in self.hosts.items()}
        return self._replace(hosts=hosts)

    def for_new_blocks(self) -> Topology:
        """Return the view without the disks that are full."""
        if not any(it.full_disks for it in self.hosts.values()):
            return self
        return self._replace(hosts={
            id: it._replace(disks=max(1, it.free_disks), is_full=not it.free_disks, full_disks=frozenset())
            for id, it in self.hosts.items()
        })

    def zone_of(self, id: str) -> str:
        """Return a member's zone."""
        return self.hosts[id].zone if id in self.hosts else id

    def coordinator(self, shard: int) -> str | None:
        """Return the member that checks and repairs the stripes of a shard."""
        return next((id for id in self.placement.order(shard) if (it := self.hosts.get(id)) and it.is_reachable), None)


def next_member(
    topology: Topology, parity: int, shard: int, taken: Sequence[str],
    is_allowed: Callable[[Host], bool] = lambda _: True,
) -> str | None:
    """Return the member for a block of this shard, given the members of other blocks; None if none is allowed.

    In order of importance: the part-time members together get no more than `parity`, no disk gets two blocks, no member
    and then no zone more than `parity`, and members and then zones get equally many.
    """
    zones = [*map(topology.zone_of, taken)]

    def load(host: Host) -> tuple[bool, int, bool, bool, int, int]:
        blocks, in_zone = taken.count(host.id), zones.count(host.zone)
        is_needed_at_night = host.zone == PART_TIME_ZONE and in_zone >= parity
        return is_needed_at_night, blocks // host.disks, blocks >= parity, in_zone >= parity, blocks, in_zone

    best = min(filter(is_allowed, topology.owners(shard)), key=load, default=None)
    return best and best.id


def place_shards(
    topology: Topology, parity: int, shards: Iterable[int], is_allowed: Callable[[Host], bool] = lambda _: True
) -> list[str]:
    """Return the member for each block of a stripe, given their shards. The list is empty if no member is allowed."""
    members: list[str] = []
    for shard in shards:
        if member := next_member(topology, parity, shard, members, is_allowed):
            members.append(member)
    return members


def place(topology: Topology, stripe: Stripe) -> list[str]:
    """Return the member on which each block belongs while all members have free space."""
    return place_shards(topology, stripe.policy.parity, map(shard_of, stripe.blocks))
