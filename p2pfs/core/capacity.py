"""How much more a cluster can take."""

from __future__ import annotations

from collections.abc import Iterable

from p2pfs.core.protocol.wire import MAX_BLOCK


def fits(free_bytes: Iterable[int], copies: int) -> int:
    """Bytes of content that members with so much room can still keep, in so many copies on different ones.

    The largest members may have more room than others can match: whatever n of them hold, the rest takes copies - n.
    """
    free = sorted((max(0, room) for room in free_bytes), reverse=True)
    if len(free) < copies:
        return 0
    return min(sum(free[matched:]) // (copies - matched) for matched in range(copies))


def copies_of_stores(free_bytes: Iterable[int], wanted: int, quorum: int) -> int:
    """The replicas that a store gets now: it does with fewer than `wanted`, but fails with fewer than `quorum`."""
    return max(quorum, min(wanted, sum(room >= MAX_BLOCK for room in free_bytes)))
