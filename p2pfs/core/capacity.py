"""Estimates how much more data a cluster can store."""

from __future__ import annotations

from collections.abc import Iterable

from p2pfs.core.protocol.wire import MAX_BLOCK


def usable_bytes(free_bytes: Iterable[int], replicas: int) -> int:
    """Return the bytes of content that fit in this free space with `replicas` replicas on distinct members.

    The largest members may have space that cannot be used: whatever n of them hold, the others must hold the remaining
    copies - n replicas.
    """
    free = sorted((max(0, size) for size in free_bytes), reverse=True)
    if len(free) < replicas:
        return 0
    return min(sum(free[largest:]) // (replicas - largest) for largest in range(replicas))


def write_replicas(free_bytes: Iterable[int], target: int, quorum: int) -> int:
    """Return the replicas that a write gets now. It accepts fewer than `target`, but fails with fewer than `quorum`."""
    return max(quorum, min(target, sum(size >= MAX_BLOCK for size in free_bytes)))
