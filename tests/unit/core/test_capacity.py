"""Tests the estimate of usable space, and the content size of a directory."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.core.capacity import usable_bytes
from p2pfs.core.ipld import unixfs
from p2pfs.core.meta.tree_size import content_size
from tests.unit.core.dags import BlockDict, file_node, node, raw


@given(st.lists(st.integers(0, 12), max_size=5), st.integers(1, 4))
def test_as_many_blocks_fit_as_can_be_placed(free: list[int], copies: int) -> None:
    left, placed = list(free), 0
    while len(left) >= copies and sorted(left)[-copies] > 0:  # always use the members with the most free space
        for index in sorted(range(len(left)), key=left.__getitem__)[-copies:]:
            left[index] -= 1
        placed += 1
    assert usable_bytes(free, copies) == placed


@pytest.mark.parametrize("repeats", [1, 30])
def test_content_size_counts_repeated_files(repeats: int) -> None:
    leaf = raw(b"12345")
    file = file_node([(leaf.cid, 5)] * 3)
    link = node([], unixfs.encode_symlink(b"target"))
    below = node([(leaf.cid, b"a", 5), (file.cid, b"b", 99), (link.cid, b"c", 9)], unixfs.DIRECTORY_DATA)
    blocks = BlockDict([leaf, file, link, below])
    for _ in range(repeats):
        below = node([(below.cid, b"a", 1), (below.cid, b"b", 1)], unixfs.DIRECTORY_DATA)
        blocks.put(below)
    assert content_size(blocks.load, below.cid) == 20 * 2 ** repeats
