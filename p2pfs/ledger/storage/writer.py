"""Writes rows to the ledger's SQLite file and keeps their usage and digest consistent. Used by one native thread."""

# ruff: noqa: S608  SQL is built only from constants; every value is bound.
import collections
import json
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.disks import age_clock
from p2pfs.disks.sqlite_files import shrink, transaction
from p2pfs.formats.redundancy import Coding, coding_of
from p2pfs.ledger.raft.log import AppliedState
from p2pfs.ledger.raft.messages import MAX_BODY_BYTES
from p2pfs.ledger.rows import CLAIMED, MIN_VERSION, TOO_LARGE, Row, RowKey, Txn, weight
from p2pfs.ledger.storage import ledger_schema as schema
from p2pfs.ledger.storage.ledger_dump import DIGEST_MASK, row_checksum
from p2pfs.ledger.storage.ledger_schema import KEY_COLUMNS, with_checksum
from p2pfs.ledger.storage.reader import PURGED_KEY, STATEMENT_ROWS, DroppedContent, LedgerReader, WriteResult, values
from p2pfs.ledger.storage.reserved_space import WAL_BYTES
from p2pfs.ledger.storage.transaction_hooks import Batch, Rules, Summary

PURGE_ROWS = 5000
SPARE_PAGES = 256
CLEARED_KEY = "cleared"
"""A `meta` key that gets a new value whenever all rows are replaced."""
DAY_MARKS_KEY = "marks"
"""A `meta` key: for each day, the applied seq at its start."""


