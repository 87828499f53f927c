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
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.redundancy import Redundancy
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.store.sqlite_cache import SqliteCache
from p2pfs.store.sqlite_transaction import transaction

_SHARDS_PER_QUERY = 64
_PRAGMAS = "PRAGMA journal_mode = MEMORY; PRAGMA synchronous = OFF; PRAGMA cache_size = -4096"
_SCHEMA = """
PRAGMA temp_store = MEMORY;
CREATE TABLE maps (shard, block, is_live, PRIMARY KEY (shard, block)) WITHOUT ROWID;
CREATE TABLE stripes (id PRIMARY KEY, record) WITHOUT ROWID;
CREATE TABLE listed (shard, block, stripe, PRIMARY KEY (shard, block, stripe)) WITHOUT ROWID;
CREATE INDEX listed_by_stripe ON listed (stripe);
CREATE TABLE blocks (shard, block, stripe, PRIMARY KEY (shard, block, stripe)) WITHOUT ROWID;
CREATE TABLE replicas (shard, block, replicas, PRIMARY KEY (shard, block)) WITHOUT ROWID;
"""
"""`listed` says which map block lists which stripe, and `blocks` which stripe contains which block."""
_STRIPE_SHARDS = "SELECT DISTINCT substr(stripe, 1, 2) FROM blocks"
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
        if self._db is None:
            return []
        with self._opened() as db:
            return db.execute(sql, args).fetchall()

    # --- changes -------------------------------------------------------------------------------------

    def add_map(self, block: Multihash, stripes: Iterable[Stripe], is_live: bool) -> set[int]:
        """Add a map block with its stripes, and return their shards. A live block stays live."""
        key, shards = (shard_of(block), block), set()
        with self._opened() as db:
            db.execute("INSERT OR IGNORE INTO maps VALUES (?, ?, 0)", key)
            db.execute("UPDATE maps SET is_live = max(is_live, ?) WHERE shard = ? AND block = ?", (is_live, *key))
            for stripe in stripes:
                id, record = _encode(stripe)
                db.execute("INSERT OR IGNORE INTO listed VALUES (?, ?, ?)", (*key, id))
                if db.execute("INSERT OR IGNORE INTO stripes VALUES (?, ?)", (id, record)).rowcount:
                    db.executemany("INSERT INTO blocks VALUES (?, ?, ?)", _block_rows(stripe, id))
                shards.add(stripe.shard)
        return shards

    def sync_maps(self, shard: int, maps: Mapping[Multihash, bool]) -> tuple[list[Multihash], set[int]]:
        """Make a shard's map blocks equal to `maps`, which says of each whether it is live.

        Returns the blocks that the caller still has to add, and the shards of the stripes that have changed or share a
        block with one that has: its copy may be surplus now.
        """
        changed: set[int] = set()
        with self._opened() as db:
            known = dict(db.execute("SELECT block, is_live FROM maps WHERE shard = ?", (shard,)).fetchall())
            for block in [block for block, is_live in known.items() if maps.get(block) != bool(is_live)]:
                key = shard, block
                ids = [id for (id,) in db.execute("SELECT stripe FROM listed WHERE shard = ? AND block = ?", key)]
                changed.update(shard for id in ids for shard in _sharing_shards(db, id))
                if block in maps:
                    db.execute("UPDATE maps SET is_live = ? WHERE shard = ? AND block = ?", (maps[block], *key))
                else:
                    self._released |= _remove_map(db, key, ids)
        return [block for block in maps if block not in known], changed

    def take_released(self) -> set[int]:
        """Return the shards of the blocks of the stripes that `sync_maps` has removed since the last call."""
        with self._lock:
            released, self._released = self._released, set()
        return released

    def set_replicas(self, replicas: Mapping[Multihash, int], replaced_shard: int | None = None) -> None:
        """Record how many replicas some blocks need, after forgetting those of `replaced_shard`."""
        with self._opened() as db:
            db.execute("DELETE FROM replicas WHERE shard = ?", (replaced_shard,))
            db.executemany(
                "INSERT OR REPLACE INTO replicas VALUES (?, ?, ?)",
                [(shard_of(block), block, count) for block, count in replicas.items()],
            )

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

    def shards_with_blocks_in(self, shards: Iterable[int]) -> set[int]:
        """Return the shards of the stripes that have a block in one of these shards."""
        found: set[int] = set()
        shards = iter(shards)
        while batch := list(itertools.islice(shards, _SHARDS_PER_QUERY)):
            marks = ",".join("?" * len(batch))
            rows = self._query(f"{_STRIPE_SHARDS} WHERE shard IN ({marks})", *batch)
            found.update(_shard_in(id) for (id,) in rows)
        return found

    def occupied_shards(self) -> set[int]:
        """Return the shards that have stripes."""
        shards, first = set(), 0
        while rows := self._query("SELECT id FROM stripes WHERE id > ? ORDER BY id LIMIT 1", first.to_bytes(2)):
            shards.add(shard := _shard_in(rows[0][0]))
            first = shard + 1
        return shards

    def replicas(self, shard: int) -> dict[Multihash, int]:
        """Return what `set_replicas` has recorded for a shard."""
        return dict(self._query("SELECT block, replicas FROM replicas WHERE shard = ?", shard))

    def replicas_of(self, block: Multihash) -> int:
        """Return what `set_replicas` has recorded for a block, or 0."""
        query = "SELECT replicas FROM replicas WHERE shard = ? AND block = ?"
        return sum(count for (count,) in self._query(query, shard_of(block), block))

    def striped_blocks(self, shard: int) -> set[Multihash]:
        """Return the blocks of a shard that are in a stripe."""
        return {block for (block,) in self._query("SELECT block FROM blocks WHERE shard = ?", shard)}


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
