"""Queries the catalog's records and key-value metadata, and translates SQLite errors.

Before it is returned, each record is verified against its digest and each metadata value against its copy in an index.
Calls block, and only one native thread may use a reader at a time.
"""

# ruff: noqa: S608  SQL is built only from constants; every value is bound.
import logging
import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from p2pfs import errors
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import DIGEST_BYTES, MAX_VERSIONS, Key, Pin, partition_of, record_digest
from p2pfs.catalog.schema import IS_HIDDEN, IS_HIDDEN_BY_EXPIRY, SQLITE_ERRORS, catalog_error
from p2pfs.cluster.hlc import MAX_STAMP, ms_of, stamp_of
from p2pfs.disks.sqlite_files import database_uri, transaction
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.redundancy import Coding
from p2pfs.formats.version_refs import ENDING_BYTES

log = logging.getLogger(__name__)

_LIVE_AND_REMOVED = ("NOT removed", "removed")
"""Conditions for live pins and tombstones. Each has its own index by stamp."""
CHECK_BATCH = 250
"""Records per step of `check`."""
COLUMNS = "cid, name, size, sha256, replicas, blocks, created, stamp, origin, removed, expires, coding, notes"
_ROW = f"{COLUMNS}, digest, {IS_HIDDEN_BY_EXPIRY}"
"""The columns that `_verified` expects, for a record aliased as `row`."""
_NEWEST_FIRST = "ORDER BY stamp DESC, cid, name LIMIT ?"
_SAME_NAME = "FROM pins AS other WHERE other.name = row.name AND NOT other.removed"
_VERSIONS = f"""CASE
    WHEN row.name NOT GLOB ? THEN 0
    WHEN row.name = '' OR ? THEN 1
    WHEN row.cid = (SELECT cid {_SAME_NAME} ORDER BY stamp DESC LIMIT 1) THEN (SELECT count(*) {_SAME_NAME})
    ELSE 0 END"""
