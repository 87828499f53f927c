"""Ledger transactions are atomic, and apply only if their preconditions hold."""

import json

import pytest

from p2pfs import errors
from p2pfs.core.meta.ledger import ABSENT, MAX_ROWS, THERE, Change, Overlay, Row, RowKey

A, B = RowKey("object", "photos", "a"), RowKey("object", "photos", "b")


def test_of_two_who_want_to_be_first_one_is() -> None:
    overlay = Overlay({}, 7)
    mine, theirs = (Change(((A, text),), ((A, ABSENT),)) for text in ('{"by":1}', '{"by":2}'))
    assert [overlay.take(mine), overlay.take(theirs)] == [None, A]
    assert overlay.rows == [Row(A, 7, '{"by":1}')]


def test_a_refused_change_changes_nothing() -> None:
    overlay = Overlay({A: 3}, 7)
    assert overlay.take(Change(((A, None), (B, "{}")), ((A, 3), (B, THERE)))) == B
    assert overlay.rows == []


@pytest.mark.parametrize(("seen", "is_made"), [(3, True), (THERE, True), (ABSENT, False), (2, False), (7, False)])
def test_a_row_has_to_be_as_it_was_seen(seen: int, is_made: bool) -> None:
    assert (Overlay({A: 3}, 7).take(Change(((A, "{}"),), ((A, seen),))) is None) == is_made


def test_a_bucket_has_to_be_empty_to_go() -> None:
    bucket = RowKey("bucket", "", "photos")
    change = Change(((bucket, None),), ((bucket, THERE),), (("object", "photos"),))
    assert Overlay({bucket: 1}, 7).take(change, [("object", "photos")]) == RowKey("object", "photos")
    overlay = Overlay({bucket: 1}, 7)
    overlay.take(Change(((A, "{}"),)))
    assert overlay.take(change) == RowKey("object", "photos"), "somebody put something into it just before"
    assert Overlay({bucket: 1}, 7).take(change) is None


def test_changes_and_rows_travel() -> None:
    change = Change(((A, '{"ü":1}'), (B, None)), ((A, ABSENT),), (("part", "x"),))
    assert Change.from_wire(json.loads(json.dumps(change.to_wire()))) == change
    row = Row(RowKey("version", "photos", "nul\0", -(2**63)), 5, "{}")
    assert Row.from_wire(json.loads(json.dumps(row.to_wire()))) == row


@pytest.mark.parametrize("value", [
    None, [], {}, {"rows": [], "seen": []}, {"rows": [1], "seen": [], "empty": []},
    {"rows": [["a", "b", "c", 0]], "seen": [], "empty": []}, {"rows": [["a", "b", "c", 0, 5]], "seen": [], "empty": []},
    {"rows": [["a", "b", "k" * 1025, 0, "{}"]], "seen": [], "empty": []},
    {"rows": [["a", "b", "\ud800", 0, "{}"]], "seen": [], "empty": []},
    {"rows": [["a", "b", "c", 2**63, "{}"]], "seen": [], "empty": []},
    {"rows": [["a", "b", "c", 0, "text"]], "seen": [], "empty": []},
    {"rows": [], "seen": [["a", "b", "c", 0, -2]], "empty": []},
    {"rows": [["a", "b", "c", 0, "{}"]] * (MAX_ROWS + 1), "seen": [], "empty": []},
])
def test_what_is_no_change_is_refused(value: object) -> None:
    with pytest.raises(errors.ProtocolError):
        Change.from_wire(value)
