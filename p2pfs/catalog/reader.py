"""Queries the catalog's records and key-value metadata, and translates SQLite errors.

Before it is returned, each record is verified against its digest and each metadata value against its copy in an index.
Calls block, and only one native thread may use a reader at a time.
"""

# ruff: noqa: S608  SQL is built only from constants; every value is bound.
import logging
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from p2pfs import errors
from p2pfs.catalog.history import NO_VERSION
from p2pfs.catalog.pin_columns import FIELDS, intact_pin
from p2pfs.catalog.pins import MAX_VERSIONS, Key, Pin, partition_of
from p2pfs.catalog.schema import IS_HIDDEN, IS_HIDDEN_BY_EXPIRY, SQLITE_ERRORS, catalog_error
from p2pfs.cluster.hlc import MAX_STAMP, ms_of, stamp_of
from p2pfs.disks.sqlite_files import database_uri, transaction
from p2pfs.formats.ipld.cid import CID

log = logging.getLogger(__name__)

STATES = ("NOT removed", "removed")
"""Conditions for live pins and tombstones. Each has its own indexes."""
CHECK_BATCH = 250
"""Records per step of `check`."""
MAX_NAMES_OF_ROOT = 100
"""Thousands of names may have the same content, such as an empty file. A request about one reads no more than these."""
_ROW = f"{FIELDS}, digest, serial, position, {IS_HIDDEN_BY_EXPIRY}"
"""The columns that `_verified` expects, for a record aliased as `row`."""
NEWEST_FIRST = "ORDER BY position DESC, cid, serial"
"""The order of the versions of a name."""
_KEY_ORDER = "cid, name, serial"
_SAME_NAME = "FROM pins AS other WHERE other.name = row.name AND NOT other.removed"
_VERSIONS = f"""CASE
    WHEN row.name NOT GLOB ? THEN 0
    WHEN row.name = '' OR ? THEN 1
    WHEN (row.cid, row.serial) = (SELECT cid, serial {_SAME_NAME} {NEWEST_FIRST} LIMIT 1)
        THEN (SELECT count(*) {_SAME_NAME})
    ELSE 0 END"""
"""SQL for the number of versions of a name if `row` is its newest pin, or 0 if `row` is not to be listed."""
_IN_TRASH = "removed AND (stamp >= ? OR expires >= ?)"
_RETAINED = "FROM pins WHERE name = :name AND removed AND (stamp >= :since OR expires >= :ms)"
_REMOVED_VERSIONS = f"""SELECT CASE
    WHEN :name != :pattern AND :name NOT GLOB :pattern THEN 0
    WHEN :name = '' THEN 1
    WHEN EXISTS (SELECT 1 FROM pins WHERE name = :name AND NOT removed) THEN 0
    WHEN (:cid, :serial) != (SELECT cid, serial {_RETAINED} {NEWEST_FIRST} LIMIT 1) THEN 0
    ELSE (SELECT count(*) {_RETAINED}) END"""
"""Like _VERSIONS, for a name without live pins and the tombstone of its last stored version."""


