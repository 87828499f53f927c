"""Decides when a node leaves its disks alone, so that they can spin down (docs/internals/RUNTIME.md#sleeping-disks)."""

import datetime
import math
import time

WINDOW_S = 300.0
"""For how long routine work may begin."""
LOOK_S = 60.0
"""How often work that is due looks whether the window is open."""
LINGER_S = 30.0
"""How long the checks go on after a use. It is shorter than the interval of any work that waits for another's use."""
SPIN_UP_S = 35.0


class DiskSleep:
    """The daily window of `[storage] wake_at`, and the last use of the disks. Any thread may call it.

    The disks wake together: a stripe needs them all, and their checks then spin them up at the same time.
    """

    def __init__(self) -> None:
        self._wake_at: datetime.timedelta | None = None
        self._day: datetime.date | None = None
        self._opened_at = self._awake_until = -math.inf
        self.ready_at = -math.inf
        """When the disks have had their time to spin up, on the monotonic clock."""

    def configure(self, wake_at: str) -> None:
        """Set the local time of the window, as HH:MM, or with an empty string keep the disks awake."""
        hours, _, minutes = wake_at.partition(":")
        self.note_use()  # they may be asleep under the previous setting
        self._wake_at = datetime.timedelta(hours=int(hours), minutes=int(minutes)) if wake_at else None
        self.note_use()

    @property
    def is_enabled(self) -> bool:
        """Whether the disks may sleep at all."""
        return self._wake_at is not None

    def opened_at(self) -> float:
        """Return when the last window opened. A start opens one too, since the machine may be off at `wake_at`."""
        if (wake_at := self._wake_at) is None:
            return -math.inf
        if (day := (datetime.datetime.fromtimestamp(time.time()) - wake_at).date()) != self._day:
            self._stay_awake(WINDOW_S)
            self._day, self._opened_at = day, time.monotonic()
        return self._opened_at

    def allows_routine(self) -> bool:
        """Return whether work may begin that no change has called for."""
        return not self.is_enabled or self.opened_at() + WINDOW_S > time.monotonic()

    def is_resting(self) -> bool:
        """Return whether the disks are not even to be checked."""
        return not self.allows_routine() and time.monotonic() >= self._awake_until

    def note_use(self) -> None:
        """Record that a disk is needed now."""
        self._stay_awake(LINGER_S)

    def _stay_awake(self, seconds: float) -> None:
        if self.is_enabled:
            if (now := time.monotonic()) >= self._awake_until:
                self.ready_at = now + SPIN_UP_S
            self._awake_until = max(self._awake_until, now + seconds)
