"""Reads the ledger's SQLite file. Every record is verified, so damage raises Corrupt and is never served.

Calls block. One native thread writes (`writer.py`), and other threads read through their own connections.
"""

# ruff: noqa: S608  SQL is built only from constants; every value is bound.
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from itertools import chain, groupby, islice
from pathlib import Path
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.ledger.raft.log import AppliedState, LogEntry, SnapshotChunk
from p2pfs.ledger.raft.messages import applied_from_wire
from p2pfs.ledger.rows import MAX_SEQ, Row, RowKey, weight
from p2pfs.ledger.storage import ledger_schema as schema
from p2pfs.ledger.storage.ledger_dump import checksum
from p2pfs.ledger.storage.ledger_schema import KEY_COLUMNS

CHUNK_BYTES = 512 * 1024
"""The approximate size of one snapshot chunk (see `LedgerReader.snapshot_chunk`)."""
PURGED_KEY = "forgotten"
"""A `meta` key: the seq up to which tombstones have been purged."""
STATEMENT_ROWS = 32
"""The most rows per SQL statement. Each row count needs its own statement, and a connection caches 128."""
_ROW = schema.columns("rows")
_BEFORE = (
    f"SELECT {_ROW} FROM rows WHERE ({KEY_COLUMNS}) <= (?, ?, ?, ?) "
    "ORDER BY kind DESC, bucket DESC, key DESC, version DESC LIMIT 1"
)
_AFTER = f"SELECT {_ROW} FROM rows WHERE ({KEY_COLUMNS}) > (?, ?, ?, ?) ORDER BY {KEY_COLUMNS} LIMIT ?"


class LedgerUsage(NamedTuple):
    """The number and total size of a bucket's rows of one kind."""

    rows: int
    bytes: int


class DroppedContent(NamedTuple):
    """Content that a row referenced until `at_ms`. It is retained for reads in progress and for restores."""

    cid: str
    at_ms: int


