"""A persistent index of the blocks on one disk, so that background work need not list the disk.

The index is a cache in SQLite. It may lag behind the disk or be wrong, so a caller that relies on a block must check
its file or record. No method raises: after any error the index is dropped, and is incomplete until it is rebuilt.

It can also hold leases (`blocks/block_writer.py`). Whenever some may have been lost, all blocks count as renewed then.
"""

import contextlib
import itertools
import logging
import os
import sqlite3
import time
from collections.abc import Iterable, Iterator
from typing import Any, Literal, NamedTuple

from p2pfs.disks import layout
from p2pfs.disks.age_clock import stamp_ns
from p2pfs.disks.index import audit_baseline, pack_locations
from p2pfs.disks.index.audit_baseline import Stamp
from p2pfs.disks.index.pack_locations import MAX_SMALL_BYTES, Packed, PackTable
from p2pfs.disks.migrate.databases import ADD_HOLLOW_BYTES, ADD_PACK_COLUMNS
from p2pfs.disks.sqlite_files import SqliteCache, execute_rows, select_keys, transaction
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.placement import SHARDS

log = logging.getLogger(__name__)

VERSION = 3
MAX_PENDING = 1000
"""Changes are written in batches of this size, and by `flush`."""
MAX_RECENT = 4096
_RUNNING = -1
_MAX_LEAD_NS = 3600 * 10**9
_SCHEMA = """
    CREATE TABLE blocks (
        key BLOB PRIMARY KEY, size INTEGER NOT NULL, renewed INTEGER NOT NULL, place BLOB
    ) WITHOUT ROWID;
    CREATE TABLE state (
        blocks, bytes, blocks_plus_bytes, is_complete, all_renewed, generation, first_unpacked, file_shards
    );
    INSERT INTO state VALUES (0, 0, 0, 0, 0, -1, 0, '-1');
    CREATE TRIGGER added AFTER INSERT ON blocks BEGIN UPDATE state SET
        blocks = blocks + 1, bytes = bytes + new.size, blocks_plus_bytes = blocks_plus_bytes + 1 + new.size; END;
    CREATE TRIGGER removed AFTER DELETE ON blocks BEGIN UPDATE state SET
        blocks = blocks - 1, bytes = bytes - old.size, blocks_plus_bytes = blocks_plus_bytes - 1 - old.size; END;
    CREATE TRIGGER resized AFTER UPDATE OF size ON blocks WHEN new.size != old.size BEGIN UPDATE state SET
        bytes = bytes + new.size - old.size, blocks_plus_bytes = blocks_plus_bytes + new.size - old.size; END;
"""
_OTHER_TABLES = f"""
    {audit_baseline.STAMPS_SCHEMA} CREATE TABLE IF NOT EXISTS flushed (at); {pack_locations.SCHEMA}
    PRAGMA user_version = {VERSION};
"""
_UPSERT = (
    "INSERT INTO blocks {} ON CONFLICT (key) DO UPDATE"
    " SET size = excluded.size, renewed = max(renewed, excluded.renewed), place = excluded.place"
)
ENTRY = "CASE typeof(key) WHEN 'blob' THEN hex(key) ELSE '?' END || ':' || hex(place)"
"""One flipped bit turns a key into text, which no search finds, although its bytes are the same."""
_SELECT = f"SELECT group_concat({ENTRY}) FROM "  # noqa: S608  our own text
"""The rows come in one step, because each step gives up the interpreter's lock."""
_PRAGMAS = "PRAGMA synchronous = OFF; PRAGMA journal_mode = WAL; PRAGMA cache_size = -1024"


class Entry(NamedTuple):
    """A row that is yet to be written."""

    size: int
    renewed_ns: int
    """The lease of a file."""
    packed: Packed | None = None


_Found = Packed | Literal[False] | None
"""None for a block in a file, and False for one that is not listed."""


