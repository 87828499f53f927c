"""Opens, locks and checks the catalog's SQLite file, defines its schema, and classifies SQLite errors."""

# ruff: noqa: S608  SQL is built only from constants; every value is bound.
import os
import re
import sqlite3
from collections.abc import Iterator
from pathlib import Path

from p2pfs import errors
from p2pfs.catalog.pin_columns import COLUMNS, FIELDS, PLACEHOLDERS, intact_pin, row_of
from p2pfs.catalog.pins import partition_of
from p2pfs.catalog.reserved_space import reserve_of, reserve_space
from p2pfs.disks import layout
from p2pfs.disks.datadir import sync_folder
from p2pfs.disks.migrate.databases import add_pin_columns

SCHEMA = 2
APPLICATION_ID = 0x70327066
"""`p2pf` in ASCII. `file` shows it, and it distinguishes the catalog from other programs' databases."""
IS_LATE = "position / 65536000 - created > 2"
"""SQL that is true if a version's position, read as a stamp, is seconds later than its date. Few versions are so."""
IS_TAGGED = "history NOT GLOB '* - by:*'"
"""SQL that is true if a version has tags."""
_PINS = """
CREATE TABLE pins (
    cid BLOB NOT NULL, name TEXT NOT NULL, size INTEGER NOT NULL, sha256 TEXT, replicas INTEGER NOT NULL,
    blocks INTEGER NOT NULL, created INTEGER NOT NULL, stamp INTEGER NOT NULL, origin TEXT NOT NULL,
    removed INTEGER NOT NULL, expires INTEGER, coding TEXT, notes TEXT, history TEXT,
    serial INTEGER NOT NULL, position INTEGER NOT NULL, bucket INTEGER NOT NULL, digest BLOB NOT NULL,
    PRIMARY KEY (cid, name, serial)
) WITHOUT ROWID;
"""
FRESH_KEY = "fresh"
"""A `meta` key that is present from the creation of the tables until their initial load is confirmed."""
NEWEST_STAMP_KEY = "newest_stamp"
"""A `meta` key for the largest stamp that a record has had. That record may since have lost a merge."""
_REST = f"""
CREATE INDEX pins_by_age ON pins (position DESC, cid, name, serial) WHERE NOT removed;
CREATE INDEX pins_by_name ON pins (name, position DESC, cid, serial, created) WHERE NOT removed;
CREATE INDEX pins_by_sha256 ON pins (sha256, position DESC) WHERE NOT removed AND sha256 IS NOT NULL;
CREATE INDEX pins_by_bucket ON pins (bucket, digest);
CREATE INDEX pins_by_expiry ON pins (removed, expires) WHERE expires IS NOT NULL;
CREATE INDEX late_pins ON pins (name, position DESC, cid, serial, created) WHERE NOT removed AND {IS_LATE};
CREATE INDEX tagged_pins ON pins (name, position DESC, cid, serial) WHERE NOT removed AND {IS_TAGGED};
CREATE INDEX tombstones_by_age ON pins (stamp DESC, cid, name, serial) WHERE removed;
CREATE INDEX tombstones_by_name ON pins (name, position DESC, cid, serial, stamp) WHERE removed;
CREATE TABLE IF NOT EXISTS meta (key TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS meta_copy ON meta (key, value);
CREATE TABLE IF NOT EXISTS dropped_maps (cid TEXT PRIMARY KEY, at_ms INTEGER NOT NULL) WITHOUT ROWID;
"""
"""A `meta` row is damaged if it differs from `meta_copy`. A file of schema 1 may have the last three already."""
_INDEXES = {
    "pins_by_expiry": (("removed", "expires"), "{0}.expires IS NOT NULL"),
    "pins_by_age": (("position",), "NOT {0}.removed"),
    "tombstones_by_age": (("stamp",), "{0}.removed"),
    "pins_by_name": (("position", "created"), "NOT {0}.removed"),
    "late_pins": (("position", "created"), "NOT {0}.removed AND {0}.position / 65536000 - {0}.created > 2"),
    "tagged_pins": (("position",), f"NOT {{0}}.removed AND {{0}}.{IS_TAGGED}"),
    "tombstones_by_name": (("position", "stamp"), "{0}.removed"),
    "pins_by_sha256": (("sha256", "position"), "NOT {0}.removed AND {0}.sha256 IS NOT NULL"),
    "pins_by_bucket": (("bucket", "digest"), "TRUE"),
}
"""For each index, the columns that it holds besides the key, and the condition for the records that it covers."""