"""SQL for the number of versions of a name if `row` is its newest pin, or 0 if `row` is not to be listed."""
_SEQUENCE = "ifnull(CAST(substr(notes, nullif(instr(notes, '@'), 0) + 1) AS INTEGER), 0)"
_LAST_BORN_FIRST = f"ORDER BY created DESC, {_SEQUENCE} DESC, stamp DESC"
_RETAINED = "FROM pins WHERE name = :name AND removed AND (stamp >= :since OR expires >= :ms)"
_REMOVED_VERSIONS = f"""SELECT CASE
    WHEN :name != :pattern AND :name NOT GLOB :pattern THEN 0
    WHEN :name = '' THEN 1
    WHEN EXISTS (SELECT 1 FROM pins WHERE name = :name AND NOT removed) THEN 0
    WHEN EXISTS (
        SELECT 1 {_RETAINED} AND created >= :created AND (created, {_SEQUENCE}, stamp) > (:created, :sequence, :stamp)
    ) THEN 0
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
        written = self._select("removed AND expires IS NULL ORDER BY stamp LIMIT 1")
        return next(iter(written or self._select("removed AND expires IS NOT NULL ORDER BY expires LIMIT 1")), None)

    def pins(self, after: Pin | None = None, limit: int = 1000) -> list[Pin]:
        """Return a page of live pins, newest first (by stamp, then CID and name). `after` ends the previous page.

        Pins that change during paging move to the front, so none appears twice and no unchanged pin is skipped.
        """
        where, args = self._next_live(after, limit)
        return self._select(f"{where} {_NEWEST_FIRST}", *args, limit)

    def _next_live(self, after: Pin | None, count: int) -> tuple[str, tuple[Any, ...]]:
        """Return a WHERE clause, with its arguments, that has at least the next `count` live pins."""
        return _after("NOT removed", (), after)

    def named(self, name: str, after: Pin | None = None, limit: int = 1000) -> list[Pin]:
        """Return a page of the live pins with a name, newest first. `after` is as for `pins`."""
        return self._page("name = ? AND NOT removed", (name,), after, limit) if _is_text(name) else []

    def named_between(self, first: str, last: str) -> list[Pin]:
        """Return the live pins of the names in a range, by name and then newest first."""
        return self._select("name BETWEEN ? AND ? AND NOT removed ORDER BY name, stamp DESC", first, last)

    def stamped(self, name: str, stamp: int) -> list[Pin]:
        """Return the live pins with this name and stamp."""
        return self._select("name = ? AND stamp = ? AND NOT removed", name, stamp)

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
        query = f"SELECT {_ROW}, {_VERSIONS} FROM (SELECT * FROM pins WHERE {where} {_NEWEST_FIRST}) AS row"
        with self._errors():
            rows = (
                self._db.execute(query, (pattern, all_versions, *args, count)).fetchall() if _is_text(pattern) else []
            )
            matches = [(self._verified(row), row[-1]) for row in rows if row[-1]]
            return matches, self._verified(rows[-1]) if len(rows) == count else None

    def names_with_prefix(self, prefix: str, limit: int) -> list[str]:
        """Return the first `limit` live pin names with this prefix, plus the last, which gives their common prefix."""
        if not _is_text(prefix):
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
        query = f"SELECT name FROM pins WHERE {_LIVE_AND_REMOVED[is_removed]} AND name >= ? ORDER BY name LIMIT ?"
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
            where = "name = ? AND removed AND (stamp >= ? OR expires >= ?)"
            args = (name, stamp_of(removed_since_ms), removed_since_ms)
            last = [] if pin else self._select(f"{where} {_LAST_BORN_FIRST} LIMIT 1", *args)
            pin = next(iter(last), None)
        if pin is None:
            return None
        with self._errors():
            query = f"SELECT count(*) FROM (SELECT 1 FROM pins WHERE {where} LIMIT {MAX_VERSIONS})"
            return pin, self._db.execute(query, args).fetchone()[0]

    def removed_since(
        self, ms: int, after: Pin | None = None, limit: int = 1000, name: str | None = None
    ) -> list[Pin]:
        """Return a page of the pins removed at `ms` or later, newest first, optionally only those with `name`.

        `after` is as for `pins`. Pins that were stored before `ms` and have expired since come last, on separate pages.
        """
        if name is not None and not _is_text(name):
            return []
        condition, args = ("removed", ()) if name is None else ("removed AND name = ?", (name,))
        since = stamp_of(ms)
        if after is None or after.stamp >= since:
            if page := self._page(f"{condition} AND stamp >= ?", (*args, since), after, limit):
                return page
            after = None
        return self._page(f"{condition} AND stamp < ? AND expires >= ?", (*args, since, ms), after, limit)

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
        page = self.removed_since(ms, after, count) if _is_text(pattern) else []
        params = {"pattern": pattern.replace("[!", "[^"), "ms": ms, "since": stamp_of(ms)}
        with self._errors():
            matches = [
                (pin, self._db.execute(
                    _REMOVED_VERSIONS,
                    {**params, "name": pin.name, "created": pin.created, "sequence": pin.birth[1], "stamp": pin.stamp},
                ).fetchone()[0])
                for pin in page
            ]
        return [(pin, versions) for pin, versions in matches if versions], page[-1] if page else None

    def _page(self, where: str, args: tuple[Any, ...], after: Pin | None, limit: int) -> list[Pin]:
        where, args = _after(where, args, after)
        return self._select(f"{where} {_NEWEST_FIRST}", *args, limit)

    def record(self, key: Key) -> Pin | None:
        """Return the record for a key, which may be a tombstone."""
        return next(iter(self._select("cid = ? AND name = ?", key[0].encode(), key[1])), None)

    def find_name(self, name: str) -> Pin | None:
        """Return the newest live pin with this name."""
        if not name or not _is_text(name):
            return None
        return next(iter(self._select("name = ? AND NOT removed ORDER BY stamp DESC LIMIT 1", name)), None)

    def last_born(self, name: str, until_s: int) -> Pin | None:
        """Return the one with the latest date, up to `until_s`, of a name's newest version and its removed ones."""
        if not name or not _is_text(name):
            return None
        removed = self._select("name = ? AND removed AND created <= ? ORDER BY created DESC LIMIT 1", name, until_s)
        versions = (it for it in (self.find_name(name), *removed) if it and it.created <= until_s)
        return max(versions, key=lambda it: it.created, default=None)

    def find_cid(self, cid: CID) -> list[Pin]:
        """Return all live pins of a root, newest first."""
        return self._select("cid = ? AND NOT removed ORDER BY stamp DESC, name", cid.encode())

    def is_root(self, cid: CID, removed_since_ms: int | None = None) -> bool:
        """Return whether a live pin has this root, or with `removed_since_ms` one that was removed since then."""
        where, args = "NOT removed", tuple[int, ...]()
        if removed_since_ms is not None:
            where, args = "removed AND (stamp >= ? OR expires >= ?)", (stamp_of(removed_since_ms), removed_since_ms)
        return bool(self._select(f"cid = ? AND {where} LIMIT 1", cid.encode(), *args))

    def find_sha256(self, digest: str) -> Pin | None:
        """Return the newest live pin of a file whose content has this SHA-256 (lowercase hex)."""
        where = "sha256 = ? AND sha256 IS NOT NULL AND NOT removed ORDER BY stamp DESC LIMIT 1"
        return next(iter(self._select(where, digest)), None)

    def find_removed(self, *, cid: CID | None = None, name: str = "", sha256: str = "") -> list[Pin]:
        """Return the tombstones for a root, a name or a file's SHA-256 (lowercase hex), newest first.

        A search by SHA-256 scans all tombstones, which is acceptable because restoring a pin is rare.
        """
        order = "removed ORDER BY stamp DESC, cid, name"
        if cid is not None:
            return self._select(f"cid = ? AND {order}", cid.encode())
        if sha256:
            return self._select(f"sha256 = ? AND {order}", sha256)
        return self._select(f"name = ? AND {order}", name) if name and _is_text(name) else []

    def records_after(self, last: Pin | None, limit: int) -> list[Pin]:
        """Return a page of all records, including tombstones, by binary CID and name. `last` ends the previous page."""
        key = (b"", "") if last is None else (last.cid.encode(), last.name)
        return self._select("(cid, name) > (?, ?) ORDER BY cid, name LIMIT ?", *key, limit)

    def bucket(self, number: int) -> list[Pin]:
        """Return all records of an anti-entropy partition, including tombstones, by CID and name."""
        return self._select("bucket = ? ORDER BY cid, name", number)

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

    def newest_stamp(self) -> int:
        """Return the largest stamp of any record, or 0 if there is none. The node's clock resumes from it."""
        newest = (self._select(f"{condition} ORDER BY stamp DESC LIMIT 1") for condition in _LIVE_AND_REMOVED)
        return max((pin.stamp for page in newest for pin in page), default=0)

    def check(self) -> Iterator[int]:
        """Verify all metadata, records and index entries in steps of about 10 ms, each yielding a positive number.

        This takes 4 s of CPU time for 100,000 records. Other calls may interleave. Any step may raise Corrupt.
        """
        with self._errors():
            self._db.execute("PRAGMA shrink_memory")  # cached pages would hide damage in the file
        self._select_meta("TRUE")
        last: tuple[Any, ...] = ()
        while True:
            page = f"SELECT * FROM pins WHERE {'(cid, name) > (?, ?)' if last else 'TRUE'} ORDER BY cid, name LIMIT ?"
            with self._errors():
                query = f"SELECT {_ROW}, bucket, {IS_HIDDEN} FROM ({page}) AS row"
                rows = self._db.execute(query, (*last, CHECK_BATCH)).fetchall()
            if not rows:
                return self._check_count()
            for row in rows:
                pin = self._verified(row)
                if row[-1] or row[-2] != partition_of(pin.key) or row[:2] <= last:
                    raise self._damage(f"an index lacks the record {pin.name!r}")
                last = row[:2]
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

    def _select(self, where: str, *args: Any) -> list[Pin]:
        return list(self._iterate(where, *args))

    def _iterate(self, where: str, *args: Any) -> Iterator[Pin]:
        with self._errors():
            yield from map(self._verified, self._db.execute(f"SELECT {_ROW} FROM pins AS row WHERE {where}", args))

    def _verified(self, row: tuple[Any, ...]) -> Pin:
        """Verify and return the record in a row that starts with _ROW. Raises Corrupt."""
        pin = _intact(row)
        if pin is None or row[14]:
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


