"""Provides the clock for block ages, so that no step of the system clock on a running node makes a block look old.

There are two clocks: the wall clock, which can be set, and a steady clock, which starts from the wall time at process
start and keeps running during suspend. A block is stamped with the later of the two, and its age is measured with the
earlier. The age therefore never exceeds the steady time elapsed since the stamp, however the wall clock was changed.
Stamps from before the process started came from another steady clock, so only the wall clock applies to them.

A node that starts with a slow wall clock would write old stamps, so no stamp is earlier than the confirmed cluster
time. A node with a fast one would retain garbage for longer, so no stamp is much later than a time that other members
confirm.
"""

import math
import time


def since_boot_ns() -> int:
    """Return the time on a clock that cannot be set."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def since_boot_s() -> float:
    """Like `since_boot_ns`. Unlike `time.monotonic`, it keeps advancing while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


_BOOT_NS = time.time_ns() - since_boot_ns()
"""The machine's boot time, according to the wall clock at process start."""
_MAX_LEAD_NS = 60 * 10**9
_earliest_boot_ns = 0
"""The machine's boot time, according to the confirmed cluster time."""
_latest_boot_ns: int | None = None
_floors: tuple[tuple[float, int], ...] = ((math.inf, _BOOT_NS),)
"""Until each of these times since the boot, no stamp is earlier than it is with this boot time. Both increase."""


def set_cluster_time(confirmed_ns: int | None, is_alone: bool = False) -> None:
    """Bound future stamps by the current confirmed cluster time. None means that no time is confirmed any more."""
    global _earliest_boot_ns, _latest_boot_ns, _floors
    _latest_boot_ns = None
    if confirmed_ns is not None:
        _earliest_boot_ns = confirmed_ns - since_boot_ns()
        _latest_boot_ns = None if is_alone else _earliest_boot_ns + _MAX_LEAD_NS
    floor, (*past, (_, last)) = max(_BOOT_NS, _earliest_boot_ns), _floors
    floor = floor if _latest_boot_ns is None else min(floor, _latest_boot_ns)
    if not last <= floor <= last + 10**9:
        _floors = (*(it for it in (*past, (since_boot_ns(), last)) if it[1] < floor), (math.inf, floor))


def _clocks_ns() -> tuple[int, int]:
    return time.time_ns(), _BOOT_NS + since_boot_ns()


def stamp_ns() -> int:
    """Return the timestamp to record now, in nanoseconds since 1970."""
    stamp, latest_boot_ns = max(*_clocks_ns(), _earliest_boot_ns + since_boot_ns()), _latest_boot_ns
    return stamp if latest_boot_ns is None else min(stamp, latest_boot_ns + since_boot_ns())


def now_ns() -> int:
    """Return the time from which to subtract a stamp to get a lower bound of its age."""
    return min(_clocks_ns())


def earliest_stamp_ns(at_ns: int) -> int:
    """Return a time that no stamp has been before since this time of `since_boot_ns`, however the clocks were set."""
    return at_ns + next(boot_ns for until_ns, boot_ns in _floors if at_ns <= until_ns)