_BAD_UTF8 = "Could not decode to UTF-8"
"""The message, without an SQLite error code, that Python's sqlite3 gives for invalid UTF-8. It indicates damage."""
_WRONG_SCHEMA = re.compile(
    r"no such (table|column|index)|no query solution|has no column|columns but|already exists|duplicate column"
    r"|unsupported file format"
)
"""Our statements are constant and match the schema, so these errors mean that the file's schema has changed."""
_DISK_ERROR_CODES = (
    sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM,
    sqlite3.SQLITE_NOLFS,
)
SQLITE_ERRORS = (sqlite3.Error, UnicodeDecodeError)
"""The errors that an SQLite call can raise. UnicodeDecodeError occurs when a message quotes a damaged schema."""


def open_database(path: Path) -> tuple[sqlite3.Connection, bool]:
    """Open, lock and check the database. Return it, and whether it still awaits its initial load (see `mark_loaded`).

    Raises the errors of `catalog_error`, and Refused if another program or a newer version wrote the file.
    """
    reserve_of(path).unlink(missing_ok=True)
    try:
        db = sqlite3.connect(path, timeout=0.0, isolation_level=None, check_same_thread=False)
    except sqlite3.Error as error:
        raise errors.NoSpace(f"cannot open the catalog {path}: {error}") from error
    try:
        db.execute("PRAGMA locking_mode = EXCLUSIVE")
        is_new = _is_empty(db)
        if is_new:
            db.execute("PRAGMA auto_vacuum = INCREMENTAL")
        else:
            _check_identity(db, path)
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = FULL")
        db.execute("PRAGMA temp_store = MEMORY")  # never write outside the data directory
        # In this locking mode, the first write takes the lock and only closing releases it.
        db.execute("BEGIN IMMEDIATE")
        if is_new:
            _make_tables(db)
            db.execute("INSERT INTO meta VALUES (?, 'yes')", (FRESH_KEY,))
        elif _schema_of(db) == 1:
            _migrate(db, path)
        db.execute("COMMIT")
        verdict = db.execute("PRAGMA quick_check(1)").fetchone()[0]
        if verdict != "ok":
            raise errors.Corrupt(f"{path}: {verdict}")
        reserve_space(db, path)
        return db, db.execute("SELECT 1 FROM meta WHERE key = ?", (FRESH_KEY,)).fetchone() is not None
    except SQLITE_ERRORS as error:
        db.close()
        raise catalog_error(path, error) from error
    except BaseException:
        db.close()
        raise


def mark_loaded(db: sqlite3.Connection) -> None:
    """Mark the initial load of a new database as complete."""
    db.execute("DELETE FROM meta WHERE key = ?", (FRESH_KEY,))


def _is_empty(db: sqlite3.Connection) -> bool:
    return not db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]


def _check_identity(db: sqlite3.Connection, path: Path) -> None:
    """Raise Refused unless the file is a catalog with our schema. Call this before any write."""
    if db.execute("PRAGMA application_id").fetchone()[0] != APPLICATION_ID:
        raise errors.Refused(f"{path} is a database of another program; set another data_dir")
    if not 1 <= (version := _schema_of(db)) <= SCHEMA:
        raise errors.Refused(f"{path} has schema {version}, this p2pfs knows {SCHEMA}; upgrade p2pfs")


def _schema_of(db: sqlite3.Connection) -> int:
    return int(db.execute("PRAGMA user_version").fetchone()[0])


def _make_tables(db: sqlite3.Connection) -> None:
    _run(db, _PINS + _REST)
    db.execute(f"PRAGMA user_version = {SCHEMA}")
    db.execute(f"PRAGMA application_id = {APPLICATION_ID}")


