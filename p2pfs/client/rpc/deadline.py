"""Limits the time of a client operation: by a total timeout if the caller sets one, and by an idle timeout."""

import time

from p2pfs import errors

IDLE_TIMEOUT_S = 60.0
"""An operation fails after this long without a byte from the node."""


class Deadline:
    """The deadline of one operation, from which each of its waits takes its timeout."""

    def __init__(self, timeout_s: float | None) -> None:
        self._timeout_s = timeout_s
        self._end_s = None if timeout_s is None else time.monotonic() + timeout_s

    def remaining_s(self) -> float:
        """Return the seconds until the deadline, or the idle timeout if there is no deadline."""
        return IDLE_TIMEOUT_S if self._end_s is None else self._end_s - time.monotonic()

    def wait_s(self, max_s: float = IDLE_TIMEOUT_S) -> float:
        """Return the timeout for the next wait, at most `max_s`. Raises DeadlinePassed if no time is left."""
        if self._end_s is None:
            return max_s
        remaining_s = self._end_s - time.monotonic()
        if remaining_s <= 0:
            raise errors.DeadlinePassed(f"not done within {self._timeout_s:g} s; raise --timeout")
        return min(remaining_s, max_s)
