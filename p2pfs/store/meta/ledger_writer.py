"""Writes rows to the ledger's SQLite file and keeps their usage and digest consistent. Used by one native thread."""

# ruff: noqa: S608  SQL is built only from constants; every value is bound.
from __future__ import annotations

import collections
import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from p2pfs.core.meta.ledger import FIRST_VERSION, Change, Overlay, Row, RowKey
from p2pfs.core.meta.ledger_dump import DIGEST_MASK, row_checksum
from p2pfs.core.raft.log import AppliedState
from p2pfs.store import age_clock
from p2pfs.store.meta import ledger_schema as schema
from p2pfs.store.meta.ledger_reader import FORGOTTEN, STATEMENT_ROWS, Changed, Dropped, LedgerReader, values
from p2pfs.store.meta.ledger_schema import PLACE, with_checksum
from p2pfs.store.meta.quotas import Quotas

MARKS = "marks"
"""A `meta` key: for each day, the applied seq at its start."""


class Ledger(LedgerReader):
    """The ledger at `path`, created or migrated to the current format if necessary.

    Raises Corrupt, NoSpace, and Refused if another program or a newer version wrote the file.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path, may_create=True)
        try:
            with self._errors():
                self.found_format = schema.format_of(self._db, path)
                """The format on opening, or 0 if the file was missing or empty."""
                self._db.execute("PRAGMA journal_mode = WAL")
            if 0 < self.found_format < schema.SCHEMA:
                self.check_structure()  # otherwise the migration would give damaged data valid checksums
            if self.found_format < schema.SCHEMA:
                with self.writing(is_synced=self.found_format > 0):  # a new file has nothing to make durable yet
                    schema.upgrade(self._db, self.found_format)
        except BaseException:
            self._db.close()
            raise

    @contextmanager
    def writing(self, is_synced: bool = True) -> Iterator[None]:
        """Run the `with` block in a transaction. Unless it is synced, a power loss may undo it and later ones."""
        with self._errors():
            self._db.execute(f"PRAGMA synchronous = {'FULL' if is_synced else 'NORMAL'}")
            self._db.execute("BEGIN IMMEDIATE")
            try:
                yield
                self._db.execute("COMMIT")
            except BaseException:
                if self._db.in_transaction:
                    self._db.execute("ROLLBACK")
                raise

    def remember(self, notes: dict[str, str]) -> None:
        """Set metadata values. Call this inside `writing`."""
        self._insert("meta", [with_checksum(*note) for note in notes.items()])

    def note_level(self, level: AppliedState, with_terms: bool = True) -> None:
        """Record the applied state, inside `writing`. The terms can be left out: they may be many and rarely change."""
        self.remember({"level": json.dumps(level[:-1])} | ({"terms": json.dumps(level.terms)} if with_terms else {}))

    def decide(self, changes: Sequence[Change], seq: int) -> tuple[list[Row], list[RowKey | None]]:
        """Evaluate changes in order as entry `seq`. Return the resulting rows, and why each was rejected, or None."""
        places = {place for change in changes for place, _ in change.seen}
        before = {place: row.seq for place, row in self.rows_at(places).items()}
        overlay, quotas = Overlay(before, seq), Quotas(self.row, lambda *them: self.usage(*them).bytes)

        def take(change: Change) -> RowKey | None:
            return overlay.take(change, [it for it in change.empty if self.after(RowKey(*it, "", FIRST_VERSION), 1)])

        refused = [quotas.decide(change, take) for change in changes]
        return overlay.rows, refused

    def take(self, rows: Iterable[Row]) -> Changed:
        """Write rows, which must be ordered oldest first. Call this inside `writing`."""
        rows = list(rows)
        before = self._present({row.place for row in rows})
        now: dict[RowKey, Row] = {}
        usage: dict[tuple[str, str], list[int]] = collections.defaultdict(lambda: [0, 0])
        records: dict[RowKey, tuple[object, ...]] = {}
        taken, dropped, digests = [], [], {}
        digest, now_ms = self.digest, age_clock.stamp_ns() // 1_000_000
        for row in rows:
            old, content = now.get(row.place) or before.get(row.place), _content(row.value)
            counted = usage[row.place[:2]]
            if old is not None and old.value is not None:
                if old.seq >= row.seq:
                    continue
                was = _content(old.value)
                counted[0] -= 1
                counted[1] -= was.size
                digest -= row_checksum(old)
                if was.cid not in ("", content.cid):
                    dropped.append(Dropped(was.cid, now_ms))
            if row.value is None:
                records.pop(row.place, None)
            else:
                records[row.place] = (*row.place, row.seq, content.size, row.value, checksum := row_checksum(row))
                counted[0] += 1
                counted[1] += content.size
                digest += checksum
            now[row.place], digests[row.seq] = row, digest & DIGEST_MASK
            taken.append(row)
        gone = [row for row in taken if row.value is None]
        self._db.executemany(f"DELETE FROM rows WHERE ({PLACE}) = (?, ?, ?, ?)", [row.place for row in gone])
        self._insert("gone", [(*row.place, row.seq, row_checksum(row)) for row in gone])
        self._insert("rows", list(records.values()))
        self.keep_dropped(dropped)
        self._insert("usage", [
            with_checksum(*of, *map(sum, zip(self.usage(*of), more, strict=True))) for of, more in usage.items()
        ])
        self.remember({schema.DIGEST: str(digest & DIGEST_MASK)})
        return Changed(taken, dropped, list(digests.items()))

    def keep_dropped(self, dropped: Iterable[Dropped]) -> None:
        """Record dropped content. Call this inside `writing`."""
        self._insert("dropped", [with_checksum(*it) for it in dropped])

    def clear(self) -> None:
        """Remove all rows. Call this inside `writing`."""
        for table in ("rows", "gone", "usage"):
            self._db.execute(f"DELETE FROM {table}")
        self.remember({schema.DIGEST: "0"})

    def _insert(self, table: str, rows: Sequence[tuple[Any, ...]]) -> None:
        """Insert many rows per statement, because this thread must reacquire the GIL after each statement."""
        for first in range(0, len(rows), STATEMENT_ROWS):
            some = rows[first : first + STATEMENT_ROWS]
            self._db.execute(f"INSERT OR REPLACE INTO {table} {values(some)}", [*chain(*some)])

    def forget(self, now_ms: int, grace_ms: int, days: int) -> None:
        """Purge records of dropped content after `grace_ms`, and tombstones after `days` days."""
        day = now_ms // (24 * 3600 * 1000)
        marks: dict[str, int] = json.loads(self.recall(MARKS) or "{}")
        marks.setdefault(str(day), self.level.seq)
        past = [seq for of, seq in marks.items() if int(of) <= day - days]
        with self.writing(is_synced=False):
            self._db.execute("DELETE FROM dropped WHERE at_ms < ?", (now_ms - grace_ms,))
            if past:
                self._db.execute("DELETE FROM gone WHERE seq <= ?", (max(past),))
                self.remember({FORGOTTEN: str(max(*past, int(self.recall(FORGOTTEN) or 0)))})
            self.remember({MARKS: json.dumps({of: seq for of, seq in marks.items() if int(of) > day - days})})


class _Content(NamedTuple):
    cid: str
    size: int


def _content(value: str | None) -> _Content:
    found = {} if value is None else json.loads(value)
    cid, size = found.get("cid", ""), found.get("size", 0)
    return _Content(cid if isinstance(cid, str) else "", size if type(size) is int else 0)
