"""Parses and formats Object Lock settings in S3 headers and XML documents."""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from p2pfs.buckets.object_lock import DAYS_PER_YEAR, MODES
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument
from p2pfs.s3_formats.xml_documents import number_at, read, value_at

MODE, UNTIL, HOLD = "x-amz-object-lock-mode", "x-amz-object-lock-retain-until-date", "x-amz-object-lock-legal-hold"
BYPASS = "x-amz-bypass-governance-retention"
MAX_DAYS = 100 * DAYS_PER_YEAR
MAX_DATE_MS = 253_402_300_799_999
"""The end of the year 9999. Parsing can round a date just before it upward."""
_HOLDS: dict[str, dict[str, str | int]] = {"ON": {"hold": True}, "OFF": {}}


def from_headers(headers: Mapping[str, str], now_ms: int) -> dict[str, Any]:
    """Return the lock that an upload's headers request. Raises S3Error InvalidArgument."""
    mode, until, hold = headers.get(MODE), headers.get(UNTIL), headers.get(HOLD, "OFF")
    if (mode is None) != (until is None):
        raise invalid_argument(MODE, f"and {UNTIL} must be given together")
    if hold not in _HOLDS:
        raise invalid_argument(HOLD, "must be ON or OFF", hold)
    if mode is None or until is None:
        return {**_HOLDS[hold]}
    try:
        return {**_parse_retention(mode, until, now_ms), **_HOLDS[hold]}
    except ValueError as error:
        raise S3Error("InvalidArgument", str(error), ArgumentName=MODE) from None


def to_headers(lock: Mapping[str, Any]) -> dict[str, str]:
    """Return the response headers that describe a lock."""
    headers = {MODE: lock["mode"], UNTIL: format_date(lock["until"])} if "mode" in lock else {}
    return {**headers, HOLD: "ON"} if lock.get("hold") else headers


def read_configuration(body: bytes) -> dict[str, str | int]:
    """Parse a bucket's ObjectLockConfiguration. Raises S3Error MalformedXML or InvalidRetentionPeriod."""
    root = read(body, "ObjectLockConfiguration", "ObjectLockEnabled Rule Rule/DefaultRetention "
                "Rule/DefaultRetention/Mode Rule/DefaultRetention/Days Rule/DefaultRetention/Years")
    if value_at(root, "ObjectLockEnabled") != "Enabled":
        raise S3Error("MalformedXML", "ObjectLockEnabled must be Enabled")
    rule = root.find("Rule/DefaultRetention")
    if rule is None:
        return {"is_on": True}
    units = [name for name in ("Days", "Years") if rule.find(name) is not None]
    if len(units) != 1 or value_at(rule, "Mode") not in MODES:
        raise S3Error("MalformedXML", f"DefaultRetention needs a Mode, {' or '.join(MODES)}, and either Days or Years")
    if value_at(rule, units[0]).startswith("-"):
        raise S3Error("InvalidRetentionPeriod")
    length = number_at(rule, units[0])
    if not 0 < length * (DAYS_PER_YEAR if units == ["Years"] else 1) <= MAX_DAYS:
        raise S3Error("InvalidRetentionPeriod")
    return {"is_on": True, "mode": value_at(rule, "Mode"), units[0].lower(): length}


def read_retention(body: bytes, now_ms: int) -> dict[str, str | int]:
    """Parse a Retention document; the result is empty for no retention. Raises S3Error MalformedXML."""
    root = read(body, "Retention", "Mode RetainUntilDate")
    if not len(root):
        return {}
    try:
        return _parse_retention(value_at(root, "Mode"), value_at(root, "RetainUntilDate"), now_ms)
    except ValueError as error:
        raise S3Error("MalformedXML", str(error)) from None


def read_hold(body: bytes) -> dict[str, str | int]:
    """Parse a LegalHold document; the result is empty for OFF. Raises S3Error MalformedXML."""
    status = value_at(read(body, "LegalHold", "Status"), "Status")
    if status not in _HOLDS:
        raise S3Error("MalformedXML", "Status must be ON or OFF")
    return _HOLDS[status]


def _parse_retention(mode: str, until: str, now_ms: int) -> dict[str, str | int]:
    """Validate a retention mode and date. Raises ValueError."""
    if mode not in MODES:
        raise ValueError(f"The retention mode must be {' or '.join(MODES)}")
    try:
        time = datetime.fromisoformat(until)
        until_ms = int((time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)).timestamp() * 1000)
    except (OverflowError, ValueError):
        raise ValueError("The retention date must have the form 2030-01-31T12:00:00Z") from None
    if until_ms <= now_ms:
        raise ValueError("The date of a retention must be in the future")
    return {"mode": mode, "until": until_ms}


def format_date(at_ms: int) -> str:
    """Format Unix milliseconds as an ISO 8601 timestamp for XML and headers."""
    time = datetime.fromtimestamp(min(at_ms, MAX_DATE_MS) / 1000, UTC)
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")
