"""Fuzz targets for bucket backups: the lines of a ledger dump, a whole dump, and the rows that a client loads."""

import io
import json

from p2pfs import errors
from p2pfs.backup.dump_and_load import parse_rows
from p2pfs.client.backup.dump_reader import Dump, temporary_database
from p2pfs.ledger.rows import Row, RowKey, Txn
from p2pfs.ledger.storage import ledger_dump
from p2pfs.ledger.storage.ledger_dump import DumpCheckpoint
from p2pfs.protocol import wire
from p2pfs.restore import ledger_merge
from p2pfs.restore.verbs import ConflictsRequest, LoadRequest


class MemoryTable:
    """A ledger in a dict."""

    def __init__(self) -> None:
        self.rows: dict[RowKey, Row] = {}
        self._seq = 0

    def row(self, row_key: RowKey) -> Row | None:
        """See `ledger_merge.FakeLedger`."""
        return self.rows.get(row_key)

    def after(self, row_key: RowKey, limit: int, until: str | None = None) -> list[Row]:
        """See `ledger_merge.FakeLedger`."""
        keys = (it for it in self.rows if it[:2] == row_key[:2] and it > row_key and (until is None or it.key < until))
        return [self.rows[it] for it in sorted(keys)[:limit]]

    def apply(self, change: Txn) -> None:
        """Apply a transaction that was planned against the current rows."""
        assert all(seq == (self.rows[row_key].seq if row_key in self.rows else 0) for row_key, seq in change.seen)
        self._seq += 1
        for row_key, value in change.rows:
            if value is None:
                del self.rows[row_key]
            else:
                self.rows[row_key] = Row(row_key, self._seq, value)


def parse_line(data: bytes) -> Row | DumpCheckpoint:
    """Mutations rarely keep a checksum right, so a row also gets a try with the right one."""
    try:
        return ledger_dump.parse_line(data)
    except errors.Corrupt:
        try:
            *fields, _ = json.loads(data)
        except (ValueError, TypeError, RecursionError):
            raise errors.Corrupt("not a row") from None
        return ledger_dump.parse_line(json.dumps([*fields, ledger_dump.checksum(*fields)]).encode())


def check_line(line_item: Row | DumpCheckpoint) -> None:
    """Check that the line round-trips."""
    write = ledger_dump.checkpoint_line if isinstance(line_item, DumpCheckpoint) else ledger_dump.row_line
    line = write(line_item)  # type: ignore[arg-type]
    assert write(ledger_dump.parse_line(line)) == line  # type: ignore[arg-type]


def parse_dump(data: bytes) -> list[Row]:
    """Return all rows that an import would accept."""
    with temporary_database() as db:
        return list(Dump(db, io.BytesIO(data)).rows())


def parse_conflicts(data: bytes) -> ledger_merge.Scope:
    """Parse the body of CONFLICTS, and its scope."""
    return ledger_merge.Scope.parse(wire.decode_body(ConflictsRequest, data).scope)


def parse_load(data: bytes) -> list[Row]:
    """Parse the body of a LOAD and validate every row."""
    rows = parse_rows(wire.decode_body(LoadRequest, data).rows)
    for row in rows:
        ledger_merge.describe(row)
        ledger_merge.check(row)
    return rows


def check_load(rows: list[Row]) -> None:
    """Check that valid rows can be merged in any order and leave valid rows."""
    table = MemoryTable()
    for row in rows:
        table.apply(
            Txn.from_wire(ledger_merge.plan_write(table, row, ledger_merge.MergePolicy(True, True)).change.to_wire())
        )
    for row in table.rows.values():
        ledger_merge.check(row)
