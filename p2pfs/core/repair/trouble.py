"""Decides when trouble is a reason to walk a large store before its daily turn.

Until then the live set has removed content, and members disagree about it. It may be what is missing, or what no owner
takes. Only a walk can tell, and one that has not helped is repeated less and less often.
"""

from __future__ import annotations

import math

SAMPLE_S = 15.0
STUCK_SAMPLES = 2
BLOCKS_PER_SAMPLE = 25_000
"""For each this many live blocks, it takes one more sample: the counts lag by a pass over the store."""
MAX_LAG_SAMPLES = 40
"""A needless walk does less harm than a longer wait: peers look for a hidden loss only once this node is stuck."""
NOISE_PER_LAG = 25
"""For each of those samples, this many blocks may come and go with new writes, which is no progress."""
FIRST_PAUSE_S, MAX_PAUSE_S = 60.0, 3600.0


class Trouble:
    """Follows a node's counts, which the caller passes in every SAMPLE_S."""

    def __init__(self) -> None:
        self._unrepaired = self._samples = self._lag = 0
        self._floor = 0
        """What was unrepaired after the last progress."""
        self._pause_s, self._pause_end = FIRST_PAUSE_S, -math.inf
        self._amount = 0

    @property
    def is_stuck(self) -> bool:
        """Whether repair makes no progress."""
        return self._samples >= STUCK_SAMPLES + self._lag

    def note_repair(self, unrepaired: int, live_blocks: int = 0) -> None:
        """Record how many blocks and stripes repair has left, or 0 while it cannot be expected to get on."""
        self._lag = min(MAX_LAG_SAMPLES, live_blocks // BLOCKS_PER_SAMPLE)
        has_fallen = unrepaired < self._floor or self._floor + NOISE_PER_LAG * self._lag < unrepaired < self._unrepaired
        self._samples, self._unrepaired = self._samples + 1, unrepaired
        if has_fallen or not self._floor:
            self._samples, self._floor = 0, unrepaired

    def needs_walk(self, now: float, others: int, has_removals: bool) -> bool:
        """Return whether to walk. `others` counts all trouble but stuck repair."""
        amount = others + self._floor * self.is_stuck
        if amount < self._amount:
            self._pause_s, self._pause_end = FIRST_PAUSE_S, -math.inf
        self._amount = amount
        if not amount or not has_removals or now < self._pause_end:
            return False
        self._pause_s, self._pause_end = min(MAX_PAUSE_S, 4 * self._pause_s), now + self._pause_s
        return True
