"""Decides how long jobs, syncs and messages take. This is where a seed changes the order of events.

A race usually needs one step to be slow while all else goes on. So each seed makes a few kinds of steps very slow
again and again, or all jobs of one worker, instead of all steps slow once in a while.
"""

import random
import zlib

USUAL_S = 0.0005
SLOW_WORKER_S = 1.5


class Delays:
    """The delays of one run. By default all are short."""

    def __init__(self) -> None:
        self.rng = random.Random(0)
        self.slow_share = 0.0
        """The share of the kinds of steps that are slow."""
        self.slowest_s = 0.0
        self.slow_worker = ""
        """The name of a worker whose jobs are all slow."""
        self.has_late_timers = False
        """Loops with equal periods would otherwise take their turns in the same order for ever."""
        self._ranks: dict[str, float] = {}
        self._salt = ""

    def seed(self, seed: int) -> None:
        """Begin a run."""
        self.rng, self._salt, self._ranks = random.Random(f"{seed} delays"), f"{seed} ", {}

    def lateness_s(self, timer_s: float) -> float:
        """Return how late a timer of this length fires."""
        return min(timer_s, 1.0) / 2 * self.rng.random() if self.has_late_timers else 0.0

    def draw(self, kind: str, worker: str | None = None) -> float:
        """Return the duration of one step of this kind."""
        if worker == self.slow_worker:
            return SLOW_WORKER_S * self.rng.random() ** 2
        if (rank := self._ranks.get(kind)) is None:
            rank = self._ranks[kind] = random.Random(zlib.crc32((self._salt + kind).encode())).random()
        draw = self.rng.random()
        return self.slowest_s * draw**3 if rank < self.slow_share else USUAL_S * draw


DELAYS = Delays()