def _intact(row: tuple[Any, ...]) -> Pin | None:
    """Return the record in a row of COLUMNS and `digest`, or None if it does not match the digest."""
    name, size, sha256, replicas, blocks, created, stamp, origin, removed, expires, coding, notes, digest = row[1:14]
    try:
        cid = CID.decode(row[0])
        coding = None if coding is None else Coding.parse(coding)
        notes = None if notes is None else PinNotes.parse(notes)
        pin = Pin(
            cid, name, size, sha256, replicas, blocks, created, stamp, origin, bool(removed), expires, coding, notes
        )
        return pin if removed in (0, 1) and record_digest(pin).to_bytes(DIGEST_BYTES, "big") == digest else None
    except (errors.BadCid, errors.ProtocolError, TypeError, UnicodeEncodeError):  # damage can change a column's type
        return None


def salvage(path: Path) -> Iterator[Pin]:
    """Yield the intact records of a damaged database, scanning from both ends up to the damage. Read-only."""
    for order in ("cid, name", "cid DESC, name DESC"):
        try:
            with closing(sqlite3.connect(database_uri(path, "immutable=1"), uri=True)) as db:
                db.text_factory = lambda text: text.decode(errors="replace")
                absent = {"coding", "notes"} - {row[1] for row in db.execute("PRAGMA table_info(pins)")}
                columns = ", ".join("NULL" if it in absent else it for it in COLUMNS.split(", "))
                rows = db.execute(f"SELECT {columns}, digest FROM pins ORDER BY {order}")
                yield from filter(None, map(_intact, rows))
            return
        except SQLITE_ERRORS as error:
            log.info("%s can be read only in part: %s", path, error)


