"""Salvages the readable parts of a damaged ledger file. Damage never raises an error here."""

# ruff: noqa: S608  SQL is built only from constants; every value is bound.
import contextlib
import json
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from p2pfs import errors
from p2pfs.ledger.raft.log import LogEntry
from p2pfs.ledger.rows import Row
from p2pfs.ledger.storage import ledger_schema as schema
from p2pfs.ledger.storage.ledger_dump import DIGEST_MASK, row_checksum
from p2pfs.ledger.storage.ledger_journal import JournalState
from p2pfs.ledger.storage.ledger_schema import KEY_COLUMNS
from p2pfs.ledger.storage.reader import DroppedContent, LedgerReader

_UNREADABLE = (errors.Corrupt, errors.InternalError, errors.ProtocolError, ValueError)


class SalvageReader(LedgerReader):
    """A reader that tolerates damage. Raises NoSpace if the file cannot be opened."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, may_create=True)
        self._db.text_factory = lambda data: data.decode(errors="replace")  # the checksum then rejects the record
        self._failures = 0
        self._has_checksums = list(self._until_damage("PRAGMA user_version")) != [(1,)]

    def state(self) -> JournalState | None:
        """Return the recorded applied state and digest, or None if they are damaged or the ledger was never used."""
        with contextlib.suppress(*_UNREADABLE):
            self._select(f"SELECT {schema.columns('meta')} FROM meta")
            if (applied := self.applied).voters:
                return JournalState(applied, self.digest)
        return None

    def log(self) -> tuple[LogEntry, ...] | None:
        """Return the Raft log, or None if it is damaged."""
        with contextlib.suppress(*_UNREADABLE):
            return self.entries()
        return None

    def meta(self, key: str) -> str:
        """Return a metadata value, or "" if it is missing or damaged."""
        with contextlib.suppress(*_UNREADABLE):
            return self.get_meta(key) or ""
        return ""

    def has_all_rows(self) -> bool:
        """Return whether all rows are readable and match the digest."""
        with contextlib.suppress(*_UNREADABLE):
            return sum(map(row_checksum, self.all_rows())) & DIGEST_MASK == self.digest
        return False

    def intact_dropped(self) -> Iterator[DroppedContent]:
        """Yield the intact records of dropped content, by CID."""
        return (DroppedContent(*record[:2]) for record in self._intact("dropped", "ORDER BY cid"))

    def intact_rows(self) -> Iterator[Row]:
        """Yield the intact tombstones, then the intact rows. Some may repeat."""
        for table in ("gone", "rows"):
            for record in self._around_damage(table):
                with contextlib.suppress(*_UNREADABLE):
                    row = Row.from_wire(list(record[:6]))
                    json.loads(row.value or "{}")
                    yield row

    def _around_damage(self, table: str) -> Iterator[tuple[Any, ...]]:
        """Scan a table. If a damaged page ends the scan, also scan from the other end and through the index."""
        failures = self._failures
        yield from self._intact(table, f"ORDER BY {KEY_COLUMNS}")
        if self._failures == failures:
            return
        yield from self._intact(table, "ORDER BY kind DESC, bucket DESC, key DESC, version DESC")
        for row_key in self._until_damage(f"SELECT {KEY_COLUMNS} FROM {table} INDEXED BY {table}_by_seq ORDER BY seq"):
            yield from self._intact(table, f"WHERE ({KEY_COLUMNS}) = (?, ?, ?, ?)", *row_key)

    def _intact(self, table: str, clause: str, *args: Any) -> Iterator[tuple[Any, ...]]:
        columns = schema.columns(table) if self._has_checksums else schema.CHECKSUMMED[table]
        records = self._until_damage(f"SELECT {columns} FROM {table} {clause}", *args)
        return filter(schema.is_intact, records) if self._has_checksums else records

    def _until_damage(self, query: str, *args: Any) -> Iterator[tuple[Any, ...]]:
        try:
            yield from self._db.execute(query, args)
        except (sqlite3.DatabaseError, UnicodeDecodeError):
            self._failures += 1
