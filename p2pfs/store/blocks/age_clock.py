"""The clock that ages of blocks are told by: no step of the machine's clock while a node runs makes a block old.

Two clocks run: the *wall*, which may be set, and a *steady* one that goes on from the wall as it was at the start, also
while the machine sleeps. A block is stamped with the later of the two, and its age is judged by the earlier one: so
never more than what has passed on the steady clock since the stamp, whatever was done to the wall before, between and
after. Stamps from before the start were made by another steady clock; there only the wall counts.

A node that starts with its wall behind would make old stamps, so none is earlier than the cluster's confirmed time.
One whose wall is ahead would keep garbage for as long, so none is much later than a time that other members confirm.
"""

from __future__ import annotations

import time


def _since_boot_ns() -> int:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


_BOOT_NS = time.time_ns() - _since_boot_ns()
"""When the machine was started, by the wall as it was when this process was."""
_MAX_LEAD_NS = 60 * 10**9
_earliest_boot_ns = 0
"""The same by the confirmed time."""
_latest_boot_ns: int | None = None


def follow(confirmed_ns: int | None, is_alone: bool = False) -> None:
    """The cluster confirms that it is this late now; None: it confirms no time any more."""
    global _earliest_boot_ns, _latest_boot_ns
    _latest_boot_ns = None
    if confirmed_ns is not None:
        _earliest_boot_ns = confirmed_ns - _since_boot_ns()
        _latest_boot_ns = None if is_alone else _earliest_boot_ns + _MAX_LEAD_NS


def _clocks_ns() -> tuple[int, int]:
    return time.time_ns(), _BOOT_NS + _since_boot_ns()


def stamp_ns() -> int:
    """The time to write down now, in nanoseconds since 1970."""
    stamp, latest_boot_ns = max(*_clocks_ns(), _earliest_boot_ns + _since_boot_ns()), _latest_boot_ns
    return stamp if latest_boot_ns is None else min(stamp, latest_boot_ns + _since_boot_ns())


def now_ns() -> int:
    """The time to take stamps from, to know how old they are at least."""
    return min(_clocks_ns())
