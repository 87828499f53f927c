"""What a request wants to be true of the object that is there: `If-Match` and its like (RFC 9110, section 13)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import NamedTuple, TypeVar

from werkzeug.http import parse_date

from p2pfs.gateway.http.conditional import NOT_MODIFIED, Validators, failed_precondition, matches
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.rows import Object

T = TypeVar("T")
_FOR_CACHES = ("Cache-Control", "Expires")
"""A 304 repeats these (RFC 9110, 15.4.5)."""


def check_read(headers: Mapping[str, str], found: Object, prefix: str = "") -> None:
    """Raises S3Error PreconditionFailed, or NotModified. `prefix`: of the names, for the source of a copy."""
    failed = failed_precondition(headers, _validators(found), is_read=True, prefix=prefix)
    if failed in NOT_MODIFIED and not prefix:
        kept = {name: found.headers[name] for name in _FOR_CACHES if name in found.headers}
        if not found.is_null:
            kept["x-amz-version-id"] = found.version_id
        raise S3Error("NotModified", headers=found.validators | kept)
    if failed is not None:
        raise S3Error("PreconditionFailed", Condition=failed)


def write_check(headers: Mapping[str, str], key: str) -> Callable[[Object | None], None] | None:
    """What raises S3Error if the object before this one does not allow a request to write; None: any does."""
    if "if-match" not in headers and "if-none-match" not in headers:
        return None

    def check(newest: Object | None) -> None:
        if newest is None and "if-match" in headers:
            raise S3Error("NoSuchKey", Key=key)
        if failed := failed_precondition(headers, None if newest is None else _validators(newest), is_read=False):
            raise S3Error("PreconditionFailed", Condition=failed)

    return check


def _validators(found: Object) -> Validators:
    return Validators(found.etag, found.modified)


class DeleteConditions(NamedTuple):
    """What has to be true of what is to be removed; empty: anything may be."""

    etag: str = ""
    size: str = ""
    modified: str = ""

    def check(self, found: Object) -> None:
        """Raises S3Error PreconditionFailed, and InvalidArgument for what cannot be read."""
        if self.etag and not matches(self.etag, _validators(found), is_strong=True):
            raise S3Error("PreconditionFailed", Condition="If-Match")
        if self.size and (not found.cid or _read(int, self.size) != found.length):
            raise S3Error("PreconditionFailed", Condition="x-amz-if-match-size")
        if self.modified and (not found.cid or _read(_date, self.modified) != found.modified):
            raise S3Error("PreconditionFailed", Condition="x-amz-if-match-last-modified-time")


ANYTHING = DeleteConditions()


def _date(text: str) -> datetime:
    """As HTTP writes it, or ISO 8601; to the second."""
    found = parse_date(text) or datetime.fromisoformat(text)
    return (found if found.tzinfo else found.replace(tzinfo=UTC)).replace(microsecond=0)


def _read(how: Callable[[str], T], text: str) -> T:
    try:
        return how(text)
    except (ValueError, OverflowError):
        raise S3Error("InvalidArgument", f"A condition cannot be read: {text[:80]}") from None
