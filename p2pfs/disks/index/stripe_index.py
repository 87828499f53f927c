"""An index of the cluster's stripes in SQLite, to look them up by shard or by one of their blocks.

It is derived from the stripe maps in the live set. Its file is used after a restart only if the audit has a stamp for
it, and is verified before a removal relies on it. If the file cannot be written, the index starts again in memory.
"""

import contextlib
import hashlib
import itertools
import marshal
import os
import sqlite3
import struct
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from xxhash import xxh3_64_intdigest

from p2pfs.disks.index import audit_baseline
from p2pfs.disks.index.audit_baseline import Stamp
from p2pfs.disks.index.dirty_blocks import Scope
from p2pfs.disks.sqlite_files import SqliteCache, select_keys, transaction
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.placement import SHARDS
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.stripe import Stripe

MAX_CHANGED_PER_SHARD = 32
"""Beyond this many changed stripes, their whole shard counts as changed."""
_PRAGMAS = "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA cache_size = -4096"
_SCHEMA = """
CREATE TABLE checksums (part INTEGER PRIMARY KEY, value);
CREATE TABLE maps (shard, block, is_live, PRIMARY KEY (shard, block)) WITHOUT ROWID;
CREATE TABLE stripes (id PRIMARY KEY, record) WITHOUT ROWID;
CREATE TABLE listed (shard, block, stripe, PRIMARY KEY (shard, block, stripe)) WITHOUT ROWID;
CREATE INDEX listed_by_stripe ON listed (stripe);
CREATE TABLE blocks (shard, block, stripe, PRIMARY KEY (shard, block, stripe)) WITHOUT ROWID;
"""
"""`listed` says which map block lists which stripe, and `blocks` which stripe has which block or cut leaf."""
_CHECKED = {
    "maps": ("shard", "block", "is_live"), "stripes": ("id",), "listed": ("stripe", "shard", "block"),
    "blocks": ("shard", "block", "stripe"),
}
"""The columns that the checksums cover. The first decides in which of `_PARTS` a row is. An id covers its record."""
_PARTS = 256
_ID_BYTES = 16
_SHARD = struct.Struct(">H")
_TOUCHED = b"?"
"""Follows the id of an open stripe that the baseline has counted, but that has to be looked at again."""
_STRIPES = """
SELECT id, record, EXISTS (SELECT 1 FROM listed JOIN maps USING (shard, block) WHERE stripe = id AND is_live)
FROM stripes
"""


class ListedMap(NamedTuple):
    """A block of a stripe map, and whether a live record has it."""

    block: Multihash
    stripes: Iterable[Stripe]
    is_live: bool


class IndexedStripe(NamedTuple):
    """A stripe in the index."""

    stripe: Stripe
    is_live: bool
    """False if only removed pins, or a store that is not pinned yet, refer to it. It is then not repaired."""


class StripeIndexLost(OSError):
    """The index could not be read or written, and is now empty."""


