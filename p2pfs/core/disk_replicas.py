"""Counts the replicas and the space of a cluster that has fewer members than replicas, and so uses their disks."""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Sequence

from p2pfs.core.placement import copies_on_member
from p2pfs.core.swim.member import Member


def replicas_on_disks(members: Iterable[Member], unresponsive: Container[str], replicas: int) -> int | None:
    """Return the replicas that every block can have now. Returns None if no disk adds one, so that nodes count."""
    disks = sorted(
        max(1, it.disks) if it.is_reachable and not it.fault and it.id not in unresponsive else 0
        for it in members if not it.drains
    )
    if len(disks) >= replicas or max(disks, default=0) < 2:
        return None
    # In the worst shard, the members with the fewest disks have the ranks that keep the most replicas.
    return sum(min(count, copies_on_member(replicas, len(disks), rank)) for rank, count in enumerate(disks))


def usable_on_disks(free_bytes: Sequence[int], replicas: int, members: int) -> int:
    """Return the bytes of content that fit on the disks of one member, which holds every block.

    Its rank, and so its number of replicas, differs between shards. Otherwise this is `capacity.usable_bytes`.
    """
    free = sorted(free_bytes, reverse=True)
    copies = sum(min(len(free), copies_on_member(replicas, members, rank)) for rank in range(members))
    return min(
        (sum(free[large:]) * members // (copies - large * members) for large in range(math.ceil(copies / members))),
        default=0,
    )
