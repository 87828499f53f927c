"""Tests that the fast lookup of a root's file type agrees with a full decode."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.formats.ipld import dag, dagpb, unixfs
from p2pfs.pins.versions import kind_of
from tests.unit.formats.ipld.dags import node, raw

LEAF = raw(b"x").cid


@pytest.mark.parametrize(("links", "data"), [
    ([], unixfs.DIRECTORY_DATA), ([(LEAF, b"n" * 200, 1)] * 3, unixfs.DIRECTORY_DATA),
    ([(LEAF, b"", 1)] * 2, unixfs.encode_file([1, 1])), ([], unixfs.encode_symlink(b"target")),
    ([], unixfs.encode_shard(0)),
])
def test_matches_full_decode(links: list[tuple[object, bytes, int]], data: bytes) -> None:
    block = node(links, data)  # type: ignore[arg-type]
    assert kind_of(block.data) == dag.kind(block.cid, block.data)


@given(st.binary(max_size=100) | st.binary(max_size=30).map(lambda data: dagpb.encode([], data)))
def test_any_bytes_have_a_kind_or_none(block: bytes) -> None:
    assert kind_of(block) in ("file", "directory", "symlink", None)