def _after(where: str, args: tuple[Any, ...], last: Pin | None) -> tuple[str, tuple[Any, ...]]:
    """Extend a WHERE clause to select the rows after `last` in _NEWEST_FIRST order."""
    if last is None:
        return where, args
    after = (last.stamp, last.stamp, last.cid.encode(), last.name)
    return f"{where} AND stamp <= ? AND (stamp < ? OR (cid, name) > (?, ?))", (*args, *after)


def _is_cid(text: str) -> bool:
    try:
        return str(CID.parse(text)) == text
    except errors.BadCid:
        return False


def _is_text(name: str) -> bool:
    """Return whether the name can be encoded as UTF-8. SQLite accepts nothing else, so no pin has any other name."""
    try:
        name.encode("utf-8")
    except UnicodeEncodeError:
        return False
    return True


# --- search by a part of a CID or by date --------------------------------------------------------------

MAX_DATED_VERSIONS = 100_000
"""No index has the dates, so all versions of a name are read."""
_STATES = ("NOT removed", "removed")
_DAY = "[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]"
_SNAPSHOT_DATE = f"{_DAY}T[0-9][0-9][0-9][0-9][0-9][0-9]Z"
_NO_OBJECT = "name NOT GLOB 's3://*'"
"""Leaves out old pins with the names of objects, which a bucket's policy may hide."""


