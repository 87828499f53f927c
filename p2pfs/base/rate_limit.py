"""Limits the byte rate of background work."""

import math

MAX_PAUSE_S = 600.0


def pause_after(work_s: float, factor: float, most_s: float = MAX_PAUSE_S) -> float:
    """Return the pause that keeps repeated work to a share of the time.

    It has a limit because the duration includes the time for which a disk hung, or the process was frozen.
    """
    return min(factor * work_s, most_s)


class RateLimit:
    """A leaky bucket. Every reservation succeeds, and the caller waits for the returned delay before using it.

    A caller that does so starts at most `rate * t + burst` bytes plus one reservation in any period `t`. Times are
    seconds on any monotonic clock.

    Source: the continuous-state leaky bucket of ITU-T I.371 (generic cell rate algorithm), delaying instead of
    dropping.
    """

    def __init__(self, rate: int, burst: int) -> None:
        """`rate` is in bytes per second, at least 1. `burst` bytes pass at once after an idle period. Raises
        ValueError.
        """
        if burst < 0:
            raise ValueError(f"the burst must not be negative: {burst} bytes")
        self._rate = _check_rate(rate)
        self.burst = burst
        self._level = 0.0
        self._updated_at = -math.inf

    def set_rate(self, rate: int) -> None:
        """Change the rate, starting with the next reservation. Raises ValueError."""
        self._rate = _check_rate(rate)

    def reserve(self, now: float, bytes: int) -> float:
        """Reserve bytes and return the seconds to wait before using them."""
        self._level = max(0.0, self._level - max(0.0, now - self._updated_at) * self._rate)
        self._updated_at = max(now, self._updated_at)
        wait_s = max(0.0, self._level - self.burst) / self._rate
        self._level += bytes
        return wait_s


def _check_rate(rate: int) -> int:
    if rate < 1:
        raise ValueError(f"the rate must be at least 1 byte per second, not {rate}")
    return rate
