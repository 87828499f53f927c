"""Records are converted from and to JSON by their annotations."""

import json
from typing import Annotated, Any, Literal, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import INLINE, NOT_EMPTY, Count, Key, at_most, between, decode, encode

ROOT = "bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku"


class Size(NamedTuple):
    blocks: Count = 0
    bytes: Annotated[int, Key("size"), between(-1, 9)] = 0


class Report(NamedTuple):
    name: Annotated[str, NOT_EMPTY, at_most(3), str.upper]
    total: Annotated[Size, INLINE]
    parts: tuple[Size, ...] = ()
    root: CID | None = None
    pair: tuple[str, float] | None = None
    state: Literal["on", "off"] = "on"
    counts: dict[str, int] | None = None
    rest: Any = None


LEAST = {"name": "a", "blocks": 1}
FULL = {
    "name": "A", "blocks": 1, "size": -1, "parts": [{"blocks": 2, "size": 3}], "root": ROOT, "pair": ["\udcff", 1],
    "state": "off", "counts": {"a": 1}, "rest": [{}],
}


def test_a_record_survives_the_round_trip():
    report = decode(Report, FULL, strict=True)
    assert report == ("A", Size(1, -1), (Size(2, 3),), CID.parse(ROOT), ("\udcff", 1), "off", {"a": 1}, [{}])
    assert json.dumps(encode(report)) == json.dumps(FULL)


def test_older_and_newer_senders_are_understood():
    assert decode(Report, LEAST | {"later": 1}) == Report("A", Size(1))


@pytest.mark.parametrize(("change", "message"), [
    ({"name": ""}, "Report.name must be given, and not empty"),
    ({"name": "long"}, "Report.name must be no longer than 3"),
    ({"name": "\ud800"}, "Report.name is not valid Unicode"),
    ({"name": None}, "Report.name must be a string"),
    ({"blocks": True}, "Report.blocks must be a whole number"),
    ({"blocks": 1.0}, "Report.blocks must be a whole number"),
    ({"size": 10}, "Report.size must be from -1 to 9"),
    ({"parts": [{"blocks": 1}, {"size": 1}]}, "Report.parts[1] lacks blocks"),
    ({"parts": {}}, "Report.parts must be an array"),
    ({"pair": ["a"]}, "Report.pair must be an array of 2"),
    ({"pair": ["a", False]}, "Report.pair[1] must be a number"),
    ({"root": "b"}, "Report.root is not a CID"),
    ({"state": []}, "Report.state must be one of: on, off"),
    ({"counts": {"a": "1"}}, "Report.counts must be a whole number"),
])
def test_the_error_names_the_field(change, message):
    with pytest.raises(errors.ProtocolError) as raised:
        decode(Report, LEAST | change)
    assert str(raised.value).startswith(message)


@pytest.mark.parametrize(("change", "message"), [
    ({"later": 1}, "body has no field 'later'; there are: name, blocks, size, parts,"),
    ({"parts": [{"blocks": 1, "bytes": 1}]}, "parts[0] has no field 'bytes'"),
    ({"counts": {"a": -1}}, "counts must be from 0 to"),
])
def test_a_request_may_have_nothing_that_would_be_ignored(change, message):
    decode(Report, LEAST | change)
    with pytest.raises(errors.UsageError) as raised:
        decode(Report, LEAST | change, strict=True, error=errors.UsageError)
    assert str(raised.value).startswith(message)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(st.characters()),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(list(FULL)), inner, max_size=3),
    max_leaves=6,
)


@given(st.dictionaries(st.sampled_from(list(FULL)), JSON, max_size=2), st.booleans())
def test_any_value_is_refused_or_survives_the_round_trip(change, strict):
    try:
        report = decode(Report, FULL | change, strict=strict)
    except errors.ProtocolError:
        return
    assert decode(Report, encode(report)) == report
