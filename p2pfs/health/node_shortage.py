"""Detects that too few nodes are available for the replication factor, which repair cannot fix."""

from collections.abc import Container, Iterable
from typing import NamedTuple

from p2pfs.cluster.swim.member import Member
from p2pfs.disk_health.problems import replicas_on_disks
from p2pfs.disks.fill_level import NO_WRITABLE_DISK

_NEXT_ORDINAL = {1: "a second", 2: "a third", 3: "a fourth", 4: "a fifth"}


class Shortage(NamedTuple):
    """Only `available` nodes, or disks in a small cluster, can hold a replica, but `replicas` are required."""

    available: int
    replicas: int
    down: tuple[str, ...]
    """Names of the unavailable members."""
    without_disks: tuple[str, ...] = ()
    """Those of them that are running, but have no working disk in `[storage] disks`."""

    @property
    def text(self) -> str:
        """The problem and its remedy, for the operator."""
        absent = [name for name in self.down if name not in self.without_disks]
        absent += [f"the disks of {name}" for name in self.without_disks]
        return (
            f"{self.available} of {self.replicas} replicas, and no node for "
            f"{_NEXT_ORDINAL.get(self.available, 'another')}: "
            f"bring back {', '.join(absent)}, or add a node"
        )

    @property
    def has_takeover(self) -> bool:
        """Whether the remaining nodes gain shards after `out_after`. They do not if each already owns every shard."""
        return self.available + len(self.down) > self.replicas


def find_shortage(
    members: Iterable[Member], unresponsive: Container[str], replicas: int, away: Container[str] = ()
) -> Shortage | None:
    """Return None if enough members are available or the cluster is merely small. `unresponsive` ids did not respond.
    """
    holders = [member for member in members if not member.drains and member.id not in away]
    down = sorted(it.name for it in holders if not it.is_reachable or it.fault or it.id in unresponsive)
    available = replicas_on_disks(holders, unresponsive, replicas) or len(holders) - len(down)
    without_disks = sorted(
        it.name for it in holders if it.fault == NO_WRITABLE_DISK and it.is_reachable and it.id not in unresponsive
    )
    return Shortage(available, replicas, tuple(down), tuple(without_disks)) if down and available < replicas else None
