"""Schedules the scrub: which shard of the local disk to read and verify next, and when.

The schedule keeps 4096 times: the start of each shard's last verification. A single cursor in one long pass would say
nothing about blocks written behind it, and a time per block would need an index that nothing else uses. Without saved
times, each shard counts as verified when the data directory was created. An interrupted shard starts over.

Times are seconds on a monotonic clock that keeps running while the machine sleeps. The wall clock is used only to
persist them (`to_unix`, `from_unix`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

UNKNOWN = -math.inf
"""The verification time of a shard with no usable record."""
SPREAD = 0.8
"""The fraction of the period over which shards are spread. The rest is slack."""
RETRY = 0.01
"""The fraction of the period after which a failed shard is retried."""
LATE = 0.01
"""The fraction of the period by which a scrub must be late before it runs at the maximum rate."""
MIN_RATE = 1024 * 1024
"""A rate in bytes per second that burdens no disk."""
BLOCK_COST = 64 * 1024
"""The cost of opening a file, in bytes: about what a hard disk could read during the seek."""
CLOCK_ERROR_S = 60.0
"""Saved times are still trusted if the wall clock went back by up to this much between runs."""


class Next(NamedTuple):
    """The next shard to verify."""

    shard: int
    at: float
    """When to start; in the past if the scrub is late."""


class ScrubSchedule:
    """The start time of each shard's last complete verification, and the schedule derived from it.

    The least recently verified shard is next. Each starts within SPREAD of the period after its previous start, and
    starts are spaced as evenly as that allows. After a burst they are even again one round later.
    """

    def __init__(self, begun: Sequence[float], period_s: float) -> None:
        self.period_s = period_s
        """May be changed at any time."""
        self._begun = list(begun)
        self._held_until: dict[int, float] = {}
        self._last = max(begun)

    @property
    def begun(self) -> tuple[float, ...]:
        """The start time of each shard's last complete verification."""
        return tuple(self._begun)

    def begin(self, shard: int, now: float) -> None:
        """Record the start of a shard's verification. If it fails in any way, other shards go first."""
        self._last = now
        self._held_until[shard] = now + RETRY * self.period_s

    def verified(self, shard: int, began: float) -> None:
        """Record that every block that was in the shard at `began` has been read."""
        self._begun[shard] = began
        self._held_until.pop(shard, None)

    def next(self, now: float) -> Next:
        """Return the next shard and its start time."""
        self._held_until = {shard: until for shard, until in self._held_until.items() if until > now}
        ready = sorted((began, shard) for shard, began in enumerate(self._begun) if shard not in self._held_until)
        if not ready:
            shard = min(self._held_until, key=self._held_until.__getitem__)
            return Next(shard, self._held_until[shard])
        goal_s = SPREAD * self.period_s
        oldest, shard = ready[0]
        if oldest + goal_s <= now:
            return Next(shard, oldest + goal_s)
        # With one start every `gap_s` after the last, the n-th shard must not miss its deadline.
        gap_s = min((began + goal_s - self._last) / n for n, (began, _) in enumerate(ready, 1))
        return Next(shard, self._last + gap_s)

    def oldest_s(self, now: float) -> float | None:
        """Return an upper bound on the time since any block was last verified, or None if unknown."""
        oldest = min(self._begun)
        return None if oldest == UNKNOWN else max(0.0, now - oldest)

    def rate(self, stored_cost: int, late_s: float, ceiling: int) -> int:
        """Return the read rate in `cost` bytes per second: twice what the period requires, or `ceiling` when late.

        `stored_cost` is the cost of all stored blocks, and `late_s` is how overdue the shard is.
        """
        if late_s > LATE * self.period_s:
            return ceiling
        needed = stored_cost / (SPREAD * self.period_s)
        return min(ceiling, max(MIN_RATE, math.ceil(2 * needed)))


def cost(blocks: int, size: int) -> int:
    """Return the cost, in bytes, of reading `blocks` blocks with a total of `size` bytes."""
    return size + blocks * BLOCK_COST


def to_unix(begun: Sequence[float], wall: float, now: float) -> tuple[int, ...]:
    """Convert times to whole Unix seconds, given that the wall clock reads `wall` at `now`. UNKNOWN becomes 0."""
    return tuple(0 if began == UNKNOWN else max(0, math.floor(wall - (now - began))) for began in begun)


def from_unix(saved: Sequence[int], saved_at: int, wall: float, now: float) -> tuple[float, ...]:
    """Convert back the times that `to_unix` returned at `saved_at`, possibly in an earlier run.

    All are UNKNOWN if the wall clock has gone back since. A step back by less than the elapsed time cannot be detected.
    """
    if saved_at > wall + CLOCK_ERROR_S:
        return (UNKNOWN,) * len(saved)
    times = {  # Many are equal in a new store or after a fast scrub.
        began: now - max(0.0, wall - began) if 0 < began <= wall + CLOCK_ERROR_S else UNKNOWN for began in set(saved)
    }
    return tuple(map(times.__getitem__, saved))
