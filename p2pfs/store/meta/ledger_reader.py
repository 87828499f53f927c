"""Reads the ledger's SQLite file. Every record is verified, so damage raises Corrupt and is never served.

Calls block. One native thread writes (`ledger_writer.py`), and other threads read through their own connections.
"""

# ruff: noqa: S608  SQL is built only from constants; every value is bound.
from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core.meta.ledger import Row, RowKey, weight
from p2pfs.core.meta.ledger_dump import checksum
from p2pfs.core.raft.log import AppliedState, LogEntry, SnapshotChunk
from p2pfs.core.raft.messages import level_from_wire
from p2pfs.store.meta import ledger_schema as schema
from p2pfs.store.meta.ledger_schema import PLACE

PAGE_BYTES = 512 * 1024
"""The approximate size of one snapshot chunk (see `LedgerReader.news`)."""
FORGOTTEN = "forgotten"
"""A `meta` key: the seq up to which tombstones have been purged."""
STATEMENT_ROWS = 32
"""The most rows per SQL statement. Each row count needs its own statement, and a connection caches 128."""
_ROW = schema.columns("rows")
_BEFORE = (
    f"SELECT {_ROW} FROM rows WHERE ({PLACE}) <= (?, ?, ?, ?) "
    "ORDER BY kind DESC, bucket DESC, key DESC, version DESC LIMIT 1"
)
_AFTER = f"SELECT {_ROW} FROM rows WHERE ({PLACE}) > (?, ?, ?, ?) ORDER BY {PLACE} LIMIT ?"


class LedgerUsage(NamedTuple):
    """The number and total size of a bucket's rows of one kind."""

    rows: int
    bytes: int


class Dropped(NamedTuple):
    """Content that a row referenced until `at_ms`. It is retained for reads in progress and for restores."""

    cid: str
    at_ms: int


class Changed(NamedTuple):
    """The result of writing rows."""

    rows: list[Row]
    """The rows that were written, excluding stale ones."""
    dropped: list[Dropped]
    digests: Sequence[tuple[int, int]] = ()
    """The seq of each change, with the table's digest after it."""