class BlockIndex(SqliteCache):
    """The blocks of one disk, with their sizes. Thread-safe."""

    def __init__(self, path: str, generation: int | None, is_empty: bool) -> None:
        """Open or create the index. `is_empty` means that the disk is known to hold no blocks.

        `generation` identifies the disk's last clean shutdown, and is None after a crash. An index that was closed
        with another generation describes another state of the disk, and is dropped.
        """
        super().__init__(path)
        self._pending: dict[Multihash, Entry | None] = {}
        """Unwritten changes; None for a removal."""
        self._max_pending = MAX_PENDING
        self._recent: dict[Multihash, _Found] = {}
        """Repair asks about each block many times, and on a busy node queries wait in line."""
        self.packs = PackTable()
        self.unpacked_shards: set[int] = set()
        """The shards that may have small blocks in files."""
        self._file_shards = 0
        """A bit for each shard that has had files."""
        self.drops = 0
        """How often all entries were lost."""
        self.has_corrected = False
        """Set whenever an entry is corrected, since the usage counters are then wrong too."""
        self._occupied = set(range(SHARDS))
        """All shards but those that a query has found empty. In a small store, most queries would be for those."""
        self._has_scanned = False
        self.changed_shards: set[int] = set()
        self.lost_shards: set[int] = set()
        """Shards in which a file has vanished. `DiskStore.take_changed_shards` empties both sets."""
        self._damaged_shards: set[int] = set()
        self.unlisted_since_ns: int | None = None
        """The Unix time from which it may have missed changes of the disk. Whoever has listed those resets it."""
        self._is_closed = False
        self._all_renewed = 0 if is_empty else stamp_ns()
        self.is_complete = False
        """Whether the index covers the whole disk."""
        if not is_empty and os.path.exists(path):
            with self._guarded():
                self._load(generation)
        self.create_if_dropped()
        if is_empty:
            self.set_complete(True)

    def _load(self, generation: int | None) -> None:
        db = self._connect(_PRAGMAS)
        db.execute("PRAGMA synchronous = NORMAL")
        is_complete, all_renewed, saved = db.execute(
            "SELECT is_complete, all_renewed, generation FROM state"
        ).fetchone()
        expected = _RUNNING if generation is None else generation
        if (version := db.execute("PRAGMA user_version").fetchone()[0]) not in (1, 2, VERSION) or saved != expected:
            self._drop()
            return
        if version == 1:
            db.executescript(f"BEGIN; {ADD_PACK_COLUMNS} {_OTHER_TABLES} COMMIT")
        if version == 2:
            db.executescript(f"BEGIN; {ADD_HOLLOW_BYTES} PRAGMA user_version = {VERSION}; COMMIT")
        self.packs.load(db)
        ((first_unpacked, file_shards),) = self._query("SELECT first_unpacked, file_shards FROM state")
        self.unpacked_shards, self._file_shards = set(range(SHARDS)[first_unpacked:]), int(file_shards, 16)
        self.is_complete = bool(is_complete)
        if generation is not None:
            self._all_renewed = min(self._all_renewed, int(all_renewed))
        with _unless_full():
            db.execute("UPDATE state SET generation = ?", (_RUNNING,))
        self.unlisted_since_ns = sum(int(it) for (it,) in self._query("SELECT at FROM flushed"))

    def create_if_dropped(self) -> None:
        """Start an empty, incomplete index if there is none: in memory if need be, since packs depend on it."""
        for path in (self._path, ":memory:"):
            with self._guarded():
                if self._db is None and not self._is_closed:
                    self._remove()
                    self._connect(_PRAGMAS, path).executescript(
                        f"BEGIN; {_SCHEMA} {_OTHER_TABLES} COMMIT; PRAGMA synchronous = NORMAL"
                    )
                    self._occupied, self._has_scanned = set(), True
                    self._note_progress()
                    if path != self._path:
                        log.warning("%s cannot be written, and is kept in memory until the next start", self._path)

    def _drop(self) -> None:
        self.drops += 1
        self.is_complete = False
        self.packs = PackTable()
        self._pending.clear()
        self._recent.clear()
        self._all_renewed = max(self._all_renewed, stamp_ns())
        self._remove()

    def _query(self, sql: str, *args: object) -> list[Any]:
        return [] if self._db is None else self._db.execute(sql, args).fetchall()

    def _select(self, source: str, *args: object) -> dict[Multihash, Packed | None]:
        return decode_entries(self._query(_SELECT + source, *args))

    # --- changes -------------------------------------------------------------------------------------

    def add(self, block: Multihash, size: int, renewed_ns: int = 0) -> None:
        """Record that the block has a file, and optionally when its lease was renewed. A packed block stays so."""
        with self._lock:
            self._file_shards |= 1 << shard_of(block)
            if size <= MAX_SMALL_BYTES:
                self.unpacked_shards.add(shard_of(block))
            if self._packed(block):
                return
            if self._db is None:
                self._all_renewed = max(self._all_renewed, renewed_ns)
            else:
                self._queue(block, Entry(size, max(renewed_ns, (self._pending.get(block) or (0, 0))[1])))

    def remove(self, block: Multihash, is_lost: bool = False) -> None:
        """Record that the block has no file. It `is_lost` if it has vanished, or was corrupt."""
        with self._lock:
            if is_lost:
                self._damaged_shards.add(shard_of(block))
            if not self._packed(block) and self._db is not None:
                self._queue(block, None)

    def note_loss(self, block: Multihash) -> None:
        """Have repair look at the shard of a block that has vanished."""
        with self._lock:
            self._damaged_shards.add(shard_of(block))
            self.lost_shards.add(shard_of(block))
            self.has_corrected = True

    def _queue(self, block: Multihash, entry: Entry | None, changes_shard: bool = True) -> None:
        self._pending[block] = entry
        self._remember({block: entry.packed if entry else False})
        if changes_shard:
            self.changed_shards.add(shard := shard_of(block))
            self._occupied.add(shard)
        if len(self._pending) >= self._max_pending:
            self.flush()

    def flush(self) -> bool:
        """Write the pending changes, so that they survive the process. Returns False if there is no space for them."""
        with self._guarded():
            if self._db is not None and (self._pending or self.packs.unsaved):
                with _unless_full():
                    self._write_pending(self._db)
                self._max_pending = max(MAX_PENDING, 2 * len(self._pending))
        return not self._pending

    def sync(self) -> None:
        """Like `flush`, so that they survive a power cut too."""
        with self._guarded(), _unless_full():
            self.flush()
            self._query("PRAGMA wal_checkpoint")

    def _write_pending(self, db: sqlite3.Connection) -> None:
        removed = [block for block, entry in self._pending.items() if not entry]
        with transaction(db):
            execute_rows(db, _UPSERT, sorted(
                (key_of(block), it.size, it.renewed_ns, pack_locations.encode(block, it.packed))
                for block, it in self._pending.items() if it
            ))
            execute_rows(db, "DELETE FROM blocks WHERE key IN ({})", zip(sorted(map(key_of, removed))))
            audit_baseline.note_removals(db, map(shard_of, removed))
            self.packs.save(db)
            self._note_progress()
        self._pending.clear()
        self.packs.unsaved.clear()

    def _note_progress(self) -> None:
        self._query(
            "UPDATE state SET generation = ?, first_unpacked = ?, file_shards = ?",
            _RUNNING, min(self.unpacked_shards.copy(), default=SHARDS), f"{self._file_shards:x}",
        )
        if self.unlisted_since_ns is None:
            self._query("REPLACE INTO flushed (rowid, at) VALUES (1, ?)", time.time_ns())

    def set_complete(self, is_complete: bool, drops: int | None = None) -> None:
        """Record whether the index covers the whole disk. It does not if it was dropped since it had these `drops`."""
        with self._guarded():
            self.flush()
            self.is_complete = is_complete and self._db is not None and drops in (None, self.drops)
            if not self.is_complete:
                self._query("UPDATE state SET is_complete = 0")
            elif not self._pending:
                with _unless_full():
                    self._query("UPDATE state SET is_complete = 1")

    def stamp(self) -> Stamp | None:
        """Return a stamp for the present state, or None if the index is incomplete or cannot be written.

        A shard with a loss counts as changed after every stamp, since the caller may not have heard of the loss yet.
        """
        with self._guarded():
            self.flush()
            if self._db is not None and self.is_complete and not self._pending:
                with contextlib.suppress(sqlite3.OperationalError), transaction(self._db):
                    stamp = audit_baseline.new_stamp(self._db)
                    audit_baseline.note_removals(self._db, self._damaged_shards)
                    return stamp
        return None

    def removed_since(self, stamp: Stamp) -> set[int] | None:
        """See `audit_baseline.removed_since`."""
        with self._guarded():
            self.flush()
            if self._db is not None and self.is_complete and not self._pending:
                return audit_baseline.removed_since(self._db, stamp)
        return None

    def close(self, generation: int | None) -> None:
        """Close the index. With the `generation` of a clean shutdown, the next start can rely on its leases."""
        with self._guarded():
            self._is_closed = True
            self.flush()
            if generation is not None and not self._pending:
                self._note_progress()
                self._query("UPDATE state SET generation = ?, all_renewed = ?", generation, self._all_renewed)
            self.is_complete = False
            self._recent.clear()
            self._disconnect()

    # --- queries -------------------------------------------------------------------------------------

    def __contains__(self, block: Multihash) -> bool:
        return self._find(block) is not False

    def _packed(self, block: Multihash) -> Packed | None:
        return (self._find(block) or None) if self.packs.states else None

    def _find(self, block: Multihash) -> _Found:
        if shard_of(block) not in self._occupied:
            return False
        try:
            return self._recent[block]
        except KeyError:
            pass
        with self._guarded():
            found: _Found = False
            if block in self._pending:
                found = entry.packed if (entry := self._pending[block]) else False
            elif rows := self._query("SELECT place FROM blocks WHERE key = ?", key_of(block)):
                found = pack_locations.decode(block, rows[0][0] or b"")
            self._remember({block: found})
            return found
        return False

    def prefetch(self, blocks: Iterable[Multihash]) -> None:
        """Look up together the blocks that will be asked about."""
        with self._guarded():
            answers: dict[Multihash, _Found] = {}
            unknown = []
            for block in itertools.islice(blocks, MAX_RECENT):
                entry = self._pending.get(block)
                answers[block] = entry.packed if entry else self._recent.get(block, False)
                if block not in self._pending and block not in self._recent and shard_of(block) in self._occupied:
                    unknown.append((key_of(block),))
            if self._db is not None and len(answers) > 1:  # `_find` is quicker for one
                answers.update(decode_entries(execute_rows(self._db, _SELECT + "blocks WHERE key IN ({})", unknown)))
                self._remember(answers)

    def _remember(self, answers: dict[Multihash, _Found]) -> None:
        self._recent.update(answers)
        if len(self._recent) > MAX_RECENT:
            self._recent = answers

    def among(self, blocks: Iterable[Multihash]) -> set[Multihash]:
        """Return those of the blocks that it lists."""
        with self._guarded():
            wanted = {it for it in blocks if shard_of(it) in self._occupied}
            keys = {key_of(it): it for it in wanted if it not in self._pending}
            saved = self._select_keys("blocks WHERE key IN ({})", zip(keys))
            return {*map(keys.__getitem__, saved), *filter(self._pending.get, wanted)}
        return set()

    def _select_keys(self, source: str, rows: Iterable[tuple[bytes, ...]]) -> list[bytes]:
        return [] if self._db is None else select_keys(self._db, source, rows)

    def renewed_ns(self, block: Multihash, mtime_ns: int) -> int:
        """Return the latest time at which the block, whose file has this mtime, may have been stored or renewed."""
        with self._guarded():
            saved = [int(it) for (it,) in self._query("SELECT renewed FROM blocks WHERE key = ?", key_of(block))]
            if saved and not 0 <= saved[0] <= max(mtime_ns, stamp_ns()) + _MAX_LEAD_NS:
                raise ValueError("a lease has an impossible time")
            return max(mtime_ns, self._all_renewed, (self._pending.get(block) or (0, 0))[1], *saved)
        return max(mtime_ns, self._all_renewed)

    def blocks(self, shard: int) -> set[Multihash] | None:
        """Return the entries of a shard, or None if the index cannot be read."""
        if shard not in self._occupied and self._db is not None:
            return set()
        with self._guarded():
            if self._db is not None:
                source = "({}) CROSS JOIN blocks ON key >= column1 AND key < column2"
                keys = self._select_keys(source, [(first_key(shard), first_key(shard + 1))])
                kinds = {(it[-2:], len(it)): it for it in keys}.values()  # checking each key would be slow
                if keys and any(shard_of(_block(it)) != shard for it in (min(keys), max(keys), *kinds)):
                    raise ValueError("a key is out of order")
                blocks = {it[-2:] + it[:-2] for it in keys}
                for block, entry in self._pending.items():
                    if shard_of(block) == shard:
                        (blocks.add if entry else blocks.discard)(block)
                if not blocks:
                    self._occupied.discard(shard)
                return blocks
        return None

    def shards(self) -> set[int]:
        """Return the shards that may have entries. Only the first call queries the index."""
        first = 0
        while not self._has_scanned:
            with self._lock:
                self.flush()
                block = self.first_from(first_key(first))
                found = SHARDS if block is None or shard_of(block) < first else shard_of(block)
                self._occupied -= set(range(first, found)).difference(map(shard_of, self._pending))
                self._has_scanned |= found == SHARDS
            first = found + 1
        with self._lock:
            return set(self._occupied)

    def first_from(self, digest: bytes) -> Multihash | None:
        """Return the first flushed entry whose digest is not below `digest`."""
        with self._guarded():
            for block in self._select("(SELECT key, place FROM blocks WHERE key >= ? ORDER BY key LIMIT 1)", digest):
                return _block(key_of(block))
        return None

    def totals(self) -> tuple[int, int] | None:
        """Return the number and total size of the blocks, or None if the index is incomplete or cannot be written."""
        with self._guarded():
            self.flush()
            if self.is_complete and not self._pending:
                ((blocks, size, both),) = self._query("SELECT blocks, bytes, blocks_plus_bytes FROM state")
                if blocks + size != both or min(blocks, size) < 0:
                    raise ValueError("its totals are inconsistent")
                return int(blocks), int(size)
        return None


@contextlib.contextmanager
def _unless_full() -> Iterator[None]:
    """A full `data_dir` is no reason to read the whole disk again."""
    try:
        yield
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode not in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE):
            raise


def key_of(block: Multihash) -> bytes:
    """Put the digest first, so that a shard is a range of keys."""
    return block[2:] + block[:2]


def _block(key: bytes) -> Multihash:
    block = key[-2:] + key[:-2]
    if not isinstance(block, bytes) or len(block) < 4:
        raise ValueError("a key is not a multihash")
    layout.block_name(block)
    return block


def decode_entries(results: list[Any]) -> dict[Multihash, Packed | None]:
    """Decode and verify results that are lists of ENTRY."""
    entries = {}
    for row in (row for (text,) in results if text for row in text.split(",")):
        key, place = map(bytes.fromhex, row.split(":"))
        block = key[-2:] + key[:-2]
        entries[block] = pack_locations.decode(block, place)
    return entries


def first_key(shard: int) -> bytes:
    """Return the lower bound of a shard's keys."""
    return (shard << 4).to_bytes(2, "big") if shard < SHARDS else b"\xff" * 100