class Ledger(LedgerReader):
    """The ledger at `path`, created or migrated to the current format if necessary.

    Raises Corrupt, NoSpace, and Refused if another program or a newer version wrote the file.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path, may_create=True)
        self._claims = Claims()
        self.summaries: dict[Summary[Any], Mapping[str, Any]] = {}
        """The last results of `summary`. Each is replaced as a whole, so any thread may read it."""
        self._outdated: dict[Summary[Any], set[str]] = {}
        self._purged_cid = ""
        try:
            with self._errors():
                self.found_format = schema.format_version(self._db, path)
                """The format on opening, or 0 if the file was missing or empty."""
                if not self.found_format:
                    self._db.execute("PRAGMA auto_vacuum = INCREMENTAL")
                self._db.execute("PRAGMA journal_mode = WAL")
                self._db.execute(f"PRAGMA journal_size_limit = {2 * WAL_BYTES}")
            if 0 < self.found_format < schema.SCHEMA:
                self.check_structure()  # otherwise the migration would give damaged data valid checksums
            if self.found_format < schema.SCHEMA:
                with self.writing(is_synced=self.found_format > 0):  # a new file has nothing to make durable yet
                    schema.upgrade(self._db, self.found_format)
            with suppress(errors.NoSpace), self.writing(is_synced=False):  # the next start tries again
                schema.ensure_indexes(self._db)
            with self._errors():  # only now, since the steps above may touch all rows
                self._db.execute("PRAGMA temp_store = MEMORY")  # or each batch copies its pages to /var/tmp
        except BaseException:
            self._db.close()
            raise

    @contextmanager
    def writing(self, is_synced: bool = True) -> Iterator[None]:
        """Run the `with` block in a transaction. Unless it is synced, a power loss may undo it and later ones."""
        with self._errors():
            self._db.execute(f"PRAGMA synchronous = {'FULL' if is_synced else 'NORMAL'}")
            with transaction(self._db):
                yield

    def set_meta(self, meta: dict[str, str]) -> None:
        """Set metadata values. Call this inside `writing`."""
        self._insert("meta", [with_checksum(*item) for item in meta.items()])

    def save_hint(self, key: str, value: str) -> None:
        """Set a metadata value whose loss only causes work to be repeated."""
        with suppress(errors.NoSpace), self.writing(is_synced=False):
            self.set_meta({key: value})

    def save_applied(self, applied: AppliedState, with_terms: bool = True) -> None:
        """Record the applied state, inside `writing`. The terms can be left out: they may be many and rarely change."""
        self.set_meta(
            {"level": json.dumps(applied[:-1])} | ({"terms": json.dumps(applied.terms)} if with_terms else {})
        )

    def summary[T](self, summary: Summary[T]) -> Mapping[str, T]:
        """Return a summary's values by bucket. Only the buckets that have changed are read again."""
        if summary not in self._outdated:
            buckets = {bucket for kind, bucket in self.usage_by_bucket() if kind in summary.kinds}
            self.summaries[summary] = {it: summary.read(self, it) for it in buckets}
        elif buckets := self._outdated[summary]:
            self.summaries[summary] = {**self.summaries[summary], **{it: summary.read(self, it) for it in buckets}}
        self._outdated[summary] = set()
        return self.summaries[summary]

    def is_current[T](self, summary: Summary[T]) -> bool:
        """Return whether `summaries` has what `summary` would return. Any thread may ask."""
        return self._outdated.get(summary) == set()

    def decide(
        self, changes: Sequence[Txn], seq: int, rules: Rules, is_short_of_space: bool = False
    ) -> tuple[list[Row], list[RowKey | None]]:
        """Evaluate changes in order as entry `seq`. Return the resulting rows, and why each was rejected, or None.

        If the rows of the triggers fill the entry, the remaining changes get no result. One that is too large even
        alone is rejected like a conflict, to be split.
        """
        def apply(change: Txn) -> RowKey | None:
            non_empty = [it for it in change.empty if self.after(RowKey(*it, "", MIN_VERSION), 1)]
            return batch.overlay.try_apply(change, non_empty, set(filter(self._is_preceded, change.first)))

        seen = {row_key for change in changes for row_key, _ in change.seen}
        batch = Batch(self, self.summary, seen, seq, is_short_of_space)
        triggers, entry, now_s = [make(batch) for make in rules.triggers], _EntrySize(), time.monotonic()
        rejections: list[RowKey | None] = []
        for change in changes:
            if not entry.reserve(change, sum(it.prepare(change) for it in triggers)):
                rejections = rejections or [TOO_LARGE]
                break
            forbidding = next(filter(None, (it.reject(change) for it in triggers)), None)
            rejections.append(forbidding or self._claims.decide(change, now_s, apply))
            if rejections[-1] is None:
                for trigger in triggers:
                    trigger.accept()
        added = [Row(row_key, seq, value) for it in triggers for row_key, value in it.rows()]
        return batch.overlay.rows + added, rejections

    def _is_preceded(self, row_key: RowKey) -> bool:
        return any(row.row_key < row_key for row in self.after(row_key._replace(version=MIN_VERSION), 1))

    def write_rows(self, rows: Iterable[Row]) -> WriteResult:
        """Write rows, which must be ordered oldest first. Call this inside `writing`."""
        rows = list(rows)
        for summary, buckets in self._outdated.items():
            buckets.update(row.row_key.bucket for row in rows if row.row_key.kind in summary.kinds)
        before = self._select_rows({row.row_key for row in rows})
        latest: dict[RowKey, Row] = {}
        usage: dict[tuple[str, str], list[int]] = collections.defaultdict(lambda: [0, 0])
        records: dict[RowKey, tuple[object, ...]] = {}
        dropped: list[DroppedContent] = []
        written, digests = [], {}
        digest, now_ms = self.digest, age_clock.stamp_ns() // 1_000_000
        for row in rows:
            old, content = latest.get(row.row_key) or before.get(row.row_key), _content(row.value)
            usage_delta = usage[row.row_key[:2]]
            if old is not None and old.value is not None:
                if old.seq >= row.seq:
                    continue
                old_content = _content(old.value)
                usage_delta[0] -= 1
                usage_delta[1] -= old_content.size
                digest -= row_checksum(old)
                dropped += (DroppedContent(root, now_ms) for root in _dropped_roots(old_content, content))
            if row.value is None:
                records.pop(row.row_key, None)
            else:
                records[row.row_key] = (*row.row_key, row.seq, content.size, row.value, checksum := row_checksum(row))
                usage_delta[0] += 1
                usage_delta[1] += content.size
                digest += checksum
            latest[row.row_key], digests[row.seq] = row, digest & DIGEST_MASK
            written.append(row)
        tombstones = [row for row in written if row.value is None]
        self._db.executemany(
            f"DELETE FROM rows WHERE ({KEY_COLUMNS}) = (?, ?, ?, ?)", [row.row_key for row in tombstones]
        )
        self._insert("gone", [(*row.row_key, row.seq, row_checksum(row)) for row in tombstones])
        self._insert("rows", list(records.values()))
        self.record_dropped(dropped)
        self._insert("usage", [
            with_checksum(*group, *map(sum, zip(self.usage(*group), delta, strict=True)))
            for group, delta in usage.items()
        ])
        self.set_meta({schema.DIGEST: str(digest & DIGEST_MASK)})
        return WriteResult(written, dropped, list(digests.items()))

    def record_dropped(self, dropped: Iterable[DroppedContent]) -> None:
        """Record dropped content. Call this inside `writing`."""
        self._insert("dropped", [with_checksum(*it) for it in dropped])

    def clear(self) -> None:
        """Remove all rows. Call this inside `writing`."""
        self._outdated.clear()
        for table in ("rows", "gone", "usage"):
            self._db.execute(f"DELETE FROM {table}")
        self.set_meta({schema.DIGEST: "0", CLEARED_KEY: schema.new_id()})

    def _insert(self, table: str, rows: Sequence[tuple[Any, ...]]) -> None:
        """Insert many rows per statement, because this thread must reacquire the GIL after each statement."""
        for first in range(0, len(rows), STATEMENT_ROWS):
            batch = rows[first : first + STATEMENT_ROWS]
            self._db.execute(f"INSERT OR REPLACE INTO {table} {values(batch)}", [*chain(*batch)])

    def purge(self, now_ms: int, grace_ms: int, days: int) -> bool:
        """Purge records of dropped content after `grace_ms`, and tombstones after `days` days.

        Writes wait meanwhile, so a call does only a part. It returns whether another is needed.
        """
        day = now_ms // (24 * 3600 * 1000)
        marks: dict[str, int] = json.loads(self.get_meta(DAY_MARKS_KEY) or "{}")
        marks.setdefault(str(day), self.applied.seq)
        kept = {mark_day: seq for mark_day, seq in marks.items() if int(mark_day) > day - days}
        purged = max([int(self.get_meta(PURGED_KEY) or 0), *(marks[it] for it in marks.keys() - kept.keys())])
        with self.writing(is_synced=False):
            self.set_meta({PURGED_KEY: str(purged), DAY_MARKS_KEY: json.dumps(kept)})
            oldest = "SELECT max(seq) FROM (SELECT seq FROM gone WHERE seq <= ? ORDER BY seq LIMIT ?)"
            tombstones = self._db.execute(f"DELETE FROM gone WHERE seq <= ({oldest})", (purged, PURGE_ROWS)).rowcount
            page = "SELECT count(*), max(cid) FROM (SELECT cid FROM dropped WHERE cid > ? ORDER BY cid LIMIT ?)"
            ((count, last),) = self._db.execute(page, (self._purged_cid, PURGE_ROWS))
            bounds = self._purged_cid, last, now_ms - grace_ms
            self._db.execute("DELETE FROM dropped WHERE cid > ? AND cid <= ? AND at_ms < ?", bounds)
        has_more: bool = max(count, tombstones) >= PURGE_ROWS
        self._purged_cid = (last or self._purged_cid) if has_more else ""
        return has_more

    def shrink(self, free_bytes: int) -> None:
        """Give some unused pages back to the file system, which has `free_bytes`. Call this regularly."""
        with self._errors():
            shrink(self._db, free_bytes, SPARE_PAGES)


