"""Decides how long a transfer may wait for its client while it holds a buffer."""

import time
from collections.abc import Callable

HOLD_S = 0.02
"""The longest wait for each block. A slower client is served through a backlog, which costs a copy."""
STEP_S = 0.005
"""The longest wait for each block while others need the buffer."""
CHECK_S = 15.0
"""How often a transfer that holds no buffer checks whether it should still wait. Thousands of them may do so."""


def coalesced(seconds: float) -> float:
    """Shorten a long timeout so that it ends at a whole second, together with those of other transfers.

    A wake-up that comes alone finds the processor's caches cold, and costs several times as much.
    """
    return seconds - (time.monotonic() + seconds) % 1 if seconds > 2 else seconds


class HoldTimeout:
    """The waiting time that one client has left for the current block."""

    def __init__(self) -> None:
        self._waited_s = 0.0
        self._is_slow = False

    def renew(self) -> None:
        """Begin the next block. A client that has just proved slow is not waited for at all."""
        self._waited_s, self._is_slow = HOLD_S if self._is_slow else 0.0, False

    def record_wait(self, seconds: float) -> None:
        """Record how long the client was waited for without a buffer."""
        self._is_slow = seconds > HOLD_S

    def wait(self, await_client: Callable[[float], bool], is_contended: Callable[[], bool]) -> bool:
        """Call `await_client(seconds)` until it returns True, or return False when the time is used up."""
        while self._waited_s < (STEP_S if is_contended() else HOLD_S):
            start = time.monotonic()
            is_ready = await_client(STEP_S)
            # Any more than the timeout was spent waiting for other greenlets.
            self._waited_s += min(STEP_S, time.monotonic() - start) if is_ready else STEP_S
            if is_ready:
                return True
        return False
