"""An index of the cluster's stripes in SQLite, to look them up by shard or by one of their blocks.

It is derived from the stripe maps in the live set and lasts as long as the process, so no damaged or old file is ever
read. If its file cannot be written, it starts again in memory.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import marshal
import os
import sqlite3
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.redundancy import Redundancy
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.store.dirty_blocks import Scope
from p2pfs.store.sqlite_cache import SqliteCache
from p2pfs.store.sqlite_transaction import transaction

MAX_CHANGED_PER_SHARD = 32
"""Beyond this many changed stripes, their whole shard counts as changed."""
_BLOCKS_PER_QUERY = 64
_PRAGMAS = "PRAGMA journal_mode = MEMORY; PRAGMA synchronous = OFF; PRAGMA cache_size = -4096"
_SCHEMA = """
PRAGMA temp_store = MEMORY;
CREATE TABLE maps (shard, block, is_live, PRIMARY KEY (shard, block)) WITHOUT ROWID;
CREATE TABLE stripes (id PRIMARY KEY, record) WITHOUT ROWID;
CREATE TABLE listed (shard, block, stripe, PRIMARY KEY (shard, block, stripe)) WITHOUT ROWID;
CREATE INDEX listed_by_stripe ON listed (stripe);
CREATE TABLE blocks (shard, block, stripe, PRIMARY KEY (shard, block, stripe)) WITHOUT ROWID;
"""
"""`listed` says which map block lists which stripe, and `blocks` which stripe contains which block."""
_STRIPES = """
SELECT record, EXISTS (SELECT 1 FROM listed JOIN maps USING (shard, block) WHERE stripe = id AND is_live) FROM stripes
"""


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
        self._remove()  # a killed process leaves its file

    @property
    def is_used(self) -> bool:
        """Whether anything was ever added. This does not block."""
        return self._db is not None or self.resets > 0

    @contextlib.contextmanager
    def _opened(self) -> Iterator[sqlite3.Connection]:
        with self._guarded():
            if (db := self._db) is None:
                self._remove()
                db = self._connect(_PRAGMAS, ":memory:" if self.resets else "")
                db.executescript(_SCHEMA)
            with transaction(db):
                yield db

    def _drop(self) -> None:
        self._remove()
        self.resets += 1

    def close(self) -> None:
        """Remove the file. Never raises."""
        self._remove()

    def _query(self, sql: str, *args: object) -> list[Any]:
        with self._guarded():
            return [] if self._db is None else self._db.execute(sql, args).fetchall()

    # --- changes -------------------------------------------------------------------------------------

    def add_map(self, block: Multihash, stripes: Iterable[Stripe], is_live: bool, is_marked: bool = True) -> None:
        """Add a map block with its stripes. A live block stays live. If the audit has marked it, it checks them."""
        key = shard_of(block), block
        with self._opened() as db:
            for stripe in stripes:
                id, record = _encode(stripe)
                if is_marked:
                    was_live = any(it for _, it in db.execute(f"{_STRIPES} WHERE id = ?", (id,)))
                    self._note_change(id, is_live and not was_live)
                db.execute("INSERT OR IGNORE INTO listed VALUES (?, ?, ?)", (*key, id))
                if db.execute("INSERT OR IGNORE INTO stripes VALUES (?, ?)", (id, record)).rowcount:
                    db.executemany("INSERT INTO blocks VALUES (?, ?, ?)", _block_rows(stripe, id))
            db.execute("INSERT OR IGNORE INTO maps VALUES (?, ?, 0)", key)
            db.execute("UPDATE maps SET is_live = max(is_live, ?) WHERE shard = ? AND block = ?", (is_live, *key))

    def sync_maps(self, shard: int, maps: Mapping[Multihash, bool]) -> list[Multihash]:
        """Make a shard's map blocks equal to `maps`, which says of each whether it is live.

        Returns the blocks that the caller still has to add. A stripe also counts as changed if it shares a block with
        one that has: its copy may be surplus now.
        """
        with self._opened() as db:
            known = dict(db.execute("SELECT block, is_live FROM maps WHERE shard = ?", (shard,)).fetchall())
            for block in [block for block, is_live in known.items() if maps.get(block) != bool(is_live)]:
                key = shard, block
                ids = [id for (id,) in db.execute("SELECT stripe FROM listed WHERE shard = ? AND block = ?", key)]
                self._changed_shards.update(shard for id in ids for shard in _sharing_shards(db, id))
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
            with self._lock:
                for _, id in self._in_shard("SELECT block, stripe FROM blocks", shard, blocks):
                    self._note_change(id, False)

    def _note_change(self, id: bytes, is_new: bool) -> None:
        changed = self._changed.setdefault(_shard_in(id), {})
        if id in changed or len(changed) < MAX_CHANGED_PER_SHARD:
            changed[id] = changed.get(id, False) or is_new
        else:
            self._changed_shards.add(_shard_in(id))

    def take_changed_shards(self) -> set[int]:
        """Return the shards that have changed as a whole since the last call."""
        with self._lock:
            shards, self._changed_shards = self._changed_shards, set()
        return shards

    def take_shard(self, shard: int) -> list[IndexedStripe]:
        """Like `stripes`. They no longer count as changed, so that a new one is not counted twice."""
        with self._lock:
            self._changed.pop(shard, None)
            return self.stripes(shard)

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
        return _decoded(self._query(f"{_STRIPES} WHERE id > ? AND id < ?", shard.to_bytes(2), (shard + 1).to_bytes(2)))

    def containing(self, block: Multihash) -> list[IndexedStripe]:
        """Return the stripes that contain a block, the live ones first."""
        where = "WHERE id IN (SELECT stripe FROM blocks WHERE shard = ? AND block = ?) ORDER BY 2 DESC, id"
        return _decoded(self._query(f"{_STRIPES} {where}", shard_of(block), block))

    def find(self, stripes: Iterable[Stripe]) -> list[IndexedStripe]:
        """Return those of the stripes that are still in the index."""
        return [it for stripe in stripes for it in self._with_id(_encode(stripe)[0])]

    def _with_id(self, id: bytes) -> list[IndexedStripe]:
        return _decoded(self._query(f"{_STRIPES} WHERE id = ?", id))

    def occupied_shards(self) -> set[int]:
        """Return the shards that have stripes."""
        shards, first = set(), 0
        while rows := self._query("SELECT id FROM stripes WHERE id > ? ORDER BY id LIMIT 1", first.to_bytes(2)):
            shards.add(shard := _shard_in(rows[0][0]))
            first = shard + 1
        return shards

    def striped_blocks(self, shard: int, among: Collection[Multihash] | None = None) -> set[Multihash]:
        """Return the blocks of a shard, or those of some, that are in a stripe."""
        return {block for (block,) in self._in_shard("SELECT block FROM blocks", shard, among)}

    def _in_shard(self, select: str, shard: int, among: Collection[Multihash] | None) -> list[Any]:
        if among is None:
            return self._query(f"{select} WHERE shard = ?", shard)
        rows, blocks = [], iter(among)
        while batch := list(itertools.islice(blocks, _BLOCKS_PER_QUERY)):
            rows += self._query(f"{select} WHERE shard = ? AND block IN ({','.join('?' * len(batch))})", shard, *batch)
        return rows


def _sharing_shards(db: sqlite3.Connection, id: bytes) -> set[int]:
    """Return the shards of the stripes that have a block of this one."""
    (record,) = db.execute("SELECT record FROM stripes WHERE id = ?", (id,)).fetchone()
    query = "SELECT stripe FROM blocks WHERE shard = ? AND block = ?"
    return {_shard_in(other) for it in _decode(record).blocks for (other,) in db.execute(query, (shard_of(it), it))}


def _remove_map(db: sqlite3.Connection, key: tuple[int, Multihash], ids: list[bytes]) -> set[int]:
    released: set[int] = set()
    db.execute("DELETE FROM maps WHERE shard = ? AND block = ?", key)
    db.execute("DELETE FROM listed WHERE shard = ? AND block = ?", key)
    for id in ids:
        if not db.execute("SELECT 1 FROM listed WHERE stripe = ?", (id,)).fetchone():
            (record,) = db.execute("SELECT record FROM stripes WHERE id = ?", (id,)).fetchone()
            rows = _block_rows(_decode(record), id)
            db.executemany("DELETE FROM blocks WHERE shard = ? AND block = ? AND stripe = ?", rows)
            db.execute("DELETE FROM stripes WHERE id = ?", (id,))
            released.update(shard for shard, _, _ in rows)
    return released


def _block_rows(stripe: Stripe, id: bytes) -> list[tuple[int, Multihash, bytes]]:
    return [(shard_of(block), block, id) for block in stripe.blocks]


def _encode(stripe: Stripe) -> tuple[bytes, bytes]:
    """Return a stripe's id, which starts with its shard, and its record."""
    record = marshal.dumps((*stripe.policy, stripe.blocks, stripe.leaf_sizes), 2)  # version 2 is deterministic
    return stripe.shard.to_bytes(2) + hashlib.sha256(record).digest()[:14], record


def _decode(record: bytes) -> Stripe:
    data, parity, blocks, sizes = marshal.loads(record)  # noqa: S302  this process wrote it
    return Stripe(Redundancy(data, parity), blocks, sizes)


def _decoded(rows: list[Any]) -> list[IndexedStripe]:
    return [IndexedStripe(_decode(record), bool(is_live)) for record, is_live in rows]


def _shard_in(id: bytes) -> int:
    return int.from_bytes(id[:2])
