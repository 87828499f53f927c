"""Decides whether clients leave a node idle, and estimates when repair will end. Times are on any monotonic clock."""

from __future__ import annotations

import collections
import math

MEMORY_S = 5.0
BUSY_SHARE = 0.05
"""A node is busy if clients' requests have been running for more than this share of about the last MEMORY_S."""
MIN_WINDOW_S, MAX_WINDOW_S = 10.0, 900.0


class ClientLoad:
    """A moving average of the time in which any request runs."""

    def __init__(self) -> None:
        self._running, self._share, self._updated_at = 0, 0.0, -math.inf

    def count(self, now: float, requests: int) -> None:
        """Record that requests have begun, or with a negative number that they have ended."""
        kept = math.exp((self._updated_at - now) / MEMORY_S)
        self._share = kept * self._share + (1 - kept) * bool(self._running)
        self._running, self._updated_at = self._running + requests, now

    def is_busy(self, now: float) -> bool:
        """Return whether repair should hold back."""
        self.count(now, 0)
        return self._share > BUSY_SHARE


class Countdown:
    """Extrapolates an amount of work that is sampled regularly. Bytes and a rate would be far off for small blocks."""

    def __init__(self) -> None:
        self._samples: collections.deque[tuple[float, int]] = collections.deque()
        """Times, and how much had been done by then."""
        self._left = self._done = 0

    def note(self, now: float, left: int, done: int | None = None) -> None:
        """Record how much is left. The time before the first progress does not count.

        Without the total that is `done`, only a fall shows progress, and newly found work hides it.
        """
        self._done = self._done + max(0, self._left - left) if done is None else done
        samples, self._left = self._samples, left
        if not left or (samples and self._done == samples[0][1]):
            samples.clear()
        samples.append((now, self._done))
        while samples[0][0] < now - MAX_WINDOW_S:
            samples.popleft()

    def left_s(self, left: int) -> float | None:
        """Return the time that this much will take at the recent speed, or None if that is not known."""
        if not left:
            return 0.0
        if not self._samples:
            return None
        (begin, first), (end, last) = self._samples[0], self._samples[-1]
        return left * (end - begin) / (last - first) if end - begin >= MIN_WINDOW_S and last > first else None
