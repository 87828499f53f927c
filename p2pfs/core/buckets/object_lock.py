"""S3 Object Lock rules: retention periods and legal holds, which protect versions from deletion.

A bucket's row may have a `lock` with the default for new versions, and an object's row one for that version:

    bucket   is_on, mode, and days or years
    object   mode, until (Unix milliseconds), and hold
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

GOVERNANCE, COMPLIANCE = "GOVERNANCE", "COMPLIANCE"
"""An administrator may end GOVERNANCE retention early. Nobody may end COMPLIANCE retention."""
MODES = (GOVERNANCE, COMPLIANCE)
DAY_MS = 24 * 3600 * 1000
DAYS_PER_YEAR = 365

Lock = Mapping[str, Any]


def with_default_lock(bucket: Mapping[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    """Return a new version's value with the bucket's default retention, unless it has its own."""
    rule, own = bucket.get("lock", {}), new.get("lock", {})
    if "mode" not in rule or "mode" in own:
        return new
    days = rule.get("days") or rule["years"] * DAYS_PER_YEAR
    return {**new, "lock": {**own, "mode": rule["mode"], "until": new["at"] + days * DAY_MS}}


def is_locked(lock: Lock, now_ms: int | None, may_bypass: bool = False) -> bool:
    """Return whether the lock forbids deletion. `may_bypass` means an authorized request to bypass GOVERNANCE.

    `now_ms` is the confirmed cluster time. If it is None, no retention has expired.
    """
    if lock.get("hold"):
        return True
    return lock.get("until", 0) > (now_ms or 0) and not (may_bypass and lock["mode"] == GOVERNANCE)


def may_change_lock(lock: Lock, new_lock: Lock, now_ms: int | None, may_bypass: bool) -> bool:
    """Return whether a version's retention may change from `lock` to `new_lock`. Extending it is always allowed."""
    if new_lock.get("mode") == lock.get("mode") and new_lock.get("until", 0) >= lock.get("until", 0):
        return True
    return not is_locked({**lock, "hold": False}, now_ms, may_bypass)
