"""The records of a pack (docs/internals/STORE.md#packs). This module does no I/O.

A record needs no checksum, because it has the hash of its block. After damage, the next record is found by its magic
number. It names its own offset, so that a stored copy of a pack is not taken for records.
"""

import struct
import zlib
from collections.abc import Callable
from typing import NamedTuple

from p2pfs.disks.device_reads import PAGE_BYTES, whole_pages
from p2pfs.disks.index.pack_locations import HEADER_BYTES, MAX_SMALL_BYTES, PackId, Place, record_bytes
from p2pfs.formats.ipld.multihash import DIGEST_SIZES, Multihash, matches
from p2pfs.protocol.wire import MAX_BLOCK

MAGIC = b"\xf7pk1"
MARK_AT = 4
"""Where a record has its `removal_mark`, or else zeros."""
MAX_SMALL_RECORD_BYTES = HEADER_BYTES + 2 + max(DIGEST_SIZES.values()) + MAX_SMALL_BYTES
LARGE_BYTES = 256 * 1024
"""From this size a block begins at a page boundary, for direct I/O and so that its removal can leave a hole."""
MAX_PADDING_BYTES = 3 * PAGE_BYTES
"""Zeros before a record: to the end of the page, and then to a header that ends with the next one."""
WINDOW_BYTES = 1024 * 1024
WINDOW_RECORDS = 1024
_HEADER = struct.Struct(">4s4sII")


class Record(NamedTuple):
    """An intact block in a pack."""

    block: Multihash
    place: Place
    data: memoryview


class Window(NamedTuple):
    """A part of a pack that begins and ends between records."""

    start: int
    end: int
    records: list[Record]
    removed: list[tuple[Multihash, Place]]
    gaps: list[tuple[int, bytes]]
    """The offsets and bytes of what is neither: damage, or the torn end of a write. Padding is left out."""

    @property
    def padding_bytes(self) -> int:
        """What the three lists do not account for."""
        places = [(it.block, it.place) for it in self.records] + self.removed
        records = sum(record_bytes(block, place.size) for block, place in places)
        return self.end - self.start - records - sum(len(data) for _, data in self.gaps)


def place_after(pack: PackId, end: int, block: Multihash, size: int) -> Place:
    """Return the first place for a block's record at or after an offset."""
    header_bytes = record_bytes(block, 0)
    return Place(pack, whole_pages(end + header_bytes) - header_bytes if size >= LARGE_BYTES else end, size)


def end_of(block: Multihash, place: Place) -> int:
    """Return the offset after a record."""
    return place.offset + record_bytes(block, place.size)


def hole_of(place: Place) -> range:
    """Return the offsets that can be freed once a record is removed. Its header stays, and says so."""
    start = whole_pages(place.offset)
    return range(start, start + place.size // PAGE_BYTES * PAGE_BYTES) if place.size >= LARGE_BYTES else range(0)


def header(block: Multihash, place: Place, mark: bytes = bytes(4)) -> bytes:
    """Return what precedes the block in its record."""
    return _HEADER.pack(MAGIC, mark, place.offset, place.size) + block


def removal_mark(block: Multihash, place: Place) -> bytes:
    """Return the mark of a removed record. It is a checksum, so that damage does not pass for a removal."""
    return (zlib.crc32(place.pack + header(block, place)) | 1).to_bytes(4, "big")


def is_removed(record: bytes, block: Multihash, place: Place) -> bool:
    """Return whether the bytes from this place begin with a removed record of the block."""
    return (mark := record[MARK_AT : MARK_AT + 4]) != b"\0\0\0\0" and mark == removal_mark(block, place)


def has_header(record: bytes, block: Multihash, place: Place) -> bool:
    """Return whether the bytes from this place begin with the block's header, whatever its mark is."""
    return record.startswith(MAGIC) and record.startswith(header(block, place)[MARK_AT + 4 :], MARK_AT + 4)


def parse(pack: PackId, start: int, end: int, read_to: Callable[[int], bytes]) -> Window:
    """Verify the records that begin in the WINDOW_BYTES from `start`, of a pack that ends at `end`.

    `read_to` returns the bytes from `start` to at least an offset, or to the end. Only its errors are raised.
    """
    data = read_to(start + WINDOW_BYTES + MAX_SMALL_RECORD_BYTES)
    window, limit = Window(start, start, [], [], []), min(len(data), WINDOW_BYTES)
    at = done = 0
    while (at := data.find(MAGIC, at, limit + len(MAGIC) - 1)) >= 0:
        if (found := parse_header(pack, start, data, at)) is None or (stop := end_of(*found)) > end:
            at += 1
            continue
        block, place = found
        if is_removed(data[at : at + HEADER_BYTES], block, place):
            window.removed.append(found)
        else:
            data = read_to(stop) if stop - start > len(data) else data
            if not matches(block, content := memoryview(data)[stop - start - place.size : stop - start]):
                at += 1
                continue
            window.records.append(Record(block, place, content))
        _note_gap(window, start + done, data[done:at])
        at = done = stop - start
        if len(window.records) + len(window.removed) == WINDOW_RECORDS:
            limit = done
    _note_gap(window, start + done, data[done:limit])
    return window._replace(end=start + max(done, limit))


def _note_gap(window: Window, offset: int, data: bytes) -> None:
    if len(data) > MAX_PADDING_BYTES or data.count(0) < len(data):
        window.gaps.append((offset, data))


def parse_header(pack: PackId, start: int, data: bytes, at: int = 0) -> tuple[Multihash, Place] | None:
    """Return the record whose header may be at a position of `data`, which is from the offset `start`."""
    if (name := at + HEADER_BYTES) + 2 > len(data) or DIGEST_SIZES.get(data[name]) != data[name + 1]:
        return None
    _, _, offset, size = _HEADER.unpack_from(data, at)
    block, place = data[name : name + 2 + data[name + 1]], Place(pack, offset, size)
    is_valid = len(block) == 2 + block[1] and size <= MAX_BLOCK and place == place_after(pack, start + at, block, size)
    return (block, place) if is_valid and offset == start + at else None
