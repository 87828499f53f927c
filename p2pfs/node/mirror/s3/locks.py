"""Reads a version's lock from the headers of its source. The result is never weaker than the original."""

from __future__ import annotations

import re
from typing import Any

from p2pfs.core.buckets.object_lock import AFTER_HOLD, DAY_MS
from p2pfs.node.mirror.s3.listing import Version
from p2pfs.node.mirror.s3.server import Failed, Strings
from p2pfs.s3_formats import object_lock_xml
from p2pfs.s3_formats.object_lock_xml import HOLD, MODE, UNTIL

_PREFIX = "x-amz-object-lock-"
EVENT_HOLD, _DAYS, _YEARS = (f"{_PREFIX}event-hold{it}" for it in ("", "-duration-days", "-duration-years"))


def lock_of(version: Version, headers: Strings, now_ms: int) -> dict[str, Any]:
    """Return the lock that the headers show. Raises Failed, S3Error."""
    fields = {name: it for name, it in headers.items() if it and name.startswith(_PREFIX)}
    if unknown := fields.keys() - {MODE, UNTIL, HOLD, EVENT_HOLD, _DAYS, _YEARS}:
        raise Failed(f"it has a kind of lock that p2pfs does not know: {min(unknown)[:80]}")
    if fields.get(EVENT_HOLD, "OFF") == "OFF":
        return object_lock_xml.from_headers(fields, 0)
    past = {UNTIL: object_lock_xml.format_date(max(1, version.at))}
    lock = object_lock_xml.from_headers(past | fields, 0)
    # A date that only follows the clock would change the row in each round. The extra day covers the skew.
    days = max_days(fields.get(_DAYS, ""), fields.get(_YEARS, "")) + 1
    if lock["until"] <= now_ms + days * DAY_MS:
        lock = object_lock_xml.from_headers(fields | past, 0)
    return lock | {"hold": True, AFTER_HOLD: days}


def max_days(days: str, years: str) -> int:
    """Return the most days that a period can have; either text may be empty. Raises Failed."""
    if not re.fullmatch("[0-9]{0,5} [0-9]{0,3}", f"{days} {years}"):
        raise Failed("the duration of its event hold is invalid")
    return max(int(days or 0), 366 * int(years or 0))
