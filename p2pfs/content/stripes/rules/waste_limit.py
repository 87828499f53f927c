"""Limits the space that short and uneven stripes waste. The leaves that it does not admit to one are cut."""

from collections.abc import Iterable, Sequence

from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.stripe import Stripe

PLANNED = 1.035
"""A store's stripes take at most this multiple of their code's ratio. With branches, map and rounding it is 1.05."""
TOLERATED = 1.045
"""Content that takes more is worth converting."""


class Allowance:
    """What the stripes of one store may still waste, if all the open ones ended now."""

    def __init__(self, policy: Redundancy, is_limited: bool = True) -> None:
        """Unless `is_limited`, it admits everything but a first leaf on its own."""
        self._policy = policy
        self._is_limited = is_limited
        self._is_empty = True
        self._spare = 0.0

    def _gain(self, sizes: Sequence[int], longest: int) -> float:
        parity = self._policy.parity * max(0, max(sizes) - longest)
        return sum(sizes) * (PLANNED * self._policy.overhead - 1) - parity

    def admit(self, sizes: Sequence[int], longest: int = 0) -> bool:
        """Count leaves if they may join a stripe with this longest leaf, or with 0 a new one. Returns whether so."""
        spare = self._spare + self._gain(sizes, longest)
        if spare < 0 if self._is_limited else self._is_empty and len(sizes) == 1:
            return False
        self._spare, self._is_empty = spare, False
        return True

    def admit_group(self, sizes: Sequence[int]) -> list[int]:
        """Like `admit`, for the k of these leaves that make the best new stripe. Returns their indexes, or none."""
        order, count = sorted(range(len(sizes)), key=sizes.__getitem__), min(len(sizes), self._policy.data)
        groups = (order[first : first + count] for first in range(len(sizes) - count + 1))
        best = max(groups, key=lambda group: self._gain([sizes[it] for it in group], 0))
        return sorted(best) if self.admit([sizes[it] for it in best]) else []

    def count_cut(self, size: int) -> None:
        """Count a leaf that is cut. Its pieces are rounded up, which is taken to cost half of its share."""
        self._spare += size * self._policy.overhead * (PLANNED - 1) / 2


def is_wasteful(stripes: Iterable[Stripe], limit: float = TOLERATED) -> bool:
    """Return whether stripes take more than this multiple of their codes' ratios, and cutting leaves would help."""
    return sum(
        (it.policy.overhead * sum(it.leaf_sizes) if it.cut else sum(it.sizes))
        - limit * it.policy.overhead * sum(it.leaf_sizes) for it in stripes
    ) > 0
