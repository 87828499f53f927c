"""Counts the replicas of a cluster that has fewer members than replicas, and so uses their disks."""

from __future__ import annotations

from collections.abc import Container, Iterable

from p2pfs.core.placement import copies_on_member
from p2pfs.core.swim.member import Member


def replicas_on_disks(members: Iterable[Member], unresponsive: Container[str], replicas: int) -> int | None:
    """Return the replicas that a new block can have now. Returns None if no disk adds one, so that nodes count."""
    members = [it for it in members if not it.drains]
    disks = sorted(
        max(0, max(1, it.disks) - len(it.full_disks)) * (it.is_reachable and not it.fault and it.id not in unresponsive)
        for it in members
    )
    if len(disks) >= replicas or all(it.disks < 2 or not it.is_reachable or it.id in unresponsive for it in members):
        return None
    # In the worst shard, the members with the fewest disks have the ranks that keep the most replicas.
    return sum(min(count, copies_on_member(replicas, len(disks), rank)) for rank, count in enumerate(disks))