class PinSearch(CatalogReader):
    """Each of these queries reads a bounded number of records. `removed` selects tombstones instead of live pins."""

    def cids_between(
        self, low: bytes, high: bytes, endings: Sequence[bytes], removed: bool, count: int
    ) -> tuple[list[bytes], bytes | None]:
        """Scan `count` records from `low` up to `high` for binary CIDs, only those with the `endings` if any are given.

        Returns them in order, and the `low` of the next call, or None at the end.
        """
        where = f"cid BETWEEN ? AND ? AND {_STATES[removed]} AND {_NO_OBJECT}"
        if endings:
            where = f"substr(cid, -{ENDING_BYTES}) IN ({', '.join('?' * len(endings))}) AND {where}"
        table = "main.pins INDEXED BY sqlite_autoindex_pins_1"
        with self._errors():
            last = self._db.execute(
                f"SELECT cid FROM {table} WHERE cid BETWEEN ? AND ? ORDER BY cid LIMIT 1 OFFSET ?", (low, high, count)
            ).fetchone()
            rows = self._db.execute(
                f"SELECT DISTINCT cid FROM {table} WHERE {where} ORDER BY cid", (*endings, low, (last or (high,))[0])
            )
            return [cid for cid, in rows], last[0] + b"\0" if last else None

    def first_with_cid(self, cid: bytes, removed: bool) -> Pin | None:
        """Return one record of a binary CID from `cids_between`."""
        return next(iter(self._select(f"cid = ? AND {_STATES[removed]} AND {_NO_OBJECT} LIMIT 1", cid)), None)

    def is_known_name(self, name: str) -> bool:
        """Return whether a live pin or a tombstone has this name."""
        return self._has_record("name = ?", (name,))

    def has_versions(self, name: str) -> bool:
        """Return whether there is any record of the name, or of a snapshot of a bucket with this name."""
        return self.is_known_name(name) or self._has_record(*_snapshots_of(name))

    def has_dated_names(self, name: str) -> bool:
        """Return whether any record other than a snapshot has a name that begins with `NAME@` and a date."""
        where = f"name > ? AND name < ? AND substr(name, ?) GLOB '{_DAY}*' AND substr(name, ?) NOT GLOB ?"
        return self._has_record(where, (f"{name}@0", f"{name}@:", len(name) + 2, len(name) + 2, _SNAPSHOT_DATE))

    def _has_record(self, where: str, args: tuple[object, ...]) -> bool:
        return any(self._select(f"{where} AND {state} LIMIT 1", *args) for state in _STATES)

    def stored_until(self, name: str, last_s: int, removed: bool, limit: int) -> tuple[list[Pin], list[Pin]]:
        """Return the last versions of a name, and the last snapshots of such a bucket, up to a time; newest first.

        Raises Refused if there are more than MAX_DATED_VERSIONS.
        """
        def select(where: str, args: tuple[object, ...]) -> list[Pin]:
            where += f" AND {_STATES[removed]}"
            with self._errors():
                query = f"SELECT 1 FROM pins WHERE {where} LIMIT 1 OFFSET ?"
                if self._db.execute(query, (*args, MAX_DATED_VERSIONS)).fetchone():
                    raise errors.Refused(f"{name!r} has over {MAX_DATED_VERSIONS} versions; name one by its CID")
            return self._select(f"{where} AND created <= ? {_LAST_BORN_FIRST} LIMIT ?", *args, last_s, limit)

        return select("name = ?", (name,)), select(*_snapshots_of(name))


def _snapshots_of(bucket: str) -> tuple[str, tuple[object, ...]]:
    where = f"name > ? AND name < ? AND substr(name, ?) GLOB '{_SNAPSHOT_DATE}'"
    return where, (f"{bucket}@0", f"{bucket}@:", len(bucket) + 2)
