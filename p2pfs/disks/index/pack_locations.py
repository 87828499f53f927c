"""What the block index knows about packs: where each packed block is, and how much of each pack is in use.

Reads depend on these rows, so each has a checksum. Functions raise ValueError for one that fails it.
"""

import sqlite3
import struct
from typing import NamedTuple

from xxhash import xxh32_digest, xxh32_intdigest

from p2pfs.disks.sqlite_files import execute_rows
from p2pfs.formats.ipld.multihash import Multihash

PackId = bytes
ID_BYTES = 6
MAX_SMALL_BYTES = 64 * 1024
"""A block of up to this size is packed also in `data_dir`, and always read whole."""
HEADER_BYTES = 16
"""What a record takes besides the block and its multihash."""
SCHEMA = "CREATE TABLE packs (id BLOB PRIMARY KEY, size, live_bytes, checksum, hollow_bytes) WITHOUT ROWID;"
_PLACE = struct.Struct(f">{ID_BYTES}sIIq")


class Place(NamedTuple):
    """The record of a block in a pack."""

    pack: PackId
    offset: int
    size: int
    """The length of the block."""


class Packed(NamedTuple):
    """The index entry of a packed block."""

    place: Place
    renewed_ns: int


def record_bytes(block: Multihash, size: int) -> int:
    """Return how much of a pack a block of this size takes."""
    return HEADER_BYTES + len(block) + size


def encode(block: Multihash, entry: Packed | None) -> bytes:
    """Return the column `place`. For a block in a file of its own, that is only the checksum."""
    fields = _PLACE.pack(*entry.place, entry.renewed_ns) if entry else b""
    return fields + xxh32_digest(block + fields)


def decode(block: Multihash, column: bytes) -> Packed | None:
    """The inverse of `encode`. The rows of version 1 have an empty column."""
    fields = column[:-4]
    if column and (column[-4:] != xxh32_digest(block + fields) or len(fields) not in (0, _PLACE.size)):
        raise ValueError("an entry does not match its checksum")
    if not fields:
        return None
    pack, offset, size, renewed_ns = _PLACE.unpack(fields)
    return Packed(Place(pack, offset, size), renewed_ns)


class PackState(NamedTuple):
    """The index entry of a pack."""

    size: int = 0
    """The length of the file whose records are indexed. Negative if the pack is in doubt, and has to be read again."""
    live_bytes: int = 0
    """The length of the records that entries point to."""
    hollow_bytes: int = 0
    """The length of the holes, the padding and the table. Only compaction goes by it, and the scrub corrects it."""

    @property
    def dead_bytes(self) -> int:
        """What a compaction would free."""
        return max(0, self.size - self.live_bytes - self.hollow_bytes)


class PackTable:
    """The states of all packs, in memory. Whoever changes them holds the lock of the index."""

    def __init__(self) -> None:
        self.states: dict[PackId, PackState] = {}
        self.doubted: set[PackId] = set()
        self.dead_bytes = 0
        self.unsaved: set[PackId] = set()

    def __getitem__(self, pack: PackId) -> PackState:
        return self.states.get(pack, _EMPTY)

    def set(self, pack: PackId, state: PackState | None) -> None:
        """Change or remove a state."""
        self.dead_bytes += (state or _EMPTY).dead_bytes - self[pack].dead_bytes
        if state is None:
            self.states.pop(pack, None)
        else:
            self.states[pack] = state
        (self.doubted.add if state and state.size < 0 else self.doubted.discard)(pack)
        self.unsaved.add(pack)

    def count(self, block: Multihash, place: Place, sign: int) -> None:
        """Add a record to the live bytes of its pack, or subtract it."""
        size, live_bytes, hollow_bytes = self[place.pack]
        self.set(place.pack, PackState(size, live_bytes + sign * record_bytes(block, place.size), hollow_bytes))

    def load(self, db: sqlite3.Connection) -> None:
        """Read all states."""
        for pack, size, live_bytes, checksum, hollow_bytes in db.execute("SELECT * FROM packs"):
            if checksum != _checksum(pack, state := PackState(size, live_bytes, int(hollow_bytes))):
                raise ValueError("the entry of a pack does not match its checksum")
            self.set(pack, state)
        self.unsaved.clear()

    def save(self, db: sqlite3.Connection) -> None:
        """Write the `unsaved` states. The caller clears that set after its commit."""
        kept = {pack: self.states[pack] for pack in self.unsaved if pack in self.states}
        rows = ((pack, it.size, it.live_bytes, _checksum(pack, it), it.hollow_bytes) for pack, it in kept.items())
        execute_rows(db, "REPLACE INTO packs {}", rows)
        execute_rows(db, "DELETE FROM packs WHERE id IN ({})", zip(self.unsaved - kept.keys()))


_EMPTY = PackState()


def _checksum(pack: PackId, state: PackState) -> int:
    return xxh32_intdigest(b"%b %d %d" % (pack, state.size, state.live_bytes))
