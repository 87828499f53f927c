"""Groups leaves of similar length into stripes, because a parity block is as long as the longest leaf."""

from __future__ import annotations

from collections.abc import Sequence

SIMILAR = 1.2
"""A leaf joins a stripe whose longest leaf differs from it by at most this factor."""
LEAVES_PER_OPEN_STRIPE = 6
MAX_OPEN_STRIPES = 6


class Grouping:
    """Assigns the leaves of one store to stripes. tests/sim/test_stripe_space.py measures the result.

    Each open stripe may end short, so their number grows only with the leaves that differ in length from the one
    before. A file of fixed chunks therefore has one.
    """

    def __init__(self) -> None:
        self._last_size = 0
        self._size_changes = 0

    def choose(self, longest: Sequence[int], size: int, may_open: bool = True) -> int | None:
        """Return the index of the open stripe for a leaf, given the longest leaf of each; None to open another."""
        def distance(index: int) -> float:
            return max(longest[index], size) / min(longest[index], size)

        self._size_changes += size != self._last_size
        self._last_size = size
        best = min(range(len(longest)), key=distance, default=None)
        may_open &= len(longest) < min(MAX_OPEN_STRIPES, self._size_changes // LEAVES_PER_OPEN_STRIPE)
        return None if best is None or (may_open and distance(best) > SIMILAR) else best
