"""Lets one file refer to the state of an index in another, although a crash may set either of them back.

An index that knows a stamp has every entry that it had when it gave it out, except in the shards that it names.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterable

from p2pfs.store.sqlite_batch import execute_rows

SCHEMA = """
CREATE TABLE IF NOT EXISTS stamp (id, serial);
CREATE TABLE IF NOT EXISTS removals (shard INTEGER PRIMARY KEY, serial);
"""

Stamp = tuple[str, int]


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
