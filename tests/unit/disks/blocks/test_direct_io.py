"""Tests moving the blocks of a message to addresses that allow direct I/O."""

import ctypes
import random

import pytest

from p2pfs.disks.blocks import direct_io
from p2pfs.disks.blocks.direct_io import MIN_BYTES, SECTOR_BYTES


@pytest.mark.parametrize(("sizes", "is_aligned"), [
    ([MIN_BYTES], True),
    ([MIN_BYTES] * 7, True),
    ([1, MIN_BYTES, 0, 70_001, 4 * MIN_BYTES, 5], True),
    ([MIN_BYTES] * 7 + [MIN_BYTES - 8 * SECTOR_BYTES - 8 * 61], True),
    ([MIN_BYTES] * 7 + [1] + [MIN_BYTES - 1000], False),
    ([MIN_BYTES + 1, 100], False),
])
def test_align_keeps_the_content(sizes: list[int], is_aligned: bool) -> None:
    buffer, blocks, end = direct_io.new_buffer(), [], 0
    contents = list(map(random.Random(0).randbytes, sizes))
    for content in contents:
        start = end + 61
        end = start + len(content)
        buffer[start:end] = content
        blocks.append(buffer[start:end])
    moved = direct_io.align(buffer, end, blocks)
    assert moved == contents
    addresses = [ctypes.addressof(ctypes.c_char.from_buffer(it)) for it in moved if it]
    assert {it % SECTOR_BYTES == 0 for it in addresses} == {is_aligned}


def test_the_copy_of_a_piece_is_aligned_and_its_slot_is_reused_whole():
    copies, piece, leaf = direct_io.AlignedCopies(2), random.randbytes(349_526), random.randbytes(2**20)
    first, second = copies.copy(memoryview(piece)), copies.copy(memoryview(leaf))
    address = direct_io.address_of(first)
    assert first == piece and not address % direct_io.SECTOR_BYTES
    copies.recycle([first, copies.copy(memoryview(b"small"))])
    again = copies.copy(memoryview(leaf[::-1]))
    assert direct_io.address_of(again) == address and again == leaf[::-1] and second == leaf
