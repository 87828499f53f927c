"""Evaluates the preconditions of S3 reads, writes and deletes, such as `If-Match` (RFC 9110, section 13)."""

from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import NamedTuple

from werkzeug.http import parse_date

from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets.object_headers import validator_headers, validators
from p2pfs.gateway.http.conditional import NOT_MODIFIED, failed_precondition, matches
from p2pfs.s3_formats.error_codes import S3Error

_CACHE_HEADERS = ("Cache-Control", "Expires")
"""A 304 response repeats these headers (RFC 9110, 15.4.5)."""
WRITE_CONDITIONS = frozenset(("if-match", "if-none-match"))
_READ_CONDITIONS = frozenset(("if-match", "if-none-match", "if-modified-since", "if-unmodified-since"))


def check_read(headers: Mapping[str, str], obj: Object, prefix: str = "") -> None:
    """Raise S3Error PreconditionFailed or NotModified if a precondition fails. `prefix` selects copy-source headers."""
    if not prefix and _READ_CONDITIONS.isdisjoint(headers):
        return
    failed = failed_precondition(headers, validators(obj), is_read=True, prefix=prefix)
    if failed in NOT_MODIFIED and not prefix:
        repeated = {name: obj.headers[name] for name in _CACHE_HEADERS if name in obj.headers}
        if not obj.is_null:
            repeated["x-amz-version-id"] = obj.version_id
        raise S3Error("NotModified", headers=validator_headers(obj) | repeated)
    if failed is not None:
        raise S3Error("PreconditionFailed", Condition=failed)


def write_check(headers: Mapping[str, str], key: str) -> Callable[[Object | None], None] | None:
    """Return a check that raises S3Error if the existing object fails the write's preconditions, or None without any.
    """
    if WRITE_CONDITIONS.isdisjoint(headers):
        return None

    def check(latest: Object | None) -> None:
        if latest is None and "if-match" in headers:
            raise S3Error("NoSuchKey", Key=key)
        if failed := failed_precondition(headers, None if latest is None else validators(latest), is_read=False):
            raise S3Error("PreconditionFailed", Condition=failed)

    return check


class DeleteConditions(NamedTuple):
    """The preconditions of a delete. Empty fields are not checked."""

    etag: str = ""
    size: str = ""
    modified: str = ""

    def check(self, obj: Object) -> None:
        """Raise S3Error PreconditionFailed if a condition fails, or InvalidArgument if it is malformed."""
        if self.etag and not matches(self.etag, validators(obj), is_strong=True):
            raise S3Error("PreconditionFailed", Condition="If-Match")
        if self.size and (not obj.cid or _parse(int, self.size) != obj.length):
            raise S3Error("PreconditionFailed", Condition="x-amz-if-match-size")
        if self.modified and (not obj.cid or _parse(_parse_date, self.modified) != validators(obj).modified):
            raise S3Error("PreconditionFailed", Condition="x-amz-if-match-last-modified-time")


NO_CONDITIONS = DeleteConditions()


def _parse_date(text: str) -> datetime:
    """Parse an HTTP or ISO 8601 date, truncated to seconds."""
    parsed = parse_date(text) or datetime.fromisoformat(text)
    return (parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC)).replace(microsecond=0)


def _parse[T](parse: Callable[[str], T], text: str) -> T:
    try:
        return parse(text)
    except (ValueError, OverflowError):
        raise S3Error("InvalidArgument", f"Malformed condition: {text[:80]}") from None
