"""Tests the precedence and the wire encoding of a membership row."""

import json
from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.cluster.swim.member import MAX_INCARNATION, MAX_ROWS, Member
from p2pfs.cluster.verbs import Table
from p2pfs.formats.json_records import decode, encode
from tests.strategies import MEMBERS

GOOD = Member("abc", "node", ("10.0.0.1:4001", "[fe80::1%eth0]:4001"), "alive", 7, "east", 2.0, "0.1", True, 5, 6)


def sent(row: Member) -> dict[str, object]:
    return encode(row, is_sparse=True)


def parse_table(value: object) -> Table:
    return Table.from_body(json.dumps(value).encode())


@given(MEMBERS)
def test_row_round_trip(row: Member) -> None:
    assert decode(Member, json.loads(json.dumps(sent(row)))) == row


@given(MEMBERS, st.lists(MEMBERS, max_size=3))
def test_gossip_round_trip(me: Member, rows: list[Member]) -> None:
    assert Table.from_body(Table(me, rows).to_body()) == Table(me, rows)


def test_a_row_is_small() -> None:
    assert len(json.dumps(sent(Member("a" * 32, "node", ("10.0.0.1:4001",))))) < 150


def test_the_order_is_that_of_swim() -> None:
    rows = [GOOD._replace(incarnation=i, state=state) for i in (1, 2) for state in ("alive", "suspect", "dead", "left")]
    assert sorted(rows, key=lambda row: row.precedence) == rows


def test_space_accuser_and_age_have_no_part_in_the_order() -> None:
    other = GOOD._replace(used_bytes=9, free_bytes=9, accuser="b", dead_s=9)
    assert other.precedence == GOOD.precedence


def test_shown_state() -> None:
    assert GOOD.shown_state == "draining"
    assert GOOD._replace(drains=False).shown_state == "alive"
    assert GOOD._replace(state="dead").shown_state == "dead"
    assert GOOD._replace(fault="read-only").shown_state == "no-disk"
    assert GOOD._replace(fault="read-only", state="dead").shown_state == "dead"


BAD: dict[str, list[Any]] = {
    "id": ["", "a b", "x" * 129, 3, None, "ä"],
    "name": ["x" * 65, "a\nb", 3, None],
    "addresses": ["h:1", ["host"], ["h:0"], ["h:65536"], ["h:1"] * 9, [3], [":1"], ["a b:1"], [["h"]], None],
    "state": ["draining", "", 3, None, []],
    "incarnation": [-1, 1.0, True, MAX_INCARNATION + 1, "1", None],
    "zone": ["x" * 65, "\x00", 3],
    "capacity": [-1, float("nan"), float("inf"), 10_000.1, "1", True, None],
    "version": ["\x1b", 3],
    "drains": [0, "yes", None],
    "used_bytes": [-1, 0.5],
    "free_bytes": [-1, 0.5],
    "fault": ["x" * 65, "\x1b", 3, None],
    "fault_s": [-1, None],
    "accuser": ["a b", 3, None],
    "dead_s": [-1, None],
    "disks": [-1, "2", None], "full_disks": ["a", [""], [1], ["a b"], ["a"] * 257, None],
    "absent_disks": [-1, "2", None],
    "cuts": [-1, "2", None],
}


@pytest.mark.parametrize(("field", "value"), [(field, value) for field in BAD for value in BAD[field]])
def test_a_bad_field_is_refused(field: str, value: object) -> None:
    with pytest.raises(errors.ProtocolError, match=field):
        decode(Member, sent(GOOD) | {field: value})


@pytest.mark.parametrize("field", ["id", "name", "addresses", "state", "incarnation"])
def test_a_missing_field_is_refused(field: str) -> None:
    row = sent(GOOD)
    del row[field]
    with pytest.raises(errors.ProtocolError, match=field):
        decode(Member, row)


FIELDS = st.sampled_from([*Member._fields, "from", "rows"])
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=50),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(FIELDS, inner),
    max_leaves=12,
)


@pytest.mark.trouble
@given(JSON, st.dictionaries(st.sampled_from(Member._fields), JSON, max_size=3))
def test_anything_parses_or_is_refused(value: object, fields: dict[str, object]) -> None:
    for parse, candidate in (
        (partial(decode, Member), value), (partial(decode, Member), sent(GOOD) | fields), (parse_table, value),
        (parse_table, {"from": sent(GOOD), "rows": [value]}),
    ):
        try:
            parse(candidate)
        except errors.ProtocolError:
            continue


def test_too_many_rows_are_refused_before_they_are_read() -> None:
    with pytest.raises(errors.ProtocolError, match="at most"):
        parse_table({"from": sent(GOOD), "rows": [None] * (MAX_ROWS + 1)})
