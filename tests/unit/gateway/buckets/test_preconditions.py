"""Tests the preconditions of S3 writes and deletes."""

from typing import Any

import pytest

from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets.preconditions import DeleteConditions, write_check
from p2pfs.s3_formats.error_codes import S3Error

EXISTING = Object("k", 1, 1_800_000_000_123, 1, cid="c", size=5, etag="abc")
DELETE_MARKER = Object("k", 1, 1_800_000_000_123, 1)


def outcome(check: Any, obj: Object | None) -> str:
    try:
        check(obj)
    except S3Error as error:
        return error.code
    return ""


@pytest.mark.parametrize(("headers", "there", "missing"), [
    ({"if-none-match": "*"}, "PreconditionFailed", ""),
    ({"if-none-match": '"abc"'}, "PreconditionFailed", ""),
    ({"if-none-match": '"other"'}, "", ""),
    ({"if-match": "abc"}, "", "NoSuchKey"),
    ({"if-match": '"other"'}, "PreconditionFailed", "NoSuchKey"),
    ({"if-match": "*"}, "", "NoSuchKey"),
])
def test_writes(headers: dict[str, str], there: str, missing: str) -> None:
    check = write_check(headers, "k")
    assert (outcome(check, EXISTING), outcome(check, None)) == (there, missing)
    assert write_check({}, "k") is None


@pytest.mark.parametrize(
    ("wanted", "holds", "of_mark"),
    [
        (DeleteConditions(), True, True),
        (DeleteConditions(etag='"abc"'), True, False),
        (DeleteConditions(etag="*"), True, True),
        (DeleteConditions(etag="b"), False, False),
        (DeleteConditions(size="5"), True, False),
        (DeleteConditions(size="6"), False, False),
        (DeleteConditions(modified="Fri, 15 Jan 2027 08:00:00 GMT"), True, False),
        (DeleteConditions(modified="2027-01-15T08:00:00Z"), True, False),
        (DeleteConditions(modified="2015-01-01"), False, False),
    ],
)
def test_deletes(wanted: DeleteConditions, holds: bool, of_mark: bool) -> None:
    assert [outcome(wanted.check, it) for it in (EXISTING, DELETE_MARKER)] == [
        "" if allowed else "PreconditionFailed" for allowed in (holds, of_mark)]


@pytest.mark.parametrize("wanted", [DeleteConditions(size="many"), DeleteConditions(modified="yesterday")])
def test_malformed_conditions(wanted: DeleteConditions) -> None:
    with pytest.raises(S3Error, match="InvalidArgument"):
        wanted.check(EXISTING)