class WriteResult(NamedTuple):
    """The result of writing rows."""

    rows: list[Row]
    """The rows that were written, excluding stale ones."""
    dropped: list[DroppedContent]
    digests: Sequence[tuple[int, int]] = ()
    """The seq of each change, with the table's digest after it."""
    lines: bytes = b""
    """The rows and a checkpoint, as the journal has them."""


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

    def abort_when(self, should_abort: Callable[[], bool]) -> None:
        """Make long queries poll `should_abort`, and raise Interrupted when it returns True."""
        self._db.set_progress_handler(should_abort, 100_000)

    # --- rows ----------------------------------------------------------------------------------------

    def row(self, row_key: RowKey) -> Row | None:
        """Return the row with this key, or None."""
        row = self._at_or_after(row_key)
        return row if row and row.row_key == row_key else None

    def _at_or_after(self, row_key: RowKey) -> Row | None:
        exact = [it for it in self._select(_BEFORE, *row_key) if it[:4] == row_key]
        return next(map(_row, exact or self._select(_AFTER, *row_key, 1)), None)

    def rows_at(self, row_keys: Iterable[RowKey]) -> dict[RowKey, Row]:
        """Return the existing rows with these keys, using batched queries."""
        row_keys = set(row_keys)
        rows = self._select_rows(row_keys)
        absent = sorted(row_keys - rows.keys(), reverse=True)
        while absent and (row := self._at_or_after(absent.pop())):
            if row.row_key in row_keys:
                rows[row.row_key] = row
            while absent and absent[-1] <= row.row_key:  # they have the same neighbours
                absent.pop()
        return rows

    def _select_rows(self, row_keys: Iterable[RowKey]) -> dict[RowKey, Row]:
        rows: dict[RowKey, Row] = {}
        remaining = iter(row_keys)
        while batch := list(islice(remaining, STATEMENT_ROWS)):
            keys_cte = f"WITH wanted ({KEY_COLUMNS}) AS ({values(batch)})"
            query = f"{keys_cte} SELECT {_ROW} FROM wanted CROSS JOIN rows USING ({KEY_COLUMNS})"
            rows.update((row.row_key, row) for row in map(_row, self._select(query, *chain(*batch))))
        return rows

    def after(self, row_key: RowKey, limit: int, until: str | None = None) -> list[Row]:
        """Return the next rows of the same kind and bucket, by key and version. `until` is an exclusive key bound."""
        return list(map(_row, self.wire_after(row_key, limit, until)))

    def wire_after(self, row_key: RowKey, limit: int, until: str | None = None) -> list[tuple[Any, ...]]:
        """Like `after`, in the form of `Row.to_wire`. A listing reads a thousand rows and only forwards them."""
        self._select(_BEFORE, *row_key)
        rows = []
        with self._errors(), closing(self._db.execute(_AFTER, (*row_key, limit))) as records:
            for record in records:
                row = record[:6]
                if checksum(*row) != record[6]:
                    raise self._damaged(record)
                if row[1] != row_key.bucket or row[0] != row_key.kind or (until is not None and row[2] >= until):
                    break
                rows.append(row)
        return rows

    def last_version(self, kind: str, bucket: str, key: str) -> int:
        """Return the highest `version` among the rows of a key, or 0 if it has none."""
        records = self._select(_BEFORE, kind, bucket, key, MAX_SEQ)
        return int(records[0][3]) if records and records[0][:3] == (kind, bucket, key) else 0

    def aliased(self, bucket: str, key: str, alias: str) -> int | None:
        """Return the `id` of the noncurrent version that clients know as `null`, or by another server's ID.

        This is only a hint, from an index that may be missing or damaged.
        """
        query = (
            f"SELECT -version FROM rows INDEXED BY rows_by_alias WHERE {schema.HAS_ALIAS} "
            f"AND bucket = ? AND key = ? AND {schema.ALIAS} = ?"
        )
        with self._errors():
            if not self._db.execute("SELECT 1 FROM sqlite_master WHERE name = 'rows_by_alias'").fetchall():
                return None
            return max((id for (id,) in self._db.execute(query, (bucket, key, alias)) if type(id) is int), default=None)

    def one_per_master_key(self) -> list[Row]:
        """Return a row for each master key in each kind and bucket, and perhaps some others. Each costs one seek."""
        use, source = schema.MASTER_KEY_USE, f"FROM rows WHERE {schema.HAS_MASTER_KEY}"
        with self._errors():
            if not self._db.execute("SELECT 1 FROM sqlite_master WHERE name = 'rows_by_master_key'").fetchall():
                return list(map(_row, self._select(f"SELECT {_ROW} {source} GROUP BY {use}")))
            row_keys, last = [], ""
            while found := self._db.execute(
                f"SELECT {use}, {KEY_COLUMNS} {source} AND {use} > ? ORDER BY {use} LIMIT 1", (last,)
            ).fetchall():
                if type(found[0][0]) is not str or found[0][0] <= last:
                    raise errors.Corrupt(f"{self.path}: its index of master keys is out of order")
                last = found[0][0]
                row_keys.append(RowKey(*found[0][1:]))
        return list(self._select_rows(row_keys).values())

    def written(self, after: int, up_to: int, min_rows: int) -> list[Row]:
        """Return the oldest rows with `after < seq <= up_to`, in whole changes, until there are `min_rows` rows."""
        return self._written("1", after, up_to, min_rows)

    def pending(self, after: int, min_rows: int) -> list[Row]:
        """Like `written`, but only rows that may wait for a conversion."""
        return self._written(schema.IS_PENDING, after, MAX_SEQ, min_rows)

    def with_sealed_parts(self, after: int, up_to: int, min_rows: int) -> list[Row]:
        """Like `written`, but only rows that may be encrypted multipart objects."""
        return self._written(schema.HAS_SEALED_PARTS, after, up_to, min_rows)

    def _written(self, condition: str, after: int, up_to: int, min_rows: int) -> list[Row]:
        last = f"SELECT seq FROM rows WHERE {condition} AND seq > ? AND seq <= ? ORDER BY seq LIMIT 1 OFFSET ?"
        query = f"SELECT {_ROW} FROM rows WHERE {condition} AND seq > ? AND seq <= coalesce(({last}), ?) ORDER BY seq"
        return list(map(_row, self._select(query, after, after, up_to, min_rows - 1, up_to)))

    def newest(self, limit: int) -> list[Row]:
        """Return the rows that were written last."""
        return list(map(_row, self._select(f"SELECT {_ROW} FROM rows ORDER BY seq DESC LIMIT ?", limit)))

    def count_written(self, after: int, up_to: int) -> int:
        """Count the rows with `after < seq <= up_to`, without reading them."""
        with self._errors():
            cursor = self._db.execute("SELECT count(*) FROM rows WHERE seq > ? AND seq <= ?", (after, up_to))
            return int(cursor.fetchone()[0])

    def last_change(self, row_key: RowKey) -> int:
        """Return the seq of the row with this key, or else of its tombstone, or else 0."""
        if (row := self.row(row_key)) is not None:
            return row.seq
        tombstones = self._select(
            f"SELECT {schema.columns('gone')} FROM gone WHERE ({KEY_COLUMNS}) = (?, ?, ?, ?)", *row_key
        )
        return tombstones[0][4] if tombstones else 0

    def last_written(self) -> int:
        """Return the highest seq of any existing row."""
        with self._errors():
            return int(self._db.execute("SELECT max(seq) FROM rows").fetchone()[0] or 0)

    def all_rows(self) -> Iterator[Row]:
        """Yield all rows in key order."""
        return map(_row, self._scan(f"SELECT {_ROW} FROM rows ORDER BY {KEY_COLUMNS}"))

    def changes(self, since: int) -> Iterator[Row]:
        """Yield the rows and tombstones with a seq above `since`, oldest first."""
        return map(_row, self._scan(
            f"SELECT {_ROW} FROM rows WHERE seq > ? "
            f"UNION ALL SELECT {schema.columns('gone')} FROM gone WHERE seq > ? ORDER BY seq", since, since,
        ))

    def count_changes(self, since: int) -> int:
        """Count what `changes` yields, without reading it."""
        with self._errors():
            ((tombstones,),) = self._db.execute("SELECT count(*) FROM gone WHERE seq > ?", (since,))
        return self.count_written(since, MAX_SEQ) + int(tombstones)

    def next_changes(self, since: int, min_rows: int) -> list[Row]:
        """Return the first of `changes`, in whole changes, until there are `min_rows` rows."""
        rows: list[Row] = []
        for _, change in groupby(self.changes(since), lambda row: row.seq):
            if len(rows) >= min_rows:
                break
            rows += change
        return rows

    def snapshot_chunk(self, since: int, is_full_transfer: bool = False) -> tuple[SnapshotChunk, list[Row]]:
        """Return a snapshot chunk: the oldest whole changes after `since`, as many as fit into one message.

        Restarts from the beginning if tombstones after `since` may have been purged. With `is_full_transfer`, the
        receiver holds only earlier chunks and has nothing to remove, so there is no restart.
        """
        rows: list[Row] = []
        size = 0
        with self.read_transaction():
            if since < int(self.get_meta(PURGED_KEY) or 0) and not is_full_transfer:
                since = 0
            applied, up_to = self.applied, since
            for row in self.changes(since):
                if row.seq > up_to and size > CHUNK_BYTES:
                    return SnapshotChunk(since, up_to, applied), rows
                rows.append(row)
                up_to = row.seq
                size += weight(row.row_key, row.value)
            return SnapshotChunk(since, applied.seq, applied), rows

    # --- the other tables ----------------------------------------------------------------------------

    def usage(self, kind: str, bucket: str) -> LedgerUsage:
        """Return the number and total size of a bucket's rows of one kind."""
        records = self._select(
            f"SELECT {schema.columns('usage')} FROM usage WHERE (kind, bucket) = (?, ?)", kind, bucket
        )
        return LedgerUsage(*records[0][2:4]) if records else LedgerUsage(0, 0)

    def usage_by_bucket(self) -> dict[tuple[str, str], LedgerUsage]:
        """Return the usage of every kind and bucket that has rows, in table order."""
        records = self._select(f"SELECT {schema.columns('usage')} FROM usage ORDER BY kind, bucket")
        return {(kind, bucket): LedgerUsage(rows, size) for kind, bucket, rows, size, _ in records if rows}

    def total_usage(self) -> LedgerUsage:
        """Return the total usage of all buckets and kinds."""
        return LedgerUsage(*map(sum, zip(LedgerUsage(0, 0), *self.usage_by_bucket().values(), strict=True)))

    def dropped(self, since_ms: int, after: str, limit: int) -> list[DroppedContent]:
        """Return a page of the content that was dropped at `since_ms` or later, by CID, starting after `after`."""
        query = f"SELECT {schema.columns('dropped')} FROM dropped WHERE cid > ? AND at_ms >= ? ORDER BY cid LIMIT ?"
        return [DroppedContent(cid, at_ms) for cid, at_ms, _ in self._select(query, after, since_ms, limit)]

    def entries(self) -> tuple[LogEntry, ...]:
        """Return the Raft log entries that have not been applied yet."""
        records = self._select(f"SELECT {schema.columns('log')} FROM log ORDER BY seq")
        return tuple(
            LogEntry(seq, term, body, None if voters is None else tuple(json.loads(voters)), hash)
            for seq, term, body, voters, hash, _ in records
        )

    def get_meta(self, key: str) -> str | None:
        """Return the metadata value for a key, or None."""
        records = self._select(f"SELECT {schema.columns('meta')} FROM meta WHERE key = ?", key)
        return records[0][1] if records else None

    @property
    def applied(self) -> AppliedState:
        """The Raft state up to which the rows have been applied."""
        applied = json.loads(self.get_meta("level") or "[0,0,[],0,0]")
        return applied_from_wire([*applied[:5], *(applied[5:] or [0]), json.loads(self.get_meta("terms") or "[]")])

    @property
    def digest(self) -> int:
        """The stored sum of all row checksums, which is updated with the rows."""
        digest = self.get_meta(schema.DIGEST)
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
        with self.read_transaction(), self._errors():
            sums = schema.sums(self._db, "rows")
            if sums[0] != self.digest or schema.sums(self._db, "rows", by_index=True) != sums:
                raise errors.Corrupt(f"{self.path}: its rows do not match the stored digest")

    def verify(self) -> None:
        """Read and verify the whole file. Raises Corrupt."""
        self.check_structure()
        self.check_complete()
        with self.read_transaction(), self._errors():
            for table in schema.CHECKSUMMED:
                for _ in self._scan(f"SELECT {schema.columns(table)} FROM {table}"):
                    pass
            counted = self._db.execute("SELECT kind, bucket, count(*), sum(size) FROM rows GROUP BY kind, bucket")
            if {group[:2]: group[2:] for group in counted} != self.usage_by_bucket():
                raise errors.Corrupt(f"{self.path}: its rows do not match the stored bucket usage")
            if schema.sums(self._db, "gone") != schema.sums(self._db, "gone", by_index=True):
                raise errors.Corrupt(f"{self.path}: the index of removed rows is damaged")
            sums = "SELECT count(*), sum(seq % 2147483647) FROM rows WHERE"
            for name, condition in schema.RARE_ROWS.items():
                indexed = self._db.execute(f"{sums} {condition} AND seq > 0").fetchall()
                if indexed != self._db.execute(f"{sums} 0 + {condition} AND +seq > 0").fetchall():  # uses no index
                    raise errors.Corrupt(f"{self.path}: the index {name} is damaged")

    @contextmanager
    def read_transaction(self) -> Iterator[None]:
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


def _row(record: Sequence[Any]) -> Row:
    return Row(RowKey(*record[:4]), *record[4:6])