class StripeIndex(SqliteCache):
    """Thread-safe. All methods block and raise StripeIndexLost. The file is created on first use."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        super().__init__(path, StripeIndexLost)
        self._released: set[int] = set()
        self._changed: dict[int, dict[bytes, bool]] = {}
        """By shard, the ids of the stripes that the audit has to check, and whether each has become live."""
        self._changed_shards: set[int] = set()
        self.resets = 0
        """How often the index was lost."""
        self.baseline = audit_baseline.Baseline(self._opened)
        """The results of the audit of stripes."""
        self._unverified: set[int] = set()
        self._has_stamp = False

    @property
    def is_used(self) -> bool:
        """Whether anything was ever added. This does not block."""
        return self._db is not None or self.resets > 0

    @contextlib.contextmanager
    def _opened(self) -> Iterator[sqlite3.Connection]:
        with self._guarded():
            if (db := self._db) is None:
                self._remove()
                db = self._open(":memory:" if self.resets else "")
                db.executescript(
                    f"BEGIN; {_SCHEMA} {_triggers()} {audit_baseline.SCHEMA} {audit_baseline.STAMPS_SCHEMA} COMMIT"
                )
            yield db

    def _open(self, path: str = "") -> sqlite3.Connection:
        db = self._connect(_PRAGMAS, path)
        db.create_function("digest", -1, lambda *row: xxh3_64_intdigest(repr(row).encode()) >> 32, deterministic=True)
        db.create_function("part_of", 1, lambda it: (it if isinstance(it, int) else _shard_in(it)) >> 4)
        return db

    def _drop(self) -> None:
        self._remove()
        self.baseline.clear()
        self._unverified = set()
        self.resets += 1

    def close(self) -> None:
        """Close the file, and remove it unless a start may use it. Never raises."""
        self._disconnect() if self._has_stamp else self._remove()

    # --- restarts ------------------------------------------------------------------------------------

    def stamp(self) -> Stamp | None:
        """Return what `restore` needs, or None if there has never been a stripe."""
        if not self.is_used:
            return None
        with self._opened() as db, transaction(db):
            self._has_stamp = True
            return audit_baseline.new_stamp(db)

    def restore(self, stamp: Stamp | None) -> set[int] | None:
        """Open the file if it knows the stamp, and return the shards that have lost live maps since. Never raises."""
        if stamp and os.path.exists(self._path):
            with contextlib.suppress(StripeIndexLost), self._guarded():
                if (demoted := audit_baseline.removed_since(db := self._open(), stamp)) is not None:
                    self.baseline.load(db)
                    self._unverified, self._has_stamp = set(range(_PARTS)), True
                    return demoted
        self._remove()
        self.resets = 0
        return None

    def verify(self) -> None:
        """Compare a restored file with its checksums. Only the first call takes time."""
        for part in sorted(self._unverified):
            with self._opened() as db:
                saved = sum(value for (value,) in db.execute("SELECT value FROM checksums WHERE part = ?", (part,)))
                if saved != sum(_checksum(db, table, part) for table in _CHECKED):
                    raise ValueError("it does not match its checksums")
                self._unverified.discard(part)

    def _query(self, sql: str, *args: object) -> list[Any]:
        with self._guarded():
            return [] if self._db is None else self._db.execute(sql, args).fetchall()

    # --- changes -------------------------------------------------------------------------------------

    def add_maps(self, maps: Iterable[ListedMap], is_marked: bool = True) -> None:
        """Add map blocks with their stripes. A live block stays live. If the audit has marked them, it checks those."""
        with self._opened() as db, transaction(db):
            for it in maps:
                self._add_map(db, it, is_marked)

    def _add_map(self, db: sqlite3.Connection, map: ListedMap, is_marked: bool) -> None:
        key = shard_of(map.block), map.block
        for stripe in map.stripes:
            id, record = _encode(stripe)
            if is_marked:
                was_live = any(it for *_, it in db.execute(f"{_STRIPES} WHERE id = ?", (id,)))
                self._note_change(db, id, map.is_live and not was_live)
            db.execute("INSERT OR IGNORE INTO listed VALUES (?, ?, ?)", (*key, id))
            if db.execute("INSERT OR IGNORE INTO stripes VALUES (?, ?)", (id, record)).rowcount:
                db.executemany("INSERT INTO blocks VALUES (?, ?, ?)", _block_rows(stripe, id))
        db.execute("INSERT OR IGNORE INTO maps VALUES (?, ?, 0)", key)
        db.execute("UPDATE maps SET is_live = max(is_live, ?) WHERE shard = ? AND block = ?", (map.is_live, *key))

    def sync_maps(self, shard: int, maps: Mapping[Multihash, bool]) -> list[Multihash]:
        """Make a shard's map blocks equal to `maps`, which says of each whether it is live.

        Returns the blocks that the caller still has to add. A stripe also counts as changed if it shares a block with
        one that has: its copy may be surplus now.
        """
        if not maps and not self.is_used:
            return []
        with self._opened() as db, transaction(db):
            known = dict(db.execute("SELECT block, is_live FROM maps WHERE shard = ?", (shard,)).fetchall())
            for block in [block for block, is_live in known.items() if maps.get(block) != bool(is_live)]:
                key = shard, block
                ids = [id for (id,) in db.execute("SELECT stripe FROM listed WHERE shard = ? AND block = ?", key)]
                self._changed_shards |= (sharing := {shard for id in ids for shard in _sharing_shards(db, id)})
                self.baseline.invalidate_in(db, sharing)
                audit_baseline.note_removals(db, [shard])
                if block in maps:
                    db.execute("UPDATE maps SET is_live = ? WHERE shard = ? AND block = ?", (maps[block], *key))
                else:
                    self._released |= _remove_map(db, key, ids)
        return [block for block in maps if block not in known]

    def take_released(self) -> set[int]:
        """Return the shards of the blocks of the stripes that `sync_maps` has removed since the last call."""
        with self._lock:
            released, self._released = self._released, set()
        return released

    # --- what the audit has to check -----------------------------------------------------------------

    @property
    def has_changes(self) -> bool:
        """Whether there is something to take. This does not block."""
        return bool(self._changed or self._changed_shards)

    def touch(self, scope: Scope) -> None:
        """Count the stripes that have one of these blocks as changed."""
        for shard, blocks in scope.items():
            if ids := self._column("stripe", shard if blocks is None else blocks):
                with self._opened() as db, transaction(db):
                    for id in ids:
                        self._note_change(db, id, False)

    def touch_again(self) -> None:
        """Count the stripes as changed that were touched since the baseline was saved."""
        with self._lock:
            for shard in self.baseline.open_shards:
                if touched := [it[:_ID_BYTES] for it in self.baseline.open_keys(shard) if it[_ID_BYTES:]]:
                    self._changed[shard] = dict.fromkeys(touched, False) | self._changed.get(shard, {})

    def _note_change(self, db: sqlite3.Connection, id: bytes, is_new: bool) -> None:
        changed = self._changed.setdefault(shard := _shard_in(id), {})
        self.baseline.open(db, [(shard, id if is_new else id + _TOUCHED)])
        if id in changed or len(changed) < MAX_CHANGED_PER_SHARD:
            changed[id] = changed.get(id, False) or is_new
        else:
            self._changed_shards.add(shard)
            self.baseline.invalidate_in(db, [shard] * (not is_new))

    def take_changed_shards(self) -> set[int]:
        """Return the shards that have changed as a whole since the last call."""
        with self._lock:
            shards, self._changed_shards = self._changed_shards, set()
        return shards

    def take_shard(self, shard: int, skips_covered: bool) -> tuple[list[IndexedStripe] | None, list[IndexedStripe]]:
        """Return the stripes of a shard that are not open, or None if they are skipped, and the open ones.

        These no longer count as changed, so that a new one is not counted twice.
        """
        with self._lock:
            changed, open = self._changed.pop(shard, {}), self.open_ids(shard)
            opened = [it for id in sorted(open) for it in self._with_id(id)]
            if len(opened) < len(open):  # a key is damaged
                self.baseline.invalidate([shard])
            if not skips_covered or shard not in self.baseline.results:
                return list(itertools.filterfalse(set(opened).__contains__, self.stripes(shard))), opened
            if touched := changed.keys() - open:
                self._changed[shard] = dict.fromkeys(touched, False)
            return None, opened

    def open_ids(self, shard: int) -> set[bytes]:
        """Return the ids of the stripes that the baseline of a shard has not counted."""
        return {it for it in self.baseline.open_keys(shard) if len(it) == _ID_BYTES}

    def save_baseline(self, layout: str, checked: Mapping[int, audit_baseline.Checked]) -> None:
        """Save the results of those shards that have not changed since they were checked."""
        with self._lock:
            unchanged = checked.keys() - self._changed.keys() - self._changed_shards
            self.baseline.save(layout, {shard: checked[shard] for shard in unchanged})

    @property
    def changed_count(self) -> int:
        """How many single stripes have changed. This does not block."""
        return sum(map(len, list(self._changed.values())))

    def take_changed(self, limit: int) -> dict[IndexedStripe, bool]:
        """Return about `limit` of the single stripes that have changed, and whether each has become live."""
        taken: dict[IndexedStripe, bool] = {}
        with self._lock:
            while self._changed and len(taken) < limit:
                for id, is_new in self._changed.pop(next(iter(self._changed))).items():
                    taken |= dict.fromkeys(self._with_id(id), is_new)
        return taken

    # --- queries -------------------------------------------------------------------------------------

    def has_stripes(self) -> bool:
        """Return whether the index has any stripe."""
        return bool(self._query("SELECT 1 FROM stripes LIMIT 1"))

    def stripes(self, shard: int) -> list[IndexedStripe]:
        """Return the stripes of a shard."""
        return self._select("id > ? AND id < ?", shard.to_bytes(2), (shard + 1).to_bytes(2))

    def containing(self, block: Multihash) -> list[IndexedStripe]:
        """Return the stripes that contain a block, the live ones first."""
        where = "id IN (SELECT stripe FROM blocks WHERE shard = ? AND block = ?) ORDER BY 3 DESC, id"
        return self._select(where, shard_of(block), block)

    def _with_id(self, id: bytes) -> list[IndexedStripe]:
        return self._select("id = ?", id)

    def _select(self, where: str, *args: object) -> list[IndexedStripe]:
        rows = self._query(f"{_STRIPES} WHERE {where}", *args)
        with self._guarded():
            return [IndexedStripe(_decode(id, record), bool(is_live)) for id, record, is_live in rows]

    def map_shards(self) -> set[int]:
        """Return the shards that have map blocks."""
        return self._shards("SELECT shard FROM maps WHERE shard >= ? ORDER BY shard LIMIT 1", int, int)

    def occupied_shards(self) -> set[int]:
        """Return the shards that have stripes."""
        return self._shards("SELECT id FROM stripes WHERE id > ? ORDER BY id LIMIT 1", _SHARD.pack, _shard_in)

    def _shards(self, next_row: str, encode: Callable[[int], object], decode: Callable[[Any], int]) -> set[int]:
        shards, first = set(), 0
        while rows := self._query(next_row, encode(first)):
            with self._guarded():
                if not first <= (shard := decode(rows[0][0])) < SHARDS:
                    raise ValueError("a key is out of order")
            shards.add(shard)
            first = shard + 1
        return shards

    def striped_blocks(self, among: int | Collection[Multihash]) -> set[Multihash]:
        """Return the blocks of a shard, or those of some, that are in a stripe."""
        return set(self._column("block", among))

    def _column(self, name: str, among: int | Collection[Multihash]) -> list[bytes]:
        """Return one column of the rows of `blocks`."""
        source = "({}) CROSS JOIN blocks ON shard = column1"
        with self._guarded():
            if self._db is None:
                return []
            if isinstance(among, int):
                return select_keys(self._db, source, [(among,)], name)
            return select_keys(self._db, f"{source} AND block = column2", ((shard_of(it), it) for it in among), name)


def _sharing_shards(db: sqlite3.Connection, id: bytes) -> set[int]:
    """Return the shards of the stripes that have a block of this one."""
    (record,) = db.execute("SELECT record FROM stripes WHERE id = ?", (id,)).fetchone()
    query = "SELECT stripe FROM blocks WHERE shard = ? AND block = ?"
    blocks = _decode(id, record).contents
    return {_shard_in(other) for it in blocks for (other,) in db.execute(query, (shard_of(it), it))}


def _remove_map(db: sqlite3.Connection, key: tuple[int, Multihash], ids: list[bytes]) -> set[int]:
    released: set[int] = set()
    db.execute("DELETE FROM maps WHERE shard = ? AND block = ?", key)
    db.execute("DELETE FROM listed WHERE shard = ? AND block = ?", key)
    for id in ids:
        if not db.execute("SELECT 1 FROM listed WHERE stripe = ?", (id,)).fetchone():
            (record,) = db.execute("SELECT record FROM stripes WHERE id = ?", (id,)).fetchone()
            rows = _block_rows(_decode(id, record), id)
            db.executemany("DELETE FROM blocks WHERE shard = ? AND block = ? AND stripe = ?", rows)
            db.execute("DELETE FROM stripes WHERE id = ?", (id,))
            released.update(shard for shard, _, _ in rows)
    return released


def _block_rows(stripe: Stripe, id: bytes) -> list[tuple[int, Multihash, bytes]]:
    return [(shard_of(block), block, id) for block in stripe.contents]


def _encode(stripe: Stripe) -> tuple[bytes, bytes]:
    """Return a stripe's id, which starts with its shard, and its record."""
    fields = *stripe.policy, stripe.blocks, stripe.data_sizes, stripe.cut
    record = marshal.dumps(fields if stripe.cut else fields[:-1], 2)  # version 2 is deterministic
    return stripe.shard.to_bytes(2) + hashlib.sha256(record).digest()[:14], record