class _EntrySize:
    """Keeps a Raft entry within its limit."""

    def __init__(self) -> None:
        self._unweighed: list[Txn] = []
        self._bytes = 0

    def reserve(self, change: Txn, added_bytes: int) -> bool:
        """Take room for a change and the rows that triggers add, or return False if there is none."""
        self._unweighed.append(change)
        if added_bytes or self._bytes:  # a plain batch always fits, and weighing takes time
            self._bytes += added_bytes + sum(weight(*row) for it in self._unweighed for row in it.rows)
            self._unweighed.clear()
        return self._bytes <= MAX_BODY_BYTES


class _Content(NamedTuple):
    cid: str
    size: int
    coding: Coding | None
    replicas: int


_NO_CONTENT = _Content("", 0, None, 0)


def _content(value: str | None) -> _Content:
    if value is None:
        return _NO_CONTENT
    fields = json.loads(value)
    cid, size, replicas = fields.get("cid", ""), fields.get("size", 0), fields.get("replicas", 0)
    return _Content(
        cid if isinstance(cid, str) else "", size if type(size) is int else 0, _coding(fields),
        replicas if type(replicas) is int else 0,
    )


def _coding(fields: dict[str, Any]) -> Coding | None:
    try:
        return coding_of(fields)
    except errors.ProtocolError:  # a committed row must be applied; the audit reports it
        return None


