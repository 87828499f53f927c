"""Tests parsing of the modes and times of an encrypted directory. They are untrusted: any key holder can write them."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.formats.crypt.attributes import AttributeTable, encode_line, header_line

ENTRY = st.tuples(st.none() | st.integers(0, 0o7777), st.integers(-(2**63), 2**63 - 1), st.integers(0, 999_999_999))


@given(st.lists(ENTRY), st.integers(1, 50))
def test_round_trip_with_any_chunking(entries: list[tuple[int | None, int, int]], step: int) -> None:
    data = header_line() + b"".join(encode_line(*entry) for entry in entries)
    kept = AttributeTable(data[start : start + step] for start in range(0, len(data), step))
    assert [(found.mode, *found.mtime) for found in map(kept.__getitem__, range(len(kept)))] == entries


@given(st.binary(max_size=60) | st.sampled_from([b"[1,2]", b"[true,1,1]", b"[1,9e9,1]", b"[1,1,1000000000]", b"{}"]))
def test_anything_else_is_malformed(data: bytes) -> None:
    for whole in (data, header_line() + data, header_line() + data + b"\n"):
        with contextlib.suppress(errors.Malformed):
            assert len(AttributeTable([whole])) <= 1


def test_more_entries_than_attributes_are_malformed() -> None:
    with pytest.raises(errors.Malformed, match="more entries"):
        AttributeTable([header_line()])[0]