def _migrate(db: sqlite3.Connection, path: Path) -> None:
    """Copy the pins of schema 1, whose key was a name and a CID, into today's table. No record changes."""
    add_pin_columns(db)
    db.execute("ALTER TABLE pins RENAME TO former_pins")
    _run(db, _PINS)
    db.executemany(f"INSERT INTO pins ({COLUMNS}) VALUES ({PLACEHOLDERS})", _former_rows(db, path))
    db.execute("DROP TABLE former_pins")
    _run(db, _REST)
    db.execute("INSERT INTO meta SELECT ?, ifnull(max(stamp), 0) FROM pins", (NEWEST_STAMP_KEY,))
    db.execute(f"PRAGMA user_version = {SCHEMA}")


def _former_rows(db: sqlite3.Connection, path: Path) -> Iterator[tuple[object, ...]]:
    """Raises Corrupt rather than leave a record out, whose blocks would then look like garbage."""
    fields = FIELDS.replace("history", "NULL")
    count = 0
    for row in db.execute(f"SELECT {fields}, digest FROM former_pins ORDER BY cid, name"):
        if (pin := intact_pin(row)) is None:
            raise errors.Corrupt(f"{path}: the record {ascii(row[1])[:80]} is corrupt")
        count += 1
        yield row_of(pin, partition_of(pin.key), int.from_bytes(row[-1]))
    if count != db.execute("SELECT count(cid) FROM former_pins INDEXED BY pins_by_bucket").fetchone()[0]:
        raise errors.Corrupt(f"{path}: the table and an index differ in their number of records")


def _run(db: sqlite3.Connection, script: str) -> None:
    """Run a script's statements in the open transaction, which `executescript` would commit."""
    for statement in filter(str.strip, script.split(";")):
        db.execute(statement)


def _hidden_by(index: str) -> str:
    columns, condition = _INDEXES[index]
    same = " AND ".join(f"entry.{column} = row.{column}" for column in ("cid", "name", "serial", *columns))
    return (
        f"({condition.format('row')} AND NOT EXISTS (SELECT 1 FROM main.pins AS entry INDEXED BY {index} "
        f"WHERE {same} AND {condition.format('entry')}))"
    )


IS_HIDDEN = " OR ".join(map(_hidden_by, _INDEXES))
"""SQL that is true if some index has no entry for the record aliased as `row`, so that queries would miss it.

`quick_check` does not detect this, and `integrity_check` blocks the catalog throughout: 15 s for 500,000 records.
"""
IS_HIDDEN_BY_EXPIRY = _hidden_by("pins_by_expiry")
"""Like IS_HIDDEN, for the expiry index only. It verifies `removed` of an expiring record, which the digest omits."""


def quarantine(path: Path) -> Path:
    """Move the database and its WAL to quarantine and return the new path. Raises NoSpace."""
    folder = path.parent / layout.QUARANTINE
    try:
        folder.mkdir(exist_ok=True)
        number = 1
        while (folder / f"{path.name}.{number}").exists():
            number += 1
        target = folder / f"{path.name}.{number}"
        # Move the database before its WAL. A WAL left alone is harmless, but a database left alone would look complete
        # while missing the newest records.
        for suffix in ("", "-wal", "-shm"):
            part = path.with_name(path.name + suffix)
            if part.exists():
                os.replace(part, target.with_name(target.name + suffix))
                sync_folder(str(path.parent))
    except OSError as error:
        raise errors.NoSpace(f"cannot move {path} to quarantine: {error.strerror}") from error
    return target


def catalog_error(path: Path, error: Exception) -> errors.P2pfsError:
    """Convert one of FAILURES to a p2pfs error.

    Damage gives Corrupt, a full or failing disk NoSpace, and a file in use Refused. Anything else, such as a syntax
    error, gives InternalError, because neither waiting nor freeing space would help.
    """
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    if not isinstance(error, sqlite3.Error) or is_damage(error) or _WRONG_SCHEMA.search(str(error)):
        return errors.Corrupt(f"{path}: {error}")
    if code in _DISK_ERROR_CODES:
        return errors.NoSpace(f"{path}: {error}")
    if code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
        return errors.Refused(f"another process has {path} open; is a node running here?")
    return errors.InternalError(f"{path}: {error} (SQLite {sqlite3.sqlite_version})")


def is_damage(error: sqlite3.Error) -> bool:
    """Return whether the error means a damaged file, as opposed to a full disk or a held lock."""
    if _BAD_UTF8 in str(error):
        return True
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    return code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