def _dropped_roots(old: _Content, new: _Content) -> Iterator[str]:
    """Yield the content and the stripe map that a write releases.

    Content with another coding or fewer replicas counts as dropped too, so that the audit finds the surplus.
    """
    if old.cid and ((old.cid, old.coding) != (new.cid, new.coding) or new.replicas < old.replicas):
        yield old.cid
    if old.coding and old.coding.map and old.coding.map != (new.coding and new.coding.map):
        yield str(old.coding.map)


# --- claims --------------------------------------------------------------------------------------------
# Decides on the leader which of the writers that compete for a row goes next: the one that has waited longest.
#
# Without this, the writer that is closest to the leader would win every time. A writer whose transaction conflicts gets
# a *claim* on the rows that it read. Until it is back, younger writers may not change them (`buckets/fair_commits.py`).
#
# Claims only order writers, and preconditions alone keep the rows right. So a new leader starts without claims.

CLAIM_S = 2.0
"""How long a claim lasts if its writer does not come back."""


class _Claim(NamedTuple):
    names: frozenset[tuple[str, str, str]]
    """The kind, bucket and key of each row."""
    waiting_since_s: float
    until_s: float


class Claims:
    """The claims of all writers. A transaction without a `turn` is not held up."""

    def __init__(self) -> None:
        self._by_writer: dict[int, _Claim] = {}

    def decide(self, change: Txn, now_s: float, evaluate: Callable[[Txn], RowKey | None]) -> RowKey | None:
        """Return the result of `evaluate`, or CLAIMED if an older writer has claimed a row that would be written."""
        if change.turn is None:
            return evaluate(change)
        writer, since_s = change.turn.writer, now_s - change.turn.waited_ms / 1000
        self._by_writer.pop(writer, None)
        if self._by_writer and self._is_claimed(change, since_s, now_s):
            return CLAIMED
        conflict = evaluate(change)
        if conflict is not None and writer:
            names = frozenset(row_key[:3] for row_key in (conflict, *(row_key for row_key, _ in change.seen)))
            self._by_writer[writer] = _Claim(names, since_s, now_s + CLAIM_S)
        return conflict

    def _is_claimed(self, change: Txn, since_s: float, now_s: float) -> bool:
        self._by_writer = {writer: it for writer, it in self._by_writer.items() if it.until_s > now_s}
        written = {row_key[:3] for row_key, _ in change.rows}
        return any(it.waiting_since_s <= since_s and it.names & written for it in self._by_writer.values())
