"""Hashing several blocks at once gives the same as hashing each."""

import hashlib
import random

import pytest

from p2pfs.formats.ipld.multihash import BLAKE3, SHA2_256, match_each, multihash, multihashes

BLOCKS = [random.Random(length).randbytes(length) for length in (70_001, 64, 0, 131_072, 63, 131_072, 131_073)]


@pytest.mark.parametrize("count", range(len(BLOCKS) + 1))
def test_any_number_of_uneven_blocks(count: int) -> None:
    blocks = BLOCKS[:count]
    assert multihashes(SHA2_256, blocks) == [b"\x12\x20" + hashlib.sha256(it).digest() for it in blocks]
    assert multihashes(BLAKE3, blocks) == [multihash(BLAKE3, it) for it in blocks]


@pytest.mark.parametrize("index", range(len(BLOCKS)))
def test_only_the_wrong_block_is_no_match(index: int) -> None:
    named = [(multihash(SHA2_256, it), it) for it in BLOCKS]
    name, data = named[index]
    cases = [(name, data + b"!", False), (multihash(BLAKE3, data), data, True), (name[:-1], data, False),
             (multihash(BLAKE3, data), data + b"!", False), (name, data, True)]
    for *other, is_match in cases:
        found = match_each([*named[:index], tuple(other), *named[index + 1 :]])
        assert found == [is_match or it != index for it in range(len(BLOCKS))]
