"""Brings the SQLite files of earlier releases to today's tables, in the caller's transaction."""

# ruff: noqa: S608  SQL is built only from constants.
import sqlite3
from collections.abc import Callable, Mapping

ADD_PACK_COLUMNS = """
    ALTER TABLE blocks ADD place BLOB;
    ALTER TABLE state ADD first_unpacked DEFAULT 0;
    ALTER TABLE state ADD file_shards DEFAULT '-1';
"""
"""The script for a block index of format 1."""
ADD_HOLLOW_BYTES = "ALTER TABLE packs ADD hollow_bytes DEFAULT 0;"
"""The same for format 2."""
_PIN_COLUMNS = {"expires": "INTEGER", "coding": "TEXT", "notes": "TEXT"}


def add_pin_columns(db: sqlite3.Connection) -> None:
    """Add the optional fields of a pin that a catalog of schema 1 may lack."""
    present = {row[1] for row in db.execute("PRAGMA table_info(pins)")}
    for column, kind in _PIN_COLUMNS.items():
        if column not in present:
            db.execute(f"ALTER TABLE pins ADD COLUMN {column} {kind}")


def add_ledger_checksums(db: sqlite3.Connection, covered: Mapping[str, str], checksum: Callable[..., int]) -> None:
    """Give each record of a ledger of format 1 the checksum of the columns that are `covered` in its table."""
    db.create_function("checksum_of", -1, checksum, deterministic=True)
    db.execute("ALTER TABLE log ADD COLUMN hash INTEGER NOT NULL DEFAULT 0")
    for table, columns in covered.items():
        db.execute(f"ALTER TABLE {table} ADD COLUMN checksum INTEGER NOT NULL DEFAULT 0")
        db.execute(f"UPDATE {table} SET checksum = checksum_of({columns})")