def stripe_id(stripe: Stripe) -> bytes:
    """Return the key of a stripe in the baseline."""
    return _encode(stripe)[0]


def _decode(id: bytes, record: bytes) -> Stripe:
    if hashlib.sha256(record).digest()[:14] != id[2:]:
        raise ValueError("a stripe does not match its id")
    data, parity, *rest = marshal.loads(record)  # noqa: S302  this node wrote it
    return Stripe(Redundancy(data, parity), *rest)


def _triggers() -> str:
    """Return the SQL that keeps the checksums equal to the sums of the rows' digests."""
    def count(table: str, row: str) -> str:
        values, sign = [f"{row}.{it}" for it in _CHECKED[table]], "-" * (row == "old")
        return (
            f"INSERT INTO checksums VALUES (part_of({values[0]}), {sign}digest({', '.join(values)}))"  # noqa: S608
            " ON CONFLICT (part) DO UPDATE SET value = value + excluded.value;"
        )

    return "".join(
        f"CREATE TRIGGER {table}_{event} AFTER {event} ON {table} BEGIN {''.join(count(table, it) for it in rows)} END;"
        for table in _CHECKED for event, rows in (("INSERT", ["new"]), ("DELETE", ["old"]), ("UPDATE", ["old", "new"]))
    )


def _checksum(db: sqlite3.Connection, table: str, part: int) -> int:
    first, columns = _CHECKED[table][0], ", ".join(_CHECKED[table])
    bounds = [it if first == "shard" else it.to_bytes(2) for it in (part << 4, part + 1 << 4)]
    query = f"SELECT sum(digest({columns})) FROM {table} WHERE {first} >= ? AND {first} < ?"  # noqa: S608
    return db.execute(query, bounds).fetchone()[0] or 0


def _shard_in(id: bytes) -> int:
    return int.from_bytes(id[:2])
