"""Estimates how much more data a cluster can store."""

from __future__ import annotations

from collections.abc import Iterable

from p2pfs.core.protocol.wire import MAX_BLOCK


def fits(free_bytes: Iterable[int], copies: int) -> int:
    """Return the bytes of content that fit in this free space with `copies` replicas on distinct members.

    The largest members may have space that cannot be used: whatever n of them hold, the others must hold the remaining
    copies - n replicas.
    """
    free = sorted((max(0, room) for room in free_bytes), reverse=True)
    if len(free) < copies:
        return 0
    return min(sum(free[matched:]) // (copies - matched) for matched in range(copies))


def copies_of_stores(free_bytes: Iterable[int], wanted: int, quorum: int) -> int:
    """Return the replicas that a write gets now. It accepts fewer than `wanted`, but fails with fewer than `quorum`."""
    return max(quorum, min(wanted, sum(room >= MAX_BLOCK for room in free_bytes)))