class CatalogReader:
    """The query methods of the catalog at `path`, which `Catalog` opens. Every call raises Corrupt on damage."""

    _db: sqlite3.Connection

    def __init__(self, path: Path) -> None:
        self.path = path
        self.is_damaged = False
        """A query found the file damaged. Only `rebuild` recovers from that."""
        self._has_failed_sync = False

    def oldest_removed(self) -> Pin | None:
        """Return the oldest tombstone, preferring explicit removals to expired pins."""
        written = self._first("removed AND expires IS NULL ORDER BY stamp")
        return written or self._first("removed AND expires IS NOT NULL ORDER BY expires")

    def pins(self, after: Pin | None = None, limit: int = 1000) -> list[Pin]:
        """Return a page of live pins, newest first (by position, then by key). `after` ends the previous page.

        No pin appears twice, and none is skipped that was live throughout.
        """
        where, args = self._next_live(after, limit)
        return self._select(f"{where} {descending('position')}", *args, limit)

    def _next_live(self, after: Pin | None, count: int) -> tuple[str, tuple[Any, ...]]:
        """Return a WHERE clause, with its arguments, that has at least the next `count` live pins."""
        return _after("NOT removed", (), "position", after)

    def named(self, name: str, after: Pin | None = None, limit: int = 1000) -> list[Pin]:
        """Return a page of the live pins with a name, newest first. `after` is as for `pins`."""
        return self._page("name = ? AND NOT removed", (name,), "position", after, limit) if is_text(name) else []

    def named_in_trash(self, name: str, since_ms: int, after: Pin | None = None, limit: int = 1000) -> list[Pin]:
        """Like `named`, for the versions that were removed at `since_ms` or later."""
        where, args = f"name = ? AND {_IN_TRASH}", (name, stamp_of(since_ms), since_ms)
        return self._page(where, args, "position", after, limit) if is_text(name) else []

    def named_between(self, first: str, last: str) -> list[Pin]:
        """Return the live pins of the names in a range, by name and then newest first."""
        order = "ORDER BY name, position DESC, cid, serial"
        return self._select(f"name BETWEEN ? AND ? AND NOT removed {order}", first, last)

    def at_position(self, name: str, position: int, is_removed: bool = False) -> Pin | None:
        """Return the live version of a name that has this position, or the removed one."""
        if not is_text(name):
            return None
        return self._first(f"name = ? AND position = ? AND {STATES[is_removed]} {NEWEST_FIRST}", name, position)

    def last_position(self, name: str) -> int:
        """Return the largest position of a name's versions, including the removed ones."""
        last = (self._first(f"name = ? AND {state} {NEWEST_FIRST}", name) for state in STATES)
        return max((pin.position for pin in last if pin), default=NO_VERSION)

    def successor(self, pin: Pin) -> Pin | None:
        """Return the next version of a pin's name, even if that was removed."""
        where = "name = ? AND position > ? AND {} ORDER BY position"
        following = (self._first(where.format(state), pin.name, pin.position) for state in STATES)
        return min(filter(None, following), key=lambda later: later.position, default=None)

    def removed_after(self, pin: Pin) -> list[Pin]:
        """Return the later versions of a pin's name that were removed or have expired, newest first."""
        later = self._select(f"name = ? AND position > ? AND removed {NEWEST_FIRST}", pin.name, pin.position)
        # Without a history, the position of a tombstone is exact only to the second.
        return [other for other in later if other.history is not None or other.birth >= pin.birth]

    def pending(self, number: int) -> list[Pin]:
        """Return the live pins of an anti-entropy partition that wait for a conversion."""
        return self._select("bucket = ? AND coding GLOB '*,pending' AND NOT removed", number)

    def list_names(
        self, after: Pin | None, count: int, pattern: str = "*", all_versions: bool = False
    ) -> tuple[list[tuple[Pin, int]], Pin | None]:
        """Scan the next `count` live pins, newest first, for the newest pin of each name that matches the pattern.

        Returns the matches, each with its name's number of versions, and the cursor for `after` (None at the end). An
        unnamed pin is listed on its own, as is every pin with `all_versions`. Bounding the scan keeps each call short,
        however few pins match.
        """
        pattern = pattern.replace("[!", "[^")  # convert the shell's negation to SQLite's
        where, args = self._next_live(after, count)
        query = f"SELECT {_ROW}, {_VERSIONS} FROM (SELECT * FROM pins WHERE {where} {descending('position')}) AS row"
        with self._errors():
            rows = (
                self._db.execute(query, (pattern, all_versions, *args, count)).fetchall() if is_text(pattern) else []
            )
            matches = [(self._verified(row), row[-1]) for row in rows if row[-1]]
            return matches, self._verified(rows[-1]) if len(rows) == count else None

    def names_with_prefix(self, prefix: str, limit: int) -> list[str]:
        """Return the first `limit` live pin names with this prefix, plus the last, which gives their common prefix."""
        if not is_text(prefix):
            return []
        matching = "FROM pins WHERE NOT removed AND name >= ? AND name < ? ORDER BY name"
        bounds = prefix or "\0", f"{prefix}\U0010ffff"  # of two lower bounds, SQLite would seek to only one
        with self._errors():
            first = self._db.execute(f"SELECT DISTINCT name {matching} LIMIT ?", (*bounds, limit)).fetchall()
            last = self._db.execute(f"SELECT name {matching} DESC LIMIT 1", bounds).fetchall()
        result = [name for name, in dict.fromkeys(first + last)]
        if not all(isinstance(name, str) and self.find_name(name) for name in result):
            raise self._damage("an index has a name that no record has")
        return result

    def names_from(self, start: str, count: int, is_removed: bool = False) -> list[str]:
        """Return the names of the first `count` named pins or tombstones from `start` on. Only an index is read."""
        query = f"SELECT name FROM pins WHERE {STATES[is_removed]} AND name >= ? ORDER BY name LIMIT ?"
        with self._errors():
            names = [name for name, in self._db.execute(query, (start or "\0", count))]
        if not all(isinstance(name, str) for name in names):
            raise self._damage("an index has a name that no record has")
        return names

    def newest_version(self, name: str, removed_since_ms: int | None = None) -> tuple[Pin, int] | None:
        """Return a name's newest pin and its number of versions, up to MAX_VERSIONS.

        With `removed_since_ms`, do so for a name without live pins, among the versions removed since then.
        """
        pin, where = self.find_name(name), "name = ? AND NOT removed"
        args: tuple[Any, ...] = (name,)
        if removed_since_ms is not None:
            where, args = f"name = ? AND {_IN_TRASH}", (name, stamp_of(removed_since_ms), removed_since_ms)
            pin = None if pin else self._first(f"{where} {NEWEST_FIRST}", *args)
        if pin is None:
            return None
        with self._errors():
            query = f"SELECT count(*) FROM (SELECT 1 FROM pins WHERE {where} LIMIT {MAX_VERSIONS})"
            return pin, self._db.execute(query, args).fetchone()[0]

    def removed_since(self, ms: int, after: Pin | None = None, limit: int = 1000) -> list[Pin]:
        """Return a page of the pins removed at `ms` or later, the last removed first. `after` ends the previous page.

        Pins that were stored before `ms` and have expired since come last, on separate pages.
        """
        since = stamp_of(ms)
        if after is None or after.stamp >= since:
            if page := self._page("removed AND stamp >= ?", (since,), "stamp", after, limit):
                return page
            after = None
        return self._page("removed AND stamp < ? AND expires >= ?", (since, ms), "stamp", after, limit)

    def dropped_maps(self, since_ms: int, after: str, limit: int) -> list[tuple[str, int]]:
        """Return a page of the stripe maps whose records have lost a merge at `since_ms` or later, by CID."""
        query = "SELECT cid, at_ms FROM dropped_maps WHERE cid > ? AND at_ms >= ? ORDER BY cid LIMIT ?"
        with self._errors():
            rows = self._db.execute(query, (after, since_ms, limit)).fetchall()
        for cid, at_ms in rows:
            if not (type(cid) is str and _is_cid(cid) and type(at_ms) is int and at_ms <= ms_of(MAX_STAMP)):
                raise self._damage("a dropped stripe map has no valid CID or time")
        return rows

    def list_removed_names(
        self, ms: int, after: Pin | None, count: int, pattern: str = "*"
    ) -> tuple[list[tuple[Pin, int]], Pin | None]:
        """Like `list_names`, for names without live pins. Counts the versions that were removed at `ms` or later.

        The order is that of `removed_since`. A name also matches itself literally, whatever it means as a pattern.
        """
        page = self.removed_since(ms, after, count) if is_text(pattern) else []
        params = {"pattern": pattern.replace("[!", "[^"), "ms": ms, "since": stamp_of(ms)}
        with self._errors():
            matches = [
                (pin, self._db.execute(
                    _REMOVED_VERSIONS, {**params, "name": pin.name, "cid": pin.cid.encode(), "serial": pin.serial}
                ).fetchone()[0])
                for pin in page
            ]
        return [(pin, versions) for pin, versions in matches if versions], page[-1] if page else None

    def _page(self, where: str, args: tuple[Any, ...], column: str, after: Pin | None, limit: int) -> list[Pin]:
        where, args = _after(where, args, column, after)
        return self._select(f"{where} {descending(column)}", *args, limit)

    def record(self, key: Key) -> Pin | None:
        """Return the record for a key, which may be a tombstone."""
        cid, name, serial = key
        return self._first("cid = ? AND name = ? AND serial = ?", cid.encode(), name, serial)

    def find_name(self, name: str) -> Pin | None:
        """Return the newest live pin with this name."""
        if not name or not is_text(name):
            return None
        return self._first(f"name = ? AND NOT removed {NEWEST_FIRST}", name)

    def find_content(self, cid: CID, name: str, is_removed: bool = False) -> Pin | None:
        """Return the last live version of a name that has this root, or the last removed one."""
        if not is_text(name):
            return None
        where = "cid = ? AND name = ? AND +removed = ?"  # the plus keeps SQLite at the primary key
        return self._first(f"{where} ORDER BY serial DESC", cid.encode(), name, is_removed)

    def find_cid(self, cid: CID) -> list[Pin]:
        """Return all live pins of a root, newest first. Unless each of them is needed, use `some_pins_of`."""
        return self._select("cid = ? AND NOT removed ORDER BY position DESC, name", cid.encode())

    def some_pins_of(self, cid: CID, limit: int = MAX_NAMES_OF_ROOT, is_removed: bool = False) -> list[Pin]:
        """Return the last pin that a root has under each of up to `limit` names, newest first."""
        where, order = f"cid = ? AND +removed = {int(is_removed)}", "ORDER BY name DESC, serial DESC"
        found: list[Pin] = []
        pin = self._first(f"{where} {order}", cid.encode())
        while pin is not None:
            found.append(pin)
            pin = self._first(f"{where} AND name < ? {order}", cid.encode(), pin.name) if len(found) < limit else None
        return sorted(found, key=lambda it: (-it.position, it.name))

    def pins_with_maps(self, cid: CID) -> list[Pin]:
        """Return one live pin of a root for each way in which that is erasure-coded."""
        return self._select("cid = ? AND +removed = 0 AND coding IS NOT NULL GROUP BY coding", cid.encode())

    def pins_with_notes(self, cid: CID, limit: int) -> list[Pin]:
        """Return one live pin of a root for each of up to `limit` different notes, or for their absence."""
        return self._select("cid = ? AND +removed = 0 GROUP BY notes LIMIT ?", cid.encode(), limit)

    def is_root(self, cid: CID, removed_since_ms: int | None = None) -> bool:
        """Return whether a live pin has this root, or with `removed_since_ms` one that was removed since then."""
        where, args = "NOT removed", tuple[int, ...]()
        if removed_since_ms is not None:
            where, args = _IN_TRASH, (stamp_of(removed_since_ms), removed_since_ms)
        return bool(self._select(f"cid = ? AND {where} LIMIT 1", cid.encode(), *args))

    def find_sha256(self, digest: str) -> Pin | None:
        """Return the newest live pin of a file whose content has this SHA-256 (lowercase hex)."""
        return self._first("sha256 = ? AND sha256 IS NOT NULL AND NOT removed ORDER BY position DESC", digest)

    def find_removed(self, *, cid: CID | None = None, name: str = "", sha256: str = "") -> list[Pin]:
        """Return the tombstones for a root, a name or a file's SHA-256 (lowercase hex), newest version first.

        A search by SHA-256 scans all tombstones, which is acceptable because restoring a pin is rare.
        """
        order = f"removed ORDER BY position DESC, {_KEY_ORDER}"
        if cid is not None:
            return self._select(f"cid = ? AND {order}", cid.encode())
        if sha256:
            return self._select(f"sha256 = ? AND {order}", sha256)
        return self._select(f"name = ? AND {order}", name) if name and is_text(name) else []

    def records_after(self, last: Pin | None, limit: int) -> list[Pin]:
        """Return a page of all records, including tombstones, in the order of their keys. `last` ends the previous one.
        """
        key = (b"", "", 0) if last is None else (last.cid.encode(), last.name, last.serial)
        return self._select(f"({_KEY_ORDER}) > (?, ?, ?) ORDER BY {_KEY_ORDER} LIMIT ?", *key, limit)

    def bucket(self, number: int) -> list[Pin]:
        """Return all records of an anti-entropy partition, including tombstones, in the order of their keys."""
        return self._select(f"bucket = ? ORDER BY {_KEY_ORDER}", number)

    def bucket_digests(self, number: int) -> set[bytes]:
        """Return the digests of a partition's records."""
        with self._errors():
            return {digest for (digest,) in self._db.execute("SELECT digest FROM pins WHERE bucket = ?", (number,))}

    def find_digests(self, number: int, digests: Iterable[bytes]) -> list[Pin]:
        """Return the records of a partition that have these digests, skipping unknown digests."""
        return [pin for digest in digests for pin in self._select("bucket = ? AND digest = ?", number, digest)]

    def differences(self, number: int, theirs: set[bytes]) -> tuple[list[Pin], set[bytes]]:
        """Diff a partition against a peer's digests. Return the records only we have, and the digests only it has."""
        ours = self.bucket_digests(number)
        return self.find_digests(number, ours - theirs), theirs - ours

    def check(self) -> Iterator[int]:
        """Verify all metadata, records and index entries in steps of about 10 ms, each yielding a positive number.

        This takes 4 s of CPU time for 100,000 records. Other calls may interleave. Any step may raise Corrupt.
        """
        with self._errors():
            self._db.execute("PRAGMA shrink_memory")  # cached pages would hide damage in the file
        self._select_meta("TRUE")
        last: tuple[Any, ...] = ()
        while True:
            where = f"({_KEY_ORDER}) > (?, ?, ?)" if last else "TRUE"
            page = f"SELECT * FROM pins WHERE {where} ORDER BY {_KEY_ORDER} LIMIT ?"
            with self._errors():
                query = f"SELECT {_ROW}, bucket, {IS_HIDDEN} FROM ({page}) AS row"
                rows = self._db.execute(query, (*last, CHECK_BATCH)).fetchall()
            if not rows:
                return self._check_count()
            for row in rows:
                pin = self._verified(row)
                key = (*row[:2], pin.serial)
                if row[-1] or row[-2] != partition_of(pin.key) or key <= last:
                    raise self._damage(f"an index lacks the record {pin.name!r}")
                last = key
            yield len(rows)

    def _check_count(self) -> None:
        """Detect records that were lost from the table, which are still counted in the indexes."""
        with self._errors():
            in_table, in_index = (
                self._db.execute(f"SELECT count(cid) FROM pins INDEXED BY {index}").fetchone()[0]
                for index in ("sqlite_autoindex_pins_1", "pins_by_bucket")
            )
        if in_table != in_index:
            raise self._damage(f"the table has {in_table} records and an index {in_index}")

    def _select(self, where: str, *args: Any, index: str = "") -> list[Pin]:
        return list(self._iterate(where, *args, index=index))

    def _first(self, where: str, *args: Any) -> Pin | None:
        return next(iter(self._select(f"{where} LIMIT 1", *args)), None)

    def _iterate(self, where: str, *args: Any, index: str = "") -> Iterator[Pin]:
        table = self._indexed_by(index) if index else "pins"
        query = f"SELECT {_ROW} FROM {table} AS row WHERE {where}"
        with self._errors(), closing(self._db.execute(query, args)) as rows:
            yield from map(self._verified, rows)

    def _indexed_by(self, index: str) -> str:
        """Return the pins as a table that SQLite searches by this index."""
        return f"(SELECT * FROM main.pins INDEXED BY {index})"

    def _verified(self, row: tuple[Any, ...]) -> Pin:
        """Verify and return the record in a row that starts with _ROW. Raises Corrupt."""
        pin = intact_pin(row)
        serial, position, is_hidden = row[15:18]
        if pin is None or (serial, position) != (pin.serial, pin.position) or is_hidden:
            raise self._damage(f"the record {ascii(row[1])[:80]} is corrupt")
        return pin

    def get_meta(self, key: str) -> str | None:
        """Return the metadata value for a key, or None."""
        return self._select_meta("key = ?", key).get(key)

    def get_meta_prefix(self, prefix: str) -> dict[str, str]:
        """Return all metadata whose keys have this prefix."""
        return self._select_meta("substr(key, 1, ?) = ?", len(prefix), prefix)

    def _select_meta(self, where: str, *args: Any) -> dict[str, str]:
        with self._errors():
            meta, copies = (
                dict(self._db.execute(f"SELECT key, value FROM meta INDEXED BY {index} WHERE {where}", args))
                for index in ("sqlite_autoindex_meta_1", "meta_copy")
            )
        if meta != copies:
            raise self._damage("a metadata value differs from its copy in the index")
        return meta

    def set_meta(self, key: str, value: str) -> None:
        """Durably set a metadata value. Raises NoSpace."""
        self.update_meta({key: value})

    def update_meta(self, meta: Mapping[str, str]) -> None:
        """Like `set_meta`, for several values in one transaction."""
        with self._transaction():
            self._db.executemany("INSERT OR REPLACE INTO meta VALUES (?, ?)", meta.items())

    # --- SQLite -------------------------------------------------------------------------------------

    def erase_failed_write(self) -> None:
        """Make sure that no write that has failed comes back after a crash. Raises NoSpace.

        If only its sync has failed, it stays complete in SQLite's log until the next write takes its place.
        """
        if self._has_failed_sync:
            with self._transaction():
                ((version,),) = self._db.execute("PRAGMA user_version")
                self._db.execute(f"PRAGMA user_version = {version:d}")
            self._has_failed_sync = False

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        with self._errors(), transaction(self._db):
            yield

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except SQLITE_ERRORS as error:
            translated = catalog_error(self.path, error)
            self.is_damaged |= isinstance(translated, errors.Corrupt)
            self._has_failed_sync |= getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_IOERR_FSYNC
            raise translated from error

    def _damage(self, reason: str) -> errors.Corrupt:
        self.is_damaged = True
        return errors.Corrupt(f"{self.path}: {reason}")


