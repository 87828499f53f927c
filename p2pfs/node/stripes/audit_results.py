"""What the audit of stripes has found: a sum for each shard, and beside it each new stripe that is not in order yet."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from p2pfs.core.repair.block_decisions import LiveBlock
from p2pfs.core.stripes.counts import StripeCounts, total_counts
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.node.members.own_disks import PresentDisks

MAX_SINGLE = 10_000
"""The most stripes with a result of their own, about 10 MB."""
_NONE = StripeCounts()


@dataclass(slots=True)
class Result:
    """The state of one stripe, or of those of a shard."""

    shard: int
    counts: StripeCounts = _NONE
    lost: list[LiveBlock] = field(default_factory=list)
    surplus_blocks: int = 0
    surplus_bytes: int = 0
    temporary_bytes: int = 0
    waits_for_stores: bool = False
    is_missing_here: bool = False
    is_settled: bool = True
    lost_with: PresentDisks | None = None
    """If stripes are lost, the disks that were there when they were counted."""

    @property
    def is_in_order(self) -> bool:
        """Whether there is nothing to do or to report."""
        counts = self.counts
        is_short = counts.degraded or counts.at_risk or counts.unreachable or counts.lost
        return self.is_settled and not self.is_missing_here and not is_short


class Results:
    """Each live stripe is in exactly one result."""

    def __init__(self) -> None:
        self.shards: dict[int, Result] = {}
        self.single: dict[Stripe, Result] = {}

    def __iter__(self) -> Iterator[Result]:
        return itertools.chain(self.shards.values(), self.single.values())

    def replace(self, shards: set[int], results: Iterable[Result]) -> list[Result]:
        """Record a check of whole shards, and return the earlier results."""
        replaced = [self.shards.pop(shard) for shard in shards if shard in self.shards]
        replaced += map(self.single.pop, [stripe for stripe, it in self.single.items() if it.shard in shards])
        self.shards.update((it.shard, it) for it in results)
        return replaced

    def update(self, stripe: Stripe, result: Result, is_new: bool) -> bool:
        """Record a check of one stripe. Returns False if its whole shard has to be checked.

        Unless it `is_new` or has a result of its own, it is part of a sum from which it cannot be subtracted.
        """
        whole = self.shards.setdefault(stripe.shard, Result(stripe.shard))
        if self.single.pop(stripe, None) is None and not is_new:
            whole.counts = total_counts([whole.counts, StripeCounts(survival=result.counts.survival)])
            return result.is_in_order and whole.is_in_order
        if result.is_in_order:
            whole.counts = total_counts([whole.counts, result.counts])
            return True
        self.single[stripe] = result
        return not result.lost and len(self.single) <= MAX_SINGLE
