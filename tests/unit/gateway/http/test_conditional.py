"""Tests ranges and preconditions against RFC 9110."""

from datetime import UTC, datetime

import pytest

from p2pfs.gateway.http.conditional import Unsatisfiable, Validators, failed_precondition, single_range

CURRENT = Validators("abc", datetime(2027, 1, 15, 8, tzinfo=UTC))
BEFORE, THEN = "Fri, 15 Jan 2027 07:59:59 GMT", "Fri, 15 Jan 2027 08:00:00 GMT"
HUGE = "9" * 5000


@pytest.mark.parametrize(("header", "size", "selected"), [
    ("bytes=2-4", 10, (2, 5)), ("BYTES=2-", 10, (2, 10)), ("bytes=-3", 10, (7, 10)), ("bytes=-65536", 10, (0, 10)),
    (f"bytes=2-{HUGE}", 10, (2, 10)), (f"bytes=-{HUGE}", 10, (0, 10)), (f"bytes={'0' * 5000}9-9", 10, (9, 10)),
    ("bytes=, 2-4 ,", 10, (2, 5)), ("bytes=-1", 0, None), ("bytes=0-1,3-4", 10, None), ("bytes=4-2", 10, None),
    ("bytes=", 10, None), ("bytes=-", 10, None), ("bytes=+1-2", 10, None), ("bytes=²-3", 10, None),
    ("lines=1-2", 10, None),
], ids=lambda it: str(it)[:20])
def test_one_range(header: str, size: int, selected: tuple[int, int] | None) -> None:
    assert single_range({"range": header}, CURRENT, size) == selected


@pytest.mark.parametrize(("header", "size"), [
    ("bytes=10-", 10), ("bytes=-0", 10), (f"bytes={HUGE}-", 10), ("bytes=0-", 0), ("bytes=-0", 0),
], ids=lambda it: str(it)[:20])
def test_unsatisfiable_range(header: str, size: int) -> None:
    with pytest.raises(Unsatisfiable):
        single_range({"range": header}, CURRENT, size)


@pytest.mark.parametrize(("text", "holds"), [
    ('"abc"', True), (THEN, True), ('W/"abc"', False), ('"x"', False), ("*", False), (BEFORE, False), ("", False),
    ("Sat, 16 Jan 2027 08:00:00 GMT", False),
])
def test_if_range(text: str, holds: bool) -> None:
    assert single_range({"range": "bytes=1-1", "if-range": text}, CURRENT, 10) == ((1, 2) if holds else None)


@pytest.mark.parametrize(("headers", "failed"), [
    ({"if-match": '"x", "abc"'}, None), ({"if-match": "abc"}, None), ({"if-match": "*"}, None),
    ({"if-match": 'W/"abc"'}, "If-Match"), ({"if-match": '"x,abc,y"'}, "If-Match"), ({"if-match": '"*"'}, "If-Match"),
    ({"if-match": ""}, "If-Match"), ({"if-none-match": 'W/"abc"'}, "If-None-Match"), ({"if-none-match": '"x"'}, None),
    ({"if-unmodified-since": BEFORE}, "If-Unmodified-Since"), ({"if-unmodified-since": THEN}, None),
    ({"if-modified-since": THEN}, "If-Modified-Since"), ({"if-modified-since": BEFORE}, None),
    ({"if-modified-since": f"{THEN},{THEN}"}, None), ({"if-unmodified-since": "yesterday"}, None),
    ({"if-modified-since": THEN.replace("2027", "9" * 30)}, None),
    ({"if-modified-since": "Friday, 15-Jan-27 08:00:00 GMT"}, "If-Modified-Since"),
    ({"if-match": "*", "if-unmodified-since": BEFORE}, None), ({"if-none-match": "x", "if-modified-since": THEN}, None),
    ({"if-match": '"x"', "if-none-match": "*"}, "If-Match"),
])
def test_preconditions_of_a_read(headers: dict[str, str], failed: str | None) -> None:
    assert failed_precondition(headers, CURRENT, is_read=True) == failed


def test_preconditions_of_a_write_and_of_weak_or_missing_resources() -> None:
    assert failed_precondition({"if-modified-since": THEN}, CURRENT, is_read=False) is None
    assert failed_precondition({"if-none-match": "*"}, None, is_read=False) is None
    assert failed_precondition({"if-match": "*"}, None, is_read=False) == "If-Match"
    assert failed_precondition({"if-match": '"abc"'}, Validators("abc", is_weak=True), is_read=True) == "If-Match"
