"""Defines the ledger's SQLite tables and their checksums, and maps SQLite errors."""

# ruff: noqa: S608  SQL is built only from constants; every value is bound.
import os
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import xxhash

from p2pfs import errors
from p2pfs.catalog.schema import is_damage
from p2pfs.disks.migrate.databases import add_ledger_checksums
from p2pfs.disks.sqlite_files import database_uri
from p2pfs.ledger.storage import ledger_dump
from p2pfs.ledger.storage.ledger_dump import DIGEST_MASK

SCHEMA = 2
APPLICATION_ID = 0x7032706C
"""`p2pl` in ASCII, as shown by `file`."""
KEY_COLUMNS = "kind, bucket, key, version"
CHECKSUMMED = {
    "rows": f"{KEY_COLUMNS}, seq, value", "gone": f"{KEY_COLUMNS}, seq, NULL", "usage": "kind, bucket, rows, bytes",
    "dropped": "cid, at_ms", "meta": "key, value", "log": "seq, term, body, voters, hash",
}
"""The columns that a record's `checksum` covers, by table. Row sizes are covered by their sums in `usage`."""
DIGEST = "digest"
"""A `meta` key: the sum of all row checksums."""

_FOREIGN = """substr(value, instr(value, '"foreign_id":"') + 14)"""
ALIAS = f"""iif(instr(value, '"is_null":true'), 'null', substr({_FOREIGN}, 1, instr({_FOREIGN}, '"') - 1))"""
"""The ID by which clients know a version, as a rule. Not every SQLite has functions for JSON."""
HAS_ALIAS = """instr(kind, 'version') = 1 AND instr(value, '"is_null":true') + instr(value, '"foreign_id":"')"""
"""With `kind = 'version'`, SQLite would compile each statement that binds a kind again for every call."""
IS_PENDING = """instr(value, ',pending"')"""
HAS_SEALED_PARTS = """instr(value, '"seal"') * (instr(value, '"parts"') + instr(value, '"binding"'))"""
RARE_ROWS = {"rows_pending": IS_PENDING, "rows_sealed": HAS_SEALED_PARTS}
"""The rows that a worker looks for after each start, by the name of their index."""
_SEAL = """substr(value, instr(value, '"seal":{'))"""
HAS_MASTER_KEY = f"""instr(value, '"seal":{{') AND instr({_SEAL}, '"master":"')"""
MASTER_KEY_USE = f"""substr({_SEAL}, instr({_SEAL}, '"master":"') + 10, 32) || ' ' || kind || ' ' || bucket"""
_OPTIONAL_INDEXES = {
    "rows_by_master_key": f"({MASTER_KEY_USE}) WHERE {HAS_MASTER_KEY}",
    "rows_by_alias": f"(bucket, key, {ALIAS}) WHERE {HAS_ALIAS}",
    **{name: f"(seq) WHERE {condition}" for name, condition in RARE_ROWS.items()},
}
"""They only save time, and are no part of the format: SQLite keeps them current for older versions too."""

_CHECKSUM = "checksum INTEGER NOT NULL DEFAULT 0"
_TABLES = f"""
CREATE TABLE rows (
    kind TEXT NOT NULL, bucket TEXT NOT NULL, key TEXT NOT NULL, version INTEGER NOT NULL,
    seq INTEGER NOT NULL, size INTEGER NOT NULL, value TEXT NOT NULL, {_CHECKSUM}, PRIMARY KEY ({KEY_COLUMNS})
) WITHOUT ROWID;
CREATE INDEX rows_by_seq ON rows (seq);
CREATE TABLE gone (
    kind TEXT NOT NULL, bucket TEXT NOT NULL, key TEXT NOT NULL, version INTEGER NOT NULL, seq INTEGER NOT NULL,
    {_CHECKSUM}, PRIMARY KEY ({KEY_COLUMNS})
) WITHOUT ROWID;
CREATE INDEX gone_by_seq ON gone (seq);
CREATE TABLE usage (
    kind TEXT NOT NULL, bucket TEXT NOT NULL, rows INTEGER NOT NULL, bytes INTEGER NOT NULL, {_CHECKSUM},
    PRIMARY KEY (kind, bucket)
) WITHOUT ROWID;
CREATE TABLE dropped (cid TEXT PRIMARY KEY, at_ms INTEGER NOT NULL, {_CHECKSUM}) WITHOUT ROWID;
CREATE TABLE meta (key TEXT PRIMARY KEY, value TEXT NOT NULL, {_CHECKSUM}) WITHOUT ROWID;
CREATE TABLE log (
    seq INTEGER PRIMARY KEY, term INTEGER NOT NULL, body BLOB NOT NULL, voters TEXT, hash INTEGER NOT NULL DEFAULT 0,
    {_CHECKSUM}
);
PRAGMA application_id = {APPLICATION_ID}
"""
_TRANSIENT = {
    sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_BUSY,
    sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_PROTOCOL, sqlite3.SQLITE_NOLFS,
}


