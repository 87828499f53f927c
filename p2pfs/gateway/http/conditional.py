"""Evaluates conditional and range requests (RFC 9110, sections 13 and 14) for the S3 and IPFS gateways and the API.

Headers are looked up by their lowercase names.
"""

import hashlib
import json
import re
from datetime import datetime
from typing import NamedTuple, Protocol

from werkzeug.http import parse_date

from p2pfs import errors

_MAX_DIGITS = 20
"""An offset with more digits is beyond the end of any file."""
_RANGE = re.compile(r"([0-9]*)-([0-9]*)")
_TAG = re.compile(r'(W/)?(?:"([^"]*)"|([^\s,"]+))')
"""S3 clients also send entity tags without quotes."""


class Headers(Protocol):
    """Read access to request headers."""

    def get(self, name: str, /) -> str | None:
        """Return the header's value, or None if it is absent."""


class Validators(NamedTuple):
    """The validators of a resource's current representation (8.8)."""

    etag: str
    """The entity tag without quotes."""
    modified: datetime | None = None
    is_weak: bool = False


class ByteRange(NamedTuple):
    """The half-open byte range [start, stop)."""

    start: int
    stop: int

    def content_range(self, size: int) -> str:
        """Return the `Content-Range` value for this range of a representation of `size` bytes."""
        return f"bytes {self.start}-{self.stop - 1}/{size}"


class ConditionFailed(errors.Refused):
    """An `If-Match` or `If-None-Match` precondition failed."""


class Unsatisfiable(errors.UsageError):
    """A valid `Range` header selects no bytes (status 416)."""


# --- preconditions -----------------------------------------------------------------------------------

NOT_MODIFIED = frozenset(("If-None-Match", "If-Modified-Since"))
"""When one of these fails, GET and HEAD answer 304. Every other failure is a 412."""


def failed_precondition(headers: Headers, current: Validators | None, is_read: bool, prefix: str = "") -> str | None:
    """Return the name of the first precondition that fails, in the order of 13.2.2, or None if all pass.

    `current` is None if the resource does not exist. `prefix` is prepended to the header names.
    """
    modified = None if current is None else current.modified
    if (tags := headers.get(f"{prefix}if-match")) is not None:
        if current is None or not matches(tags, current, is_strong=True):
            return "If-Match"
    elif modified and (date := _parse_date(headers.get(f"{prefix}if-unmodified-since"))) and modified > date:
        return "If-Unmodified-Since"
    if (tags := headers.get(f"{prefix}if-none-match")) is not None:
        if current is not None and matches(tags, current, is_strong=False):
            return "If-None-Match"
    elif is_read and modified and (date := _parse_date(headers.get(f"{prefix}if-modified-since"))) and modified <= date:
        return "If-Modified-Since"
    return None


def is_not_modified(headers: Headers, current: Validators) -> bool:
    """Return whether a read gets status 304. Raises ConditionFailed for one that gets 412."""
    failed = failed_precondition(headers, current, is_read=True)
    if failed is not None and failed not in NOT_MODIFIED:
        raise ConditionFailed(f"{failed} does not hold: the ETag is {current.etag}")
    return failed is not None


def matches(tags: str, current: Validators, is_strong: bool) -> bool:
    """Return whether the list is `*` or contains the current ETag. Weak tags fail a strong comparison (8.8.3.2)."""
    return any(
        bare == "*" or ((quoted or bare) == current.etag and not (is_strong and (weak or current.is_weak)))
        for weak, quoted, bare in _TAG.findall(tags)
    )


def _parse_date(text: str | None) -> datetime | None:
    """Return None unless the text is a single valid date; the condition is then ignored (13.1.3, 13.1.4)."""
    try:
        return parse_date(text) if text and text.count(",") < 2 else None
    except OverflowError:
        return None


# --- ranges ------------------------------------------------------------------------------------------

def range_header(headers: Headers, current: Validators) -> str | None:
    """Return the `Range` header, or None if `If-Range` refers to another representation (13.1.5)."""
    text = headers.get("if-range")
    if text is None:
        return headers.get("range")
    is_same_tag = not current.is_weak and text in (f'"{current.etag}"', current.etag)
    is_same_date = current.modified is not None and _parse_date(text) == current.modified
    return headers.get("range") if is_same_tag or is_same_date else None


def parse_ranges(header: str, size: int) -> list[ByteRange] | None:
    """Return the satisfiable ranges in header order (14.1.2), or None to send all `size` bytes with status 200.

    Raises Unsatisfiable, or UsageError for a malformed header.
    """
    unit, _, text = header.partition("=")
    if unit.strip().lower() != "bytes":
        return None
    parts = [part for it in text.split(",") if (part := it.strip(" \t"))]
    if not parts:
        raise errors.UsageError("the Range header is empty")
    ranges = [span for part in parts if (span := _parse_range(part, size)) is not None]
    if not ranges:
        raise Unsatisfiable(f"no byte is in the range {text[:80]!r}: the size is {size}")
    return ranges if size else None  # a suffix of an empty file is satisfiable, but Content-Range cannot express it


def single_range(headers: Headers, current: Validators, size: int) -> ByteRange | None:
    """Return the one requested range, or None to send everything. Raises Unsatisfiable.

    Multiple ranges and malformed headers are ignored, as 14.2 allows and Amazon S3 does.
    """
    header = range_header(headers, current)
    if header is None or header.count("-") != 1:
        return None
    try:
        ranges = parse_ranges(header, size)
    except Unsatisfiable:
        raise
    except errors.UsageError:
        return None
    return ranges[0] if ranges else None


def _parse_range(part: str, size: int) -> ByteRange | None:
    match = _RANGE.fullmatch(part)
    if match is None or part == "-":
        raise errors.UsageError(f"{part[:80]!r} is not a valid range; use bytes=FIRST-LAST, FIRST- or -COUNT")
    first, last = (_clamped_int(digits) if digits else None for digits in match.groups())
    if first is None:
        return ByteRange(max(0, size - last), size) if last else None
    if last is not None and last < first:
        raise errors.UsageError(f"the range {part[:80]!r} ends before it begins")
    return ByteRange(first, size if last is None else min(size, last + 1)) if first < size else None


def _clamped_int(digits: str) -> int:
    """Parse a number of any length by clamping it, because `int` rejects more than 4,300 digits."""
    digits = digits.lstrip("0") or "0"
    return int(digits if len(digits) <= _MAX_DIGITS else "9" * _MAX_DIGITS)


# --- revisions: they keep an editor from overwriting a change that its user has not seen ----------------

def revision_of(*values: object) -> str:
    """Return a digest of what an editor shows."""
    return hashlib.blake2s(json.dumps(values, sort_keys=True).encode(), digest_size=12).hexdigest()


def check_revision(seen: str, current: str, subject: str) -> None:
    """Raise ConditionFailed unless the revisions are equal."""
    if seen != current:
        raise ConditionFailed(f"{subject} was changed in the meantime, so nothing was saved; open it again")
