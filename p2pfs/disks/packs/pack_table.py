"""The table of contents with which a full pack ends (docs/internals/STORE.md#packs). This module does no I/O.

It is a record that is marked as removed from the start, so whoever reads the records in order passes over it.
"""

import bisect
import re
import struct
from collections.abc import Callable, Container, Iterable, Sequence
from typing import NamedTuple

from p2pfs.disks.index.pack_locations import PackId, Place, record_bytes
from p2pfs.disks.packs import pack_format
from p2pfs.formats.ipld.multihash import DIGEST_SIZES, SHA2_256, Multihash, matches, multihash
from p2pfs.protocol.wire import MAX_BLOCK

Entry = tuple[Multihash, Place]
MARK_BYTES = 4
USUAL_BYTES = 64 * 1024
"""The table of a pack of large blocks fits into this, and so takes one read."""
_PLACE = struct.Struct(">II")
_HASHES = b"|".join(re.escape(bytes((code, size))) + b".{%d}" % size for code, size in DIGEST_SIZES.items())
_ROW = re.compile(b".{%d}(?:%b)" % (_PLACE.size, _HASHES), re.DOTALL)
_FOOTER = struct.Struct(">II")
"""The number of entries, and the offset of the table's record."""


class Contents(NamedTuple):
    """A pack's table."""

    rows: list[bytes]
    """The entries as stored, in the order of their offsets. Decoding all would cost far more than a few marks do."""
    marks: bytes
    """For each entry a copy of its record's mark. It is made later, so a record may be removed without it."""
    marks_at: int
    place: Place
    """That of the table's own record."""

    @property
    def end(self) -> int:
        """The length of the pack."""
        return self.marks_at + self.place.size

    def entries(self) -> list[Entry]:
        """Return all entries."""
        return [*map(self._entry, self.rows)]

    def removed(self) -> list[Entry]:
        """Return the entries that have a mark."""
        marks = (self.marks[at : at + MARK_BYTES] for at in range(0, len(self.marks), MARK_BYTES))
        marked = ((self._entry(row), mark) for row, mark in zip(self.rows, marks, strict=True) if any(mark))
        return [entry for entry, mark in marked if mark == pack_format.removal_mark(*entry)]

    def has_damaged_mark(self) -> bool:
        """Return whether a mark is neither zeros nor valid. The table's hash does not cover them."""
        return sum(map(any, struct.iter_unpack(">I", self.marks))) > len(self.removed())

    def live(self) -> list[Entry]:
        """Return the other entries."""
        removed = set(self.removed())
        return [it for it in self.entries() if it not in removed]

    def with_marks(self, offsets: Iterable[int]) -> bytes:
        """Return `marks` after the removal of the records at these offsets."""
        marks = bytearray(self.marks)
        for offset in offsets:
            number = bisect.bisect(self.rows, start := offset.to_bytes(4))
            if number < len(self.rows) and self.rows[number].startswith(start):
                mark = pack_format.removal_mark(*self._entry(self.rows[number]))
                marks[number * MARK_BYTES : (number + 1) * MARK_BYTES] = mark
        return bytes(marks)

    def _entry(self, row: bytes) -> Entry:
        return row[_PLACE.size :], Place(self.place.pack, *_PLACE.unpack_from(row))


def encode(pack: PackId, end: int, entries: Sequence[Entry], removed: Container[int]) -> bytes:
    """Return what to append to a pack of the length `end`, or nothing if it has too many records for a table."""
    listing = b"".join(_PLACE.pack(place.offset, place.size) + block for block, place in entries)
    marks = b"".join(pack_format.removal_mark(*it) if it[1].offset in removed else bytes(MARK_BYTES) for it in entries)
    name, size = multihash(SHA2_256, listing), len(marks) + len(listing) + _FOOTER.size
    place = pack_format.place_after(pack, end, name, size)
    header = pack_format.header(name, place, pack_format.removal_mark(name, place))
    footer = _FOOTER.pack(len(entries), place.offset)
    return b"".join((bytes(place.offset - end), header, marks, listing, footer)) if size <= MAX_BLOCK else b""


def parse(pack: PackId, end: int, read_from: Callable[[int], bytes]) -> Contents | None:
    """Return the table of a pack of the length `end`, if it has an intact one. Only errors of `read_from` are raised.

    That returns the bytes from an offset to the end.
    """
    if len(data := read_from(max(0, end - USUAL_BYTES))) < _FOOTER.size:
        return None
    count, offset = _FOOTER.unpack(data[-_FOOTER.size :])
    if not 0 < end - offset <= MAX_BLOCK + pack_format.MAX_PADDING_BYTES:
        return None
    data = data[offset - end :] if end - offset <= len(data) else read_from(offset)
    found = pack_format.parse_header(pack, offset, data)
    if found is None or not pack_format.is_removed(data, *found) or pack_format.end_of(*found) != end:
        return None
    name, place = found
    marks_at = record_bytes(name, 0)
    listing_at = marks_at + count * MARK_BYTES
    listing = data[listing_at : -_FOOTER.size]
    rows = _ROW.findall(listing) if matches(name, listing) else None
    if rows is None or len(rows) != count or sum(map(len, rows)) != len(listing):
        return None
    return Contents(rows, data[marks_at:listing_at], offset + marks_at, place)
