"""What an audit has found in order, kept in the index that it audits (docs/internals/COPIES.md#the-baseline).

A shard's saved result covers all of its entries but the *open* ones. The index opens an entry in the transaction that
adds it, so that after any crash the audit has to check only those. A baseline never authorizes a removal.

The results also rest on indexes in other files, which a crash may set back. A *stamp* refers to the state of one: an
index that knows a stamp has every entry that it had when it gave it out, except in the shards that it names.
"""

import json
import os
import sqlite3
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.disks.json_checksum import add_checksum, has_valid_checksum
from p2pfs.disks.sqlite_files import execute_rows, transaction
from p2pfs.formats.json_records import decode, encode

SCHEMA = """
CREATE TABLE baseline (value);
CREATE TABLE open (shard, key, PRIMARY KEY (shard, key)) WITHOUT ROWID;
CREATE TABLE open_sum AS SELECT 0 AS value;
CREATE TRIGGER opened AFTER INSERT ON open BEGIN UPDATE open_sum SET value = value + new.shard + 1; END;
CREATE TRIGGER closed AFTER DELETE ON open BEGIN UPDATE open_sum SET value = value - old.shard - 1; END;
"""
"""The sum shows a lost or misplaced row. A damaged key shows when the index does not have it."""
_ALL = b""
"""The key that invalidates the result of a shard."""

STAMPS_SCHEMA = """
CREATE TABLE IF NOT EXISTS stamp (id, serial);
CREATE TABLE IF NOT EXISTS removals (shard INTEGER PRIMARY KEY, serial);
"""

Stamp = tuple[str, int]


class Checked(NamedTuple):
    """A shard that is in order, apart from some entries."""

    result: list[Any]
    """JSON-compatible."""
    open: Collection[bytes] = ()


def decode_saved[T](shape: type[T], value: object) -> T:
    """Return a record that an index has saved. Raises ValueError, as for any damage to it."""
    try:
        return decode(shape, value)
    except errors.ProtocolError as error:
        raise ValueError(str(error)) from None


class Baseline:
    """Part of an index, with its lock and its errors. Methods that take `db` join the caller's transaction."""

    def __init__(self, opened: Callable[[], AbstractContextManager[sqlite3.Connection]]) -> None:
        self._opened = opened
        self.clear()

    def clear(self) -> None:
        """Forget everything, because the index is gone."""
        self.layout = ""
        """Identifies the members and disks for which the results hold."""
        self.results: dict[int, list[Any]] = {}
        self.interim: dict[int, tuple[str, Any]] = {}
        """Results for the same entries under another layout, as while a member is away. They are not saved."""
        self.open_shards: set[int] = set()

    def load(self, db: sqlite3.Connection) -> object:
        """Read the results, and return the `context` that was saved with them, as parsed JSON."""
        for (line,) in db.execute("SELECT CAST(value AS BLOB) FROM baseline").fetchall():
            is_whole = db.execute("SELECT 1 FROM open_sum WHERE value = (SELECT total(shard + 1) FROM open)").fetchall()
            if not is_whole or not line or not has_valid_checksum(line):
                raise ValueError("its baseline does not match its checksum")
            saved, firsts = json.loads(line), dict(db.execute("SELECT shard, min(key) FROM open GROUP BY shard"))
            self.layout, self.open_shards = saved["layout"], set(firsts)
            self.results = {shard: result for shard, result in saved["results"] if firsts.get(shard) != _ALL}
            return saved["context"]
        return None

    def save(self, layout: str, checked: Mapping[int, Checked], context: NamedTuple | None = None) -> None:
        """Replace the results of some shards. The others keep theirs if the layout is the same."""
        with self._opened() as db, transaction(db):
            kept = {shard: it for shard, it in self.results.items() if layout == self.layout and shard not in checked}
            execute_rows(db, "DELETE FROM open WHERE shard IN ({})", zip(self.open_shards - kept.keys()))
            self.layout, self.interim, self.open_shards = layout, {}, self.open_shards & kept.keys()
            self.results = kept | {shard: it.result for shard, it in checked.items()}
            self.open(db, ((shard, key) for shard, it in checked.items() for key in it.open))
            saved = {"layout": layout, "results": list(self.results.items()), "context": encode(context) or {}}
            db.execute("DELETE FROM baseline")
            db.execute("INSERT INTO baseline VALUES (?)", (add_checksum(json.dumps(saved).encode()),))

    def open(self, db: sqlite3.Connection, entries: Iterable[tuple[int, bytes]]) -> None:
        """Record new entries, as shard and key."""
        rows = [row for row in entries if row[0] in self.results]
        self.open_shards.update(shard for shard, _ in rows)
        execute_rows(db, "INSERT OR IGNORE INTO open {}", rows)

    def invalidate_in(self, db: sqlite3.Connection, shards: Iterable[int]) -> None:
        """Drop the results of these shards."""
        known = [it for it in set(shards) if it in self.results]
        self.open(db, ((it, _ALL) for it in known))
        for shard in known:
            del self.results[shard]
            self.interim.pop(shard, None)

    def invalidate(self, shards: Collection[int]) -> None:
        """Like `invalidate_in`, in a transaction of its own."""
        if any(it in self.results for it in shards):
            with self._opened() as db, transaction(db):
                self.invalidate_in(db, shards)

    def open_keys(self, shard: int) -> list[bytes]:
        """Return the entries that a shard's result does not cover. There are none if it has no result."""
        if shard not in self.results or shard not in self.open_shards:
            return []
        with self._opened() as db:
            return [key for (key,) in db.execute("SELECT key FROM open WHERE shard = ? AND key > ?", (shard, _ALL))]

    def result(self, shard: int, layout: str, decode: Callable[[list[Any]], Any]) -> Any:
        """Return the saved or interim result that holds under this layout, or None. This does not block."""
        if (saved := self.results.get(shard)) is None:
            return None
        if layout == self.layout:
            return decode(saved)
        found_under, result = self.interim.get(shard, ("", None))
        return result if found_under == layout else None


def new_stamp(db: sqlite3.Connection) -> Stamp:
    """Give out a stamp."""
    if not db.execute("UPDATE stamp SET serial = serial + 1").rowcount:
        db.execute("INSERT INTO stamp VALUES (?, 1)", (os.urandom(8).hex(),))
    ((id, serial),) = db.execute("SELECT id, serial FROM stamp").fetchall()
    return str(id), int(serial)


def note_removals(db: sqlite3.Connection, shards: Iterable[int]) -> None:
    """Call this in the transaction that removes entries."""
    execute_rows(db, "REPLACE INTO removals SELECT column1, serial FROM ({}), stamp", zip(set(shards)))


def removed_since(db: sqlite3.Connection, stamp: Stamp) -> set[int] | None:
    """Return the shards that have lost entries, or None if the index does not know the stamp."""
    if not db.execute("SELECT 1 FROM stamp WHERE id = ? AND serial >= ?", stamp).fetchall():
        return None
    return {shard for (shard,) in db.execute("SELECT shard FROM removals WHERE serial >= ?", stamp[1:])}
