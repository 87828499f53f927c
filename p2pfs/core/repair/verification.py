"""Spreads the audit's verification of all shards evenly over a period."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.core.placement import SHARDS


class Verification(NamedTuple):
    """The progress of a round, which compares and counts every shard once and ends with a walk."""

    next_shard: int
    reached_at: float
    """The Unix time at which the shards before `next_shard` were due."""

    def advance(self, now: float, period_s: float) -> tuple[Verification, range]:
        """Return the progress at `now`, and the shards that have become due. A range up to SHARDS ends the round."""
        if now < self.reached_at:  # the clock was set back
            return self._replace(reached_at=now), range(0)
        step_s = period_s / SHARDS
        due = range(self.next_shard, min(SHARDS, self.next_shard + int((now - self.reached_at) / step_s)))
        if due.stop == SHARDS:
            return Verification(0, now), due
        return Verification(due.stop, self.reached_at + len(due) * step_s), due
