"""Counts the replicas of a cluster that has fewer members than replicas, and so uses their disks."""

from __future__ import annotations

from collections.abc import Container, Iterable

from p2pfs.core.placement import copies_on_member
from p2pfs.core.swim.member import Member


def replicas_on_disks(members: Iterable[Member], unresponsive: Container[str], replicas: int) -> int | None:
    """Return the replicas that a new block can have now. Returns None if no disk adds one, so that nodes count."""
    def answers(it: Member) -> bool:
        return it.is_reachable and it.id not in unresponsive

    def usable_disks(it: Member) -> int:
        return max(0, max(1, it.disks) - len(it.full_disks)) if answers(it) and not it.fault else 0

    # In the worst shard, the members with the fewest usable disks have the ranks that keep the most replicas.
    ranked = sorted((it for it in members if not it.drains), key=usable_disks)
    if len(ranked) >= replicas or not any(it.disks > 1 and answers(it) for it in ranked):
        return None
    disks = [it.all_disks for it in ranked]
    return sum(min(usable_disks(it), copies_on_member(replicas, disks, rank)) for rank, it in enumerate(ranked))
