"""A persistent copy of the live set in SQLite, ordered by digest, so that one shard or block is cheap to look up.

The index is a cache, and garbage collection never deletes on its word. Each shard has a checksum, which every read of
the shard verifies. After any error the index removes itself, and the next walk rebuilds it.
"""

import contextlib
import itertools
import json
import os
import sqlite3
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from p2pfs.disks.index import audit_baseline
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.index.live_table import by_block, pack, unpack
from p2pfs.disks.sqlite_files import SqliteCache, execute_rows, select_keys, transaction
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.json_records import encode
from p2pfs.formats.placement import SHARDS

VERSION = 5
_LAST = b"\xff" * 80
_MODULUS = 2**64
_TOTAL = -1
"""The row of `checksums` that has the sum of the others. Without it, a lost row would look like an empty shard."""
_PRAGMAS = "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA cache_size = -2048"


class LiveIndexLost(OSError):
    """The index was damaged or could not be written, and has been removed."""


class LiveIndex(SqliteCache):
    """The live set on disk. Thread-safe. Methods raise LiveIndexLost unless they say otherwise."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Nothing is opened until `load` or `create`."""
        super().__init__(path, LiveIndexLost)
        self._checksums, self._total = [0] * SHARDS, 0
        self.revision = 0
        """It rises before any change but `add`."""
        self.baseline = audit_baseline.Baseline(self._opened)
        """The audit's results for replicas. Its keys are blocks."""
        self._unverified: set[int] = set()

    @property
    def is_open(self) -> bool:
        """Whether the index can be used."""
        return self._db is not None

    def load[T](self, shape: type[T]) -> T | None:
        """Open the file, and return the state that was last passed to `save`; None if there is none. Never raises."""
        self._disconnect()
        if os.path.exists(self._path):
            with contextlib.suppress(LiveIndexLost), self._guarded():
                for text, checksum in self._connect(_PRAGMAS).execute("SELECT value, checksum FROM state").fetchall():
                    if checksum != str(xxh3_64_intdigest(text)):
                        raise ValueError("its state does not match its checksum")
                    version, *_, state = json.loads(text)
                    if version == VERSION and state is not None:
                        self._load_checksums()
                        self._unverified = self.shards()
                        return audit_baseline.decode_saved(shape, state)
        self.remove()
        return None

    def load_baseline[T](self, shape: type[T]) -> T | None:
        """Read the baseline, and return the context that was saved with it."""
        with self._opened() as db:
            return audit_baseline.decode_saved(shape, context) if (context := self.baseline.load(db)) else None

    def verify(self) -> None:
        """Read the shards that have not been read since `load`."""
        for shard in sorted(self._unverified):
            with self._opened() as db:
                self._keys(db, shard)

    def _load_checksums(self) -> None:
        assert self._db is not None
        saved = {shard: int.from_bytes(value) for shard, value in self._db.execute("SELECT * FROM checksums")}
        self._checksums = [saved.get(shard, 0) for shard in range(SHARDS)]
        self._total = sum(self._checksums) % _MODULUS
        if self._total != saved.get(_TOTAL, 0):
            raise ValueError("the checksum of a shard is missing or damaged")

    def _set_checksums(self, db: sqlite3.Connection, checksums: dict[int, int]) -> None:
        for shard, checksum in checksums.items():
            self._total = (self._total + checksum - self._checksums[shard]) % _MODULUS
            self._checksums[shard] = checksum
        values = checksums | {_TOTAL: self._total}
        execute_rows(db, "REPLACE INTO checksums {}", [(it, values[it].to_bytes(8)) for it in values])

    def create(self) -> None:
        """Start an empty index."""
        self.remove()
        with self._guarded():
            os.makedirs(os.path.dirname(self._path), 0o700, exist_ok=True)
            db = self._connect(_PRAGMAS)
            db.execute("CREATE TABLE live (key BLOB PRIMARY KEY) WITHOUT ROWID")
            db.execute("CREATE TABLE checksums (shard INTEGER PRIMARY KEY, value)")
            db.execute("CREATE TABLE state (value, checksum)")
            db.executescript(audit_baseline.SCHEMA)

    def save(self, state: NamedTuple | None) -> None:
        """Save a record, or with None keep the next start from using the index."""
        with self._opened() as db, transaction(db):
            text = json.dumps([VERSION, encode(state)]).encode()
            db.execute("DELETE FROM state")
            db.execute("INSERT INTO state VALUES (?, ?)", (text, str(xxh3_64_intdigest(text))))

    def close(self) -> None:
        """Close the file and keep it. Never raises."""
        self._disconnect()

    def remove(self) -> None:
        """Close the file and delete it. Never raises."""
        with self._lock:
            self._drop()

    def _drop(self) -> None:
        self.revision += self.is_open
        self._checksums, self._total, self._unverified = [0] * SHARDS, 0, set()
        self.baseline.clear()
        self._remove()

    @contextlib.contextmanager
    def _opened(self) -> Iterator[sqlite3.Connection]:
        with self._lock:
            if self._db is None:
                raise LiveIndexLost(f"{self._path} is closed")
            with self._guarded():
                yield self._db

    # --- changes -------------------------------------------------------------------------------------

    def replace(self, shard: int, records: Iterable[bytes]) -> bool:
        """Set a shard's content to these records of `LiveTable.records`. Return whether that changed it."""
        keys = set(map(_key, records))
        checksum = _checksum(keys)
        if checksum == self._checksums[shard] and self.is_open:
            return False
        with self._opened() as db:
            self.revision += 1
            before = set(self._keys(db, shard))
            with transaction(db):
                execute_rows(db, "DELETE FROM live WHERE key IN ({})", zip(sorted(before - keys)))
                execute_rows(db, "INSERT INTO live {}", zip(sorted(keys - before)))
                self.baseline.invalidate_in(db, [shard])
                self._set_checksums(db, {shard: checksum})
            return True

    def add(self, live_blocks: Iterable[LiveBlock], new: Iterable[Multihash] = (), raised: Iterable[int] = ()) -> None:
        """Add blocks, which may repeat. The baseline then no longer covers the `new` ones and the `raised` shards."""
        shards = {_key(pack(live)): shard_of(live.block) for live in live_blocks}
        with self._opened() as db, transaction(db):
            for (key,) in execute_rows(db, "SELECT key FROM live WHERE key IN ({})", zip(shards)):
                del shards[key]
            execute_rows(db, "INSERT INTO live {}", zip(sorted(shards)))
            checksums = {shard: self._checksums[shard] for shard in shards.values()}
            for key, shard in shards.items():
                checksums[shard] = (checksums[shard] + xxh3_64_intdigest(key)) % _MODULUS
            self._set_checksums(db, checksums)
            self.baseline.invalidate_in(db, raised)
            self.baseline.open(db, ((shard_of(it), it) for it in new))

    # --- queries -------------------------------------------------------------------------------------

    def shard(self, shard: int) -> dict[Multihash, LiveBlock]:
        """Like `LiveTable.shard`."""
        if not self._checksums[shard] and self.is_open:
            return {}
        with self._opened() as db:
            return by_block(_unpack(self._keys(db, shard)))

    def shards(self) -> set[int]:
        """Like `LiveTable.shards`."""
        with self._opened():
            return set(itertools.compress(range(SHARDS), self._checksums))

    def look_up(self, blocks: Collection[Multihash]) -> dict[Multihash, LiveBlock]:
        """Like `LiveTable.look_up`. The result is not verified."""
        wanted = set(blocks)
        with self._opened() as db:
            keys = _between(db, [(it[2:], it[2:] + _LAST) for it in wanted])
            return by_block([live for live in _unpack(keys) if live.block in wanted])

    def _keys(self, db: sqlite3.Connection, shard: int) -> list[bytes]:
        keys = _between(db, [((shard << 4).to_bytes(2), (shard << 4 | 15).to_bytes(2) + _LAST)])
        if _checksum(keys) != self._checksums[shard]:
            raise ValueError(f"shard {shard:03x} does not match its checksum")
        self._unverified.discard(shard)
        return keys


def _between(db: sqlite3.Connection, ranges: list[tuple[bytes, bytes]]) -> list[bytes]:
    return select_keys(db, "({}) CROSS JOIN live ON key BETWEEN column1 AND column2", ranges)


def _key(record: bytes) -> bytes:
    """Move the multihash's prefix to the end of a record of `live_table.py`, so that a shard is a range of keys."""
    return record[2:] + record[:2]


def _checksum(keys: Iterable[bytes]) -> int:
    return sum(map(xxh3_64_intdigest, keys)) % _MODULUS


def _unpack(keys: Iterable[bytes]) -> list[LiveBlock]:
    return unpack([key[-2:] + key[:-2] for key in keys])
