"""Tests that adding a field to a response type does not break code that was written before it."""

from __future__ import annotations

import copy
import pickle
from typing import Any, NamedTuple

import pytest

from p2pfs.client import answers, reports
from p2pfs.core.extra_fields import ExtraFields
from p2pfs.core.json_records import decode, encode


class _Row(NamedTuple):
    name: str
    size: int | None = None


class GrownRow(ExtraFields, _Row):
    """A response with fields that a later version added."""

    zone: str = "none"
    copies: int = 0


def test_tuple_behavior_is_unchanged() -> None:
    row = GrownRow("a", 1, zone="here")
    name, size = row
    assert row == (name, size)
    assert (len(row), row[-1], "%s %s" % row) == (2, 1, "a 1")  # noqa: UP031
    assert (row.zone, row.copies) == ("here", 0)


def test_extra_fields_round_trip_through_json() -> None:
    row = GrownRow("a", 1, copies=2)
    assert encode(row) == {"name": "a", "size": 1, "zone": "none", "copies": 2}
    assert encode(decode(GrownRow, encode(row))) == encode(row)
    assert decode(GrownRow, {"name": "a"}).zone == "none", "an older node does not say it"


@pytest.mark.parametrize("again", [copy.copy, lambda row: pickle.loads(pickle.dumps(row)), GrownRow._replace])
def test_copies_keep_extra_fields(again: object) -> None:
    row = GrownRow("a", 1, zone="here")
    assert encode(again(row)) == encode(row)  # type: ignore[operator]
    assert "zone='here'" in repr(again(row))  # type: ignore[operator]
    assert row._replace(name="b", copies=3)._asdict() == {"name": "b", "size": 1, "zone": "here", "copies": 3}


def test_unknown_field_is_an_error() -> None:
    with pytest.raises(TypeError, match="colour"):
        GrownRow("a", colour="red")


def test_a_field_may_be_called_self_or_cls() -> None:
    class _Odd(NamedTuple):
        self: bool
        cls: int

    class Odd(ExtraFields, _Odd):
        later: int = 0

    assert Odd(False, 1, later=3)._replace(self=True, cls=2)._asdict() == {"self": True, "cls": 2, "later": 3}


SHAPES = [it for it in (vars(answers) | vars(reports)).values() if isinstance(it, type) and ExtraFields in it.__bases__]


@pytest.mark.parametrize("shape", SHAPES)
def test_each_field_of_each_answer_can_be_replaced(shape: Any) -> None:
    answer = shape._make(range(len(shape._fields)))
    for name in answer._asdict():
        assert answer._replace(**{name: "new"})._asdict() == {**answer._asdict(), name: "new"}
        assert answer.__replace__(**{name: "new"})._asdict() == {**answer._asdict(), name: "new"}
