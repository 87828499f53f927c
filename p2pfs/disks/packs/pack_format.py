"""The records of a pack (docs/internals/STORE.md#packs). This module does no I/O.

A record needs no checksum, because it has the hash of its block. After damage, the next record is found by its magic
number. It names its own offset, so that a stored copy of a pack is not taken for records.
"""

from __future__ import annotations

import struct
import zlib
from typing import NamedTuple

from p2pfs.disks.index.places import HEADER_BYTES, MAX_PACKED_BYTES, PackId, Place, record_bytes
from p2pfs.formats.ipld.multihash import DIGEST_SIZES, Multihash, matches

MAGIC = b"\xf7pk1"
MARK_AT = 4
"""Where a record has its `removal_mark`, or else zeros."""
MAX_RECORD_BYTES = HEADER_BYTES + 2 + max(DIGEST_SIZES.values()) + MAX_PACKED_BYTES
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
    """The offsets and bytes of what is neither: damage, or the torn end of a write."""


def header(block: Multihash, place: Place) -> bytes:
    """Return what precedes the block in its record."""
    return _HEADER.pack(MAGIC, bytes(4), place.offset, place.size) + block


def removal_mark(block: Multihash, place: Place) -> bytes:
    """Return the mark of a removed record. It is a checksum, so that damage does not pass for a removal."""
    return (zlib.crc32(place.pack + header(block, place)) | 1).to_bytes(4, "big")


def is_removed(record: bytes, block: Multihash, place: Place) -> bool:
    """Return whether the bytes from this place begin with a removed record of the block."""
    return (mark := record[MARK_AT : MARK_AT + 4]) != b"\0\0\0\0" and mark == removal_mark(block, place)


def has_header(record: bytes, block: Multihash, place: Place) -> bool:
    """Return whether the bytes from this place begin with the block's header, whatever its mark is."""
    return record.startswith(MAGIC) and record.startswith(header(block, place)[MARK_AT + 4 :], MARK_AT + 4)


def parse(pack: PackId, start: int, data: bytes) -> Window:
    """Verify the records that begin in the first WINDOW_BYTES of `data`, which is from the offset `start`.

    Unless the pack ends there, `data` must be longer than that by MAX_RECORD_BYTES. Never raises.
    """
    window, view, limit = Window(start, start, [], [], []), memoryview(data), min(len(data), WINDOW_BYTES)
    at = done = 0
    while 0 <= (at := data.find(MAGIC, at)) < limit:
        if (found := _parse_header(pack, start, data, at)) is None:
            at += 1
            continue
        block, place = found
        end = at + record_bytes(block, place.size)
        if is_removed(data[at : at + HEADER_BYTES], block, place):
            window.removed.append(found)
        elif matches(block, content := view[end - place.size : end]):
            window.records.append(Record(block, place, content))
        else:
            at += 1
            continue
        if done < at:
            window.gaps.append((start + done, data[done:at]))
        at = done = end
        if len(window.records) + len(window.removed) == WINDOW_RECORDS:
            limit = done
    if done < limit:
        window.gaps.append((start + done, data[done:limit]))
    return window._replace(end=start + max(done, limit))


def _parse_header(pack: PackId, start: int, data: bytes, at: int) -> tuple[Multihash, Place] | None:
    if (name := at + HEADER_BYTES) + 2 > len(data):
        return None
    _, _, offset, size = _HEADER.unpack_from(data, at)
    content = name + 2 + data[name + 1]
    is_valid = offset == start + at and size <= MAX_PACKED_BYTES and DIGEST_SIZES.get(data[name]) == data[name + 1]
    return (data[name:content], Place(pack, offset, size)) if is_valid and content + size <= len(data) else None
