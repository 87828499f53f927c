"""Ledger transactions are atomic, and apply only if their preconditions hold."""

import json

import pytest

from p2pfs import errors
from p2pfs.ledger.rows import ABSENT, EXISTS, MAX_ROWS, Overlay, Row, RowKey, Turn, Txn

A, B = RowKey("object", "photos", "a"), RowKey("object", "photos", "b")


def test_only_one_concurrent_create_succeeds() -> None:
    overlay = Overlay({}, 7)
    mine, theirs = (Txn(((A, text),), ((A, ABSENT),)) for text in ('{"by":1}', '{"by":2}'))
    assert [overlay.try_apply(mine), overlay.try_apply(theirs)] == [None, A]
    assert overlay.rows == [Row(A, 7, '{"by":1}')]


def test_a_refused_change_changes_nothing() -> None:
    overlay = Overlay({A: 3}, 7)
    assert overlay.try_apply(Txn(((A, None), (B, "{}")), ((A, 3), (B, EXISTS)))) == B
    assert overlay.rows == []


@pytest.mark.parametrize(("seen", "is_made"), [(3, True), (EXISTS, True), (ABSENT, False), (2, False), (7, False)])
def test_row_preconditions(seen: int, is_made: bool) -> None:
    assert (Overlay({A: 3}, 7).try_apply(Txn(((A, "{}"),), ((A, seen),))) is None) == is_made


def test_only_an_empty_bucket_can_be_deleted() -> None:
    bucket = RowKey("bucket", "", "photos")
    change = Txn(((bucket, None),), ((bucket, EXISTS),), (("object", "photos"),))
    assert Overlay({bucket: 1}, 7).try_apply(change, [("object", "photos")]) == RowKey("object", "photos")
    overlay = Overlay({bucket: 1}, 7)
    overlay.try_apply(Txn(((A, "{}"),)))
    assert overlay.try_apply(change) == RowKey("object", "photos"), "somebody put something into it just before"
    assert Overlay({bucket: 1}, 7).try_apply(change) is None


def test_wire_round_trip() -> None:
    change = Txn(((A, '{"ü":1}'), (B, None)), ((A, ABSENT),), (("part", "x"),))
    assert Txn.from_wire(json.loads(json.dumps(change.to_wire()))) == change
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
def test_malformed_transaction_is_rejected(value: object) -> None:
    with pytest.raises(errors.ProtocolError):
        Txn.from_wire(value)


def test_a_row_is_not_first_once_the_batch_has_written_an_earlier_one() -> None:
    marker, overlay = RowKey("version", "photos", "a", -5), Overlay({}, 7)
    change = Txn(((marker._replace(version=-6), "{}"),), first=(marker,))
    assert [overlay.try_apply(change), overlay.try_apply(change)] == [None, marker]


def test_the_optional_fields_of_a_transaction_are_validated() -> None:
    change = Txn((), first=(A,), turn=Turn(3, 40))
    assert Txn.from_wire(json.loads(json.dumps(change.to_wire()))) == change
    for field in ({"first": 1}, {"first": [1]}, {"turn": [1]}, {"turn": [1, -1]}, {"turn": ["a", 1]}):
        with pytest.raises(errors.ProtocolError):
            Txn.from_wire(change.to_wire() | field)