def salvage(path: Path) -> Iterator[Pin]:
    """Yield the intact records of a damaged database, scanning from both ends up to the damage. Read-only."""
    for order in ("cid, name", "cid DESC, name DESC"):
        try:
            with closing(sqlite3.connect(database_uri(path, "immutable=1"), uri=True)) as db:
                db.text_factory = lambda text: text.decode(errors="replace")
                absent = {"coding", "notes", "history"} - {row[1] for row in db.execute("PRAGMA table_info(pins)")}
                columns = ", ".join("NULL" if it in absent else it for it in FIELDS.split(", "))
                rows = db.execute(f"SELECT {columns}, digest FROM pins ORDER BY {order}")
                yield from filter(None, map(intact_pin, rows))
            return
        except SQLITE_ERRORS as error:
            log.info("%s can be read only in part: %s", path, error)


def descending(column: str) -> str:
    """Return the end of a query for a page, with the largest `stamp` or `position` first."""
    return f"ORDER BY {column} DESC, {_KEY_ORDER} LIMIT ?"


def _after(where: str, args: tuple[Any, ...], column: str, last: Pin | None) -> tuple[str, tuple[Any, ...]]:
    """Extend a WHERE clause to select the rows after `last` in the order of `descending`."""
    if last is None:
        return where, args
    value = getattr(last, column)
    after = (value, value, last.cid.encode(), last.name, last.serial)
    return f"{where} AND {column} <= ? AND ({column} < ? OR ({_KEY_ORDER}) > (?, ?, ?))", (*args, *after)


def _is_cid(text: str) -> bool:
    try:
        return str(CID.parse(text)) == text
    except errors.BadCid:
        return False


def is_text(name: str) -> bool:
    """Return whether the name can be encoded as UTF-8. SQLite accepts nothing else, so no pin has any other name."""
    try:
        name.encode("utf-8")
    except UnicodeEncodeError:
        return False
    return True
