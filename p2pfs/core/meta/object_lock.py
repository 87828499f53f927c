"""Object lock: versions that stay until a date, or until somebody says so, whoever wants to remove them.

A bucket's row may have a `lock`, with the default for new versions; an object's row one with what holds for it:
    bucket   is_on, mode, and days or years
    object   mode, until (milliseconds since 1970), and hold
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

GOVERNANCE, COMPLIANCE = "GOVERNANCE", "COMPLIANCE"
"""Who administers may end the first before its time; nobody the second."""
MODES = (GOVERNANCE, COMPLIANCE)
DAY_MS = 24 * 3600 * 1000
DAYS_OF_YEAR = 365

Lock = Mapping[str, Any]


def by_default(bucket: Mapping[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    """The value of a new version, locked as its bucket wants it where it says nothing itself."""
    rule, own = bucket.get("lock", {}), new.get("lock", {})
    if "mode" not in rule or "mode" in own:
        return new
    days = rule.get("days") or rule["years"] * DAYS_OF_YEAR
    return {**new, "lock": {**own, "mode": rule["mode"], "until": new["at"] + days * DAY_MS}}


def holds(lock: Lock, now_ms: int | None, may_bypass: bool = False) -> bool:
    """Has the version to stay? `may_bypass`: for somebody who may end GOVERNANCE, and wants to.

    `now_ms`: the confirmed time; without one, no retention is over.
    """
    if lock.get("hold"):
        return True
    return lock.get("until", 0) > (now_ms or 0) and not (may_bypass and lock["mode"] == GOVERNANCE)


def may_become(lock: Lock, other: Lock, now_ms: int | None, may_bypass: bool) -> bool:
    """May the retention of a version be changed so? To make it longer is always allowed."""
    if other.get("mode") == lock.get("mode") and other.get("until", 0) >= lock.get("until", 0):
        return True
    return not holds({**lock, "hold": False}, now_ms, may_bypass)
