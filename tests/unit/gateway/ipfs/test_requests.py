"""Tests the IPFS gateway logic that needs no node: ranges, formats, content types, and block selection for CARs."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.formats.ipld.balanced import Block
from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway.common import file_names, file_response
from p2pfs.gateway.http.conditional import ByteRange
from p2pfs.gateway.ipfs import car_response, headers, html_pages
from p2pfs.gateway.ipfs.car_response import EntityBytes
from p2pfs.gateway.ipfs.headers import ContentPath
from tests.unit.formats.ipld.dags import BlockDict, file_node, node, raw


@given(st.integers(0, 50), st.integers(0, 60), st.integers(0, 60) | st.none())
def test_a_range_is_what_slicing_gives(size: int, first: int, last: int | None) -> None:
    data = range(size)
    wanted = list(data[first : None if last is None else last + 1])
    text = f"bytes={first}-{'' if last is None else last}"
    try:
        found = file_response.requested_ranges(text, size)
    except errors.UsageError:
        assert not wanted
    else:
        assert found is not None
        assert [number for start, stop in found for number in data[start:stop]] == wanted


@given(st.integers(1, 50), st.integers(-60, 60), st.integers(-60, 60) | st.none())
def test_entity_bytes_mean_what_slicing_means(size: int, first: int, last: int | None) -> None:
    stop = None if last in (None, -1) else last + 1
    start, end = EntityBytes(first, last).resolve(size)
    assert list(range(start, end)) == list(range(size))[first:stop]


def test_ranges_exceeding_size_return_whole_file() -> None:
    assert file_response.requested_ranges("bytes=0-9,0-9", 10) is None
    assert file_response.requested_ranges("bytes=-3, 0-0", 10) == [ByteRange(7, 10), ByteRange(0, 1)]


@given(st.data())
def test_entity_bytes_select_overlapping_blocks(data: st.DataObject) -> None:
    sizes = data.draw(st.lists(st.integers(1, 9), min_size=1, max_size=12))
    leaves = [raw(bytes([number]) * size) for number, size in enumerate(sizes)]
    groups: list[tuple[Block, int]] = []
    parents: dict[CID, Block] = {}
    for at in range(0, len(leaves), 3):
        group = file_node([(leaf.cid, len(leaf.data)) for leaf in leaves[at : at + 3]])
        groups.append((group, sum(sizes[at : at + 3])))
        parents |= dict.fromkeys((leaf.cid for leaf in leaves[at : at + 3]), group)
    root = file_node([(group.cid, size) for group, size in groups])
    store = BlockDict([root, *(group for group, _ in groups)])
    first, last = sorted((data.draw(st.integers(0, sum(sizes) - 1)), data.draw(st.integers(0, sum(sizes) - 1))))
    wanted, offset = [root.cid], 0
    for leaf, size in zip(leaves, sizes, strict=True):
        if offset <= last and first < offset + size:
            wanted += [cid for cid in (parents[leaf.cid].cid, leaf.cid) if cid not in wanted]
        offset += size
    found = car_response.filter_blocks(
        car_response.scope_blocks(store.load, root.cid, "entity", EntityBytes(first, last), False), False
    )
    assert [visit.cid for visit in found] == wanted


def test_repeated_subtrees_are_walked_once() -> None:
    store, size = BlockDict(), 10
    block = raw(b"0123456789")
    for _ in range(40):
        block, size = file_node([(block.cid, size)] * 2), 2 * size
        store.put(block)
    for part in (None, EntityBytes(15, -15)):
        blocks = car_response.scope_blocks(store.load, block.cid, "entity", part, False)
        found = car_response.filter_blocks(blocks, False)
        assert len(list(found)) == 41


def test_huge_directory_is_listed_unsorted(monkeypatch: pytest.MonkeyPatch) -> None:
    leaf = raw(b"x")
    folder = node([(leaf.cid, name, 1) for name in (b"B", b"a", b"c")], b"\x08\x01")
    store: Any = BlockDict([folder, leaf])
    store.downloads, store.limit = store, None
    for limit, order in ((3, "aBc"), (2, "Bac")):
        monkeypatch.setattr(html_pages, "MAX_SORTED_ENTRIES", limit)
        page = html_pages.render_listing(store, folder.cid, ContentPath("/ipfs/x", folder.cid), 1).decode()
        assert [page.index(f">{name}</a>") for name in order] == sorted(page.index(f">{name}</a>") for name in "aBc")


@pytest.mark.parametrize(("query", "accept", "format", "parameters"), [
    ({}, "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8", None, {}),
    ({}, "foo, application/vnd.ipld.dag-json,bar", "dag-json", {}),
    ({}, "application/vnd.ipld.raw;q=0.5, application/vnd.ipld.car;dups=y", "car", {"dups": "y"}),
    ({"format": "car"}, "application/vnd.ipld.car; dups=y", "car", {"dups": "y"}),
    ({"format": "raw"}, "application/vnd.ipld.car; dups=y", "raw", {}),
    ({"format": "car", "car-dups": "n"}, "application/vnd.ipld.car; dups=y", "car", {"dups": "n"}),
])
def test_format_negotiation(
    query: dict[str, str], accept: str, format: str | None, parameters: dict[str, str]
) -> None:
    choice = headers.negotiate(query, accept)
    assert (choice.format, choice.parameters) == (format, parameters)


@pytest.mark.parametrize(("name", "data", "wanted"), [
    ("a.HTML", b"", "text/html; charset=utf-8"),
    ("a.tar.gz", b"", "application/gzip"),
    ("a.js", b"", "text/javascript; charset=utf-8"),
    ("", b"\x89PNG\r\n\x1a\n", "image/png"),
    ("", "ż".encode()[:1], "application/octet-stream"),
    ("", b"a\0b", "application/octet-stream"),
    ("", b" <!DOCTYPE html>", "text/html; charset=utf-8"),
    ("", b"{", "text/plain; charset=utf-8"),
    ("", b"[1]", "application/json"),
])
def test_types(name: str, data: bytes, wanted: str) -> None:
    assert (file_names.type_by_name(name) or file_names.type_by_content(data, is_complete=True)) == wanted
