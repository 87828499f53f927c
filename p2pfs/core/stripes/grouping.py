"""Groups leaves of similar length into stripes, because a parity block is as long as the longest leaf."""

from __future__ import annotations

from collections.abc import Sequence

SIMILAR = 1.12
"""A leaf joins a stripe whose longest leaf differs from it by at most this factor."""
LEAVES_PER_OPEN_STRIPE = 24
MAX_OPEN_STRIPES = 6
"""Each open stripe may end short, so their number grows only with the leaves so far."""


def choose_stripe(longest: Sequence[int], size: int, leaves_so_far: int, may_open: bool = True) -> int | None:
    """Return the index of the open stripe for a leaf, given the longest leaf of each; None to open another."""
    def distance(index: int) -> float:
        return max(longest[index], size) / min(longest[index], size)

    best = min(range(len(longest)), key=distance, default=None)
    may_open &= len(longest) < min(MAX_OPEN_STRIPES, 1 + leaves_so_far // LEAVES_PER_OPEN_STRIPE)
    return None if best is None or (may_open and distance(best) > SIMILAR) else best