class LedgerReader:
    """Reads committed data. Only one thread may use a reader at a time.

    A damaged key makes a row seem absent. The row then lies immediately before or after the position where the search
    ends, so a failed lookup and each end of a range verify those two neighbours.
    """

    def __init__(self, path: Path, may_create: bool = False) -> None:
        self.path = path
        self._db = schema.connect(path, may_create)

    def close(self) -> None:
        """Close the connection."""
        self._db.close()

    def abort_when(self, is_due: Callable[[], bool]) -> None:
        """Make long queries poll `is_due`, and raise Interrupted when it returns True."""
        self._db.set_progress_handler(is_due, 100_000)

    # --- rows ----------------------------------------------------------------------------------------

    def row(self, place: RowKey) -> Row | None:
        """Return the row with this key, or None."""
        for found in self._select(_BEFORE, *place):
            if found[:4] == place:
                return _row(found)
        self._select(_AFTER, *place, 1)
        return None

    def rows_at(self, places: Iterable[RowKey]) -> dict[RowKey, Row]:
        """Return the existing rows with these keys, using batched queries."""
        places = set(places)
        found = self._present(places)
        found.update((place, row) for place in places - found.keys() if (row := self.row(place)))
        return found

    def _present(self, places: Iterable[RowKey]) -> dict[RowKey, Row]:
        found: dict[RowKey, Row] = {}
        left = iter(places)
        while some := list(islice(left, STATEMENT_ROWS)):
            wanted = f"WITH wanted ({PLACE}) AS ({values(some)})"
            query = f"{wanted} SELECT {_ROW} FROM wanted CROSS JOIN rows USING ({PLACE})"
            found.update((row.place, row) for row in map(_row, self._select(query, *chain(*some))))
        return found

    def after(self, place: RowKey, limit: int, until: str | None = None) -> list[Row]:
        """Return the next rows of the same kind and bucket, by key and version. `until` is an exclusive key bound."""
        return list(map(_row, self.wire_after(place, limit, until)))

    def wire_after(self, place: RowKey, limit: int, until: str | None = None) -> list[tuple[Any, ...]]:
        """Like `after`, in the form of `Row.to_wire`. A listing reads a thousand rows and only forwards them."""
        self._select(_BEFORE, *place)
        rows = []
        with self._errors(), closing(self._db.execute(_AFTER, (*place, limit))) as records:
            for record in records:
                row = record[:6]
                if checksum(*row) != record[6]:
                    raise self._damaged(record)
                if row[1] != place.bucket or row[0] != place.kind or (until is not None and row[2] >= until):
                    break
                rows.append(row)
        return rows

    def written(self, after: int, up_to: int, least: int) -> list[Row]:
        """Return the oldest rows with `after < seq <= up_to`, in whole changes, until there are `least` rows."""
        last = "SELECT seq FROM rows WHERE seq > ? AND seq <= ? ORDER BY seq LIMIT 1 OFFSET ?"
        query = f"SELECT {_ROW} FROM rows WHERE seq > ? AND seq <= coalesce(({last}), ?) ORDER BY seq"
        return list(map(_row, self._select(query, after, after, up_to, least - 1, up_to)))

    def count_written(self, after: int, up_to: int) -> int:
        """Count the rows with `after < seq <= up_to`, without reading them."""
        with self._errors():
            found = self._db.execute("SELECT count(*) FROM rows WHERE seq > ? AND seq <= ?", (after, up_to))
            return int(found.fetchone()[0])

    def last_change(self, place: RowKey) -> int:
        """Return the seq of the row with this key, or else of its tombstone, or else 0."""
        if (row := self.row(place)) is not None:
            return row.seq
        gone = self._select(f"SELECT {schema.columns('gone')} FROM gone WHERE ({PLACE}) = (?, ?, ?, ?)", *place)
        return gone[0][4] if gone else 0

    def last_written(self) -> int:
        """Return the highest seq of any existing row."""
        with self._errors():
            return int(self._db.execute("SELECT max(seq) FROM rows").fetchone()[0] or 0)

    def all_rows(self) -> Iterator[Row]:
        """Yield all rows in key order."""
        return map(_row, self._scan(f"SELECT {_ROW} FROM rows ORDER BY {PLACE}"))

    def changes(self, since: int) -> Iterator[Row]:
        """Yield the rows and tombstones with a seq above `since`, oldest first."""
        return map(_row, self._scan(
            f"SELECT {_ROW} FROM rows WHERE seq > ? "
            f"UNION ALL SELECT {schema.columns('gone')} FROM gone WHERE seq > ? ORDER BY seq", since, since,
        ))

    def news(self, since: int, is_from_nothing: bool = False) -> tuple[SnapshotChunk, list[Row]]:
        """Return a snapshot chunk: the oldest whole changes after `since`, as many as fit into one message.

        Restarts from the beginning if tombstones after `since` may have been purged. With `is_from_nothing`, the
        receiver holds only earlier chunks and has nothing to remove, so there is no restart.
        """
        rows: list[Row] = []
        size = 0
        with self.frozen():
            if since < int(self.recall(FORGOTTEN) or 0) and not is_from_nothing:
                since = 0
            level, up_to = self.level, since
            for row in self.changes(since):
                if row.seq > up_to and size > PAGE_BYTES:
                    return SnapshotChunk(since, up_to, level), rows
                rows.append(row)
                up_to = row.seq
                size += weight(row.place, row.value)
            return SnapshotChunk(since, level.seq, level), rows

    # --- the other tables ----------------------------------------------------------------------------

    def usage(self, kind: str, bucket: str) -> LedgerUsage:
        """Return the number and total size of a bucket's rows of one kind."""
        found = self._select(f"SELECT {schema.columns('usage')} FROM usage WHERE (kind, bucket) = (?, ?)", kind, bucket)
        return LedgerUsage(*found[0][2:4]) if found else LedgerUsage(0, 0)

    def groups(self) -> dict[tuple[str, str], LedgerUsage]:
        """Return the usage of every kind and bucket that has rows, in table order."""
        found = self._select(f"SELECT {schema.columns('usage')} FROM usage ORDER BY kind, bucket")
        return {(kind, bucket): LedgerUsage(rows, size) for kind, bucket, rows, size, _ in found if rows}

    def kept(self) -> LedgerUsage:
        """Return the total usage of all buckets and kinds."""
        return LedgerUsage(*map(sum, zip(LedgerUsage(0, 0), *self.groups().values(), strict=True)))

    def dropped(self, since_ms: int, after: str, limit: int) -> list[Dropped]:
        """Return a page of the content that was dropped at `since_ms` or later, by CID, starting after `after`."""
        query = f"SELECT {schema.columns('dropped')} FROM dropped WHERE cid > ? AND at_ms >= ? ORDER BY cid LIMIT ?"
        return [Dropped(cid, at_ms) for cid, at_ms, _ in self._select(query, after, since_ms, limit)]

    def entries(self) -> tuple[LogEntry, ...]:
        """Return the Raft log entries that have not been applied yet."""
        records = self._select(f"SELECT {schema.columns('log')} FROM log ORDER BY seq")
        return tuple(
            LogEntry(seq, term, body, None if voters is None else tuple(json.loads(voters)), hash)
            for seq, term, body, voters, hash, _ in records
        )

    def recall(self, key: str) -> str | None:
        """Return the metadata value for a key, or None."""
        found = self._select(f"SELECT {schema.columns('meta')} FROM meta WHERE key = ?", key)
        return found[0][1] if found else None

    @property
    def level(self) -> AppliedState:
        """The Raft state up to which the rows have been applied."""
        level = json.loads(self.recall("level") or "[0,0,[],0,0]")
        return level_from_wire([*level[:5], *(level[5:] or [0]), json.loads(self.recall("terms") or "[]")])

    @property
    def digest(self) -> int:
        """The stored sum of all row checksums, which is updated with the rows."""
        digest = self.recall(schema.DIGEST)
        if digest is None:
            raise errors.Corrupt(f"{self.path}: the digest of its rows is missing")
        return int(digest)

    # --- verification --------------------------------------------------------------------------------

    def check_structure(self) -> None:
        """Run SQLite's quick check. Raises Corrupt for damaged pages."""
        with self._errors():
            verdict = self._db.execute("PRAGMA quick_check(1)").fetchone()[0]
        if verdict != "ok":
            raise errors.Corrupt(f"{self.path}: {' '.join(verdict.split())}")

    def check_complete(self) -> None:
        """Raises Corrupt unless the table and its index each have exactly the rows that were written."""
        with self.frozen(), self._errors():
            found = schema.sums(self._db, "rows")
            if found[0] != self.digest or schema.sums(self._db, "rows", by_index=True) != found:
                raise errors.Corrupt(f"{self.path}: its rows do not add up to their digest")

    def verify(self) -> None:
        """Read and verify the whole file. Raises Corrupt."""
        self.check_structure()
        self.check_complete()
        with self.frozen(), self._errors():
            for table in schema.CHECKSUMMED:
                for _ in self._scan(f"SELECT {schema.columns(table)} FROM {table}"):
                    pass
            counted = self._db.execute("SELECT kind, bucket, count(*), sum(size) FROM rows GROUP BY kind, bucket")
            if {found[:2]: found[2:] for found in counted} != self.groups():
                raise errors.Corrupt(f"{self.path}: its rows do not add up to the usage of their buckets")
            if schema.sums(self._db, "gone") != schema.sums(self._db, "gone", by_index=True):
                raise errors.Corrupt(f"{self.path}: the index of removed rows is damaged")

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Make all reads in the `with` block see one snapshot, taken at the first query."""
        self._db.execute("BEGIN")
        try:
            yield
        finally:
            self._db.rollback()

    def _select(self, query: str, *args: Any) -> list[tuple[Any, ...]]:
        return list(self._scan(query, *args))

    def _scan(self, query: str, *args: Any) -> Iterator[tuple[Any, ...]]:
        with self._errors():
            for record in self._db.execute(query, args):
                if not schema.is_intact(record):
                    raise self._damaged(record)
                yield record

    def _damaged(self, record: Sequence[Any]) -> errors.Corrupt:
        return errors.Corrupt(f"{self.path}: the record {ascii(record[:2])[:80]} does not match its checksum")

    def _errors(self) -> AbstractContextManager[None]:
        return schema.translated_errors(self.path)


def values(records: Sequence[Sequence[Any]]) -> str:
    """Return a VALUES clause with placeholders for these records."""
    return "VALUES " + ", ".join([f"({', '.join('?' * len(records[0]))})"] * len(records))


def _row(found: Sequence[Any]) -> Row:
    return Row(RowKey(*found[:4]), *found[4:6])