def checksum(*fields: object) -> int:
    """Return the checksum of a record of any table. A log entry's body is included by its hash."""
    if bytes in map(type, fields):
        fields = tuple(xxhash.xxh3_64_intdigest(it) if type(it) is bytes else it for it in fields)
    return ledger_dump.checksum(*fields)


def with_checksum(*fields: object) -> tuple[object, ...]:
    """Return the fields followed by their checksum, ready to insert."""
    return *fields, checksum(*fields)


def is_intact(record: Sequence[Any]) -> bool:
    """Return whether a record that was selected with `columns` matches its checksum."""
    return bool(checksum(*record[:-1]) == record[-1])


def columns(table: str) -> str:
    """Return the columns to select so that a table's records can be verified."""
    return f"{CHECKSUMMED[table]}, checksum"


def new_id() -> str:
    """Generate the part of a voter id that identifies its copy of the ledger."""
    return os.urandom(8).hex()


def connect(path: Path, may_create: bool = False) -> sqlite3.Connection:
    """Open a connection in autocommit mode. Raises NoSpace."""
    uri = database_uri(path, "mode=rwc" if may_create else "mode=rw")
    with translated_errors(path):
        return sqlite3.connect(uri, timeout=10.0, isolation_level=None, check_same_thread=False, uri=True)


@contextmanager
def translated_errors(path: Path) -> Iterator[None]:
    """Translate SQLite errors: Corrupt for damage, NoSpace for transient ones, InternalError for permanent ones."""
    try:
        yield
    except UnicodeDecodeError as error:  # SQLite's message quotes the damage
        raise errors.Corrupt(f"{path}: {error}") from error
    except sqlite3.DatabaseError as error:
        code = getattr(error, "sqlite_errorcode", 0)
        if is_damage(error) or code in (sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_CORRUPTFS):
            raise errors.Corrupt(f"{path}: {error}") from error
        if code == sqlite3.SQLITE_INTERRUPT:
            raise errors.Interrupted(f"{path}: {error}") from error
        kind = errors.NoSpace if code & 0xFF in _TRANSIENT else errors.InternalError
        raise kind(f"{path}: {error}") from error


def format_version(db: sqlite3.Connection, path: Path) -> int:
    """Return the format version, or 0 for an empty file. Raises Corrupt, or Refused for a newer or foreign file."""
    tables = {name for (name,) in db.execute("SELECT name FROM sqlite_master")}
    application, version = (db.execute(f"PRAGMA {name}").fetchone()[0] for name in ("application_id", "user_version"))
    if not tables:
        return 0
    if application == APPLICATION_ID and 1 <= version <= SCHEMA:
        return int(version)
    if "rows_by_seq" in tables and (application != APPLICATION_ID or version < 1):
        raise errors.Corrupt(f"{path}: its header is damaged")
    raise errors.Refused(f"{path} is not a ledger of this version of p2pfs; upgrade p2pfs")


def upgrade(db: sqlite3.Connection, version: int) -> None:
    """Create the tables in an empty file, or migrate format 1, in the caller's transaction."""
    if version:
        add_ledger_checksums(db, CHECKSUMMED, checksum)
    else:
        for statement in _TABLES.split(";"):
            db.execute(statement)
        db.execute("INSERT INTO meta VALUES (?, ?, ?)", with_checksum("id", new_id()))
    db.execute("INSERT INTO meta VALUES (?, ?, ?)", with_checksum(DIGEST, str(sums(db, "rows")[0])))
    db.execute(f"PRAGMA user_version = {SCHEMA}")


def ensure_indexes(db: sqlite3.Connection) -> None:
    """Create the optional indexes that are missing, or whose definition is damaged, in the caller's transaction."""
    found = dict(db.execute("SELECT name, sql FROM sqlite_master"))
    for name, definition in _OPTIONAL_INDEXES.items():
        if found.get(name) != (statement := f"CREATE INDEX {name} ON rows {definition}"):
            db.execute(f"DROP INDEX IF EXISTS {name}")
            db.execute(statement)


def sums(db: sqlite3.Connection, table: str, by_index: bool = False) -> tuple[int, int]:
    """Sum the checksums and the seqs of `rows` or `gone`. SQLite does all the work, without holding the GIL."""
    source = f"INDEXED BY {table}_by_seq WHERE seq >= 0" if by_index else "NOT INDEXED"
    high, low, seqs = db.execute(
        f"SELECT sum(checksum >> 32), sum(checksum & 0xffffffff), sum(seq % 2147483647) FROM {table} {source}"
    ).fetchone()
    return ((high or 0) << 32) + (low or 0) & DIGEST_MASK, seqs or 0
