"""S3 Object Lock rules: retention periods and legal holds, which protect versions from deletion.

A bucket's row may have a `lock` with the default for new versions, and an object's row one for that version:

    bucket   is_on, mode, and days or years
    object   mode, until (Unix milliseconds), hold, and after_hold_days
"""

from collections.abc import Mapping
from typing import Any

GOVERNANCE, COMPLIANCE = "GOVERNANCE", "COMPLIANCE"
"""An administrator may end GOVERNANCE retention early. Nobody may end COMPLIANCE retention."""
MODES = (GOVERNANCE, COMPLIANCE)
RETENTION = ("mode", "until")
"""The fields of a version's lock that describe its retention."""
AFTER_HOLD = "after_hold_days"
"""For how long the retention goes on after the hold is released. Only an event hold from Amazon S3 has this."""
DAY_MS = 24 * 3600 * 1000
DAYS_PER_YEAR = 365

Lock = Mapping[str, Any]


def with_default_retention(default: Lock, own: Lock, at_ms: int) -> Lock:
    """Return a new version's lock with the bucket's default retention, unless it has its own."""
    if "mode" not in default or "mode" in own:
        return own
    days = default.get("days") or default["years"] * DAYS_PER_YEAR
    return {**own, "mode": default["mode"], "until": at_ms + days * DAY_MS}


def with_hold(lock: Lock, is_on: bool, now_ms: int) -> dict[str, Any]:
    """Return the lock with its legal hold set or released."""
    if is_on:
        return {**lock, "hold": True}
    released = {name: it for name, it in lock.items() if name not in ("hold", AFTER_HOLD)}
    if AFTER_HOLD in lock:
        released["until"] = max(lock["until"], now_ms + lock[AFTER_HOLD] * DAY_MS)
    return released


def is_locked(lock: Lock, now_ms: int | None, may_bypass: bool = False) -> bool:
    """Return whether the lock forbids deletion. `may_bypass` means an authorized request to bypass GOVERNANCE.

    `now_ms` is the confirmed cluster time. If it is None, no retention has expired. A field that this version does not
    know may be another kind of hold, so it forbids deletion too.
    """
    if any(value for name, value in lock.items() if name not in RETENTION):
        return True
    return lock.get("until", 0) > (now_ms or 0) and not (may_bypass and lock["mode"] == GOVERNANCE)


def may_change_lock(lock: Lock, new_lock: Lock, now_ms: int | None, may_bypass: bool) -> bool:
    """Return whether a version's retention may change from `lock` to `new_lock`. Extending it is always allowed."""
    if new_lock.get("mode") == lock.get("mode") and new_lock.get("until", 0) >= lock.get("until", 0):
        return True
    return not is_locked({**lock, "hold": False}, now_ms, may_bypass)
