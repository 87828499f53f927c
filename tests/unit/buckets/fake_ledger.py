"""A ledger in a dict."""

import json
from collections.abc import Callable
from itertools import count
from typing import Any

from p2pfs.buckets.bucket_objects import read_versions
from p2pfs.buckets.gateway_verbs import RowQuery, Rows
from p2pfs.buckets.rows import VERSION
from p2pfs.gateway.common.node_api.ledger import LedgerClient
from p2pfs.ledger.rows import ABSENT, Row, RowKey, Txn

NAME = "b-1"


def versions_response(ledger: LedgerClient, query: tuple[str, str, int, int, str | None]) -> Rows:
    """Answer the query `versions` of ROWS from a fake's scans."""
    bucket, key, before, limit, until = query
    page = read_versions(ledger.rows_after, bucket, key, before, limit, until)
    return Rows(versions=page, has_more=len(page) == limit)


class FakeLedger(LedgerClient):
    """An in-memory ledger with the interface that the gateway uses."""

    def __init__(self) -> None:
        self.table: dict[RowKey, Row] = {}
        self.rows_read = 0
        """Number of rows returned by scans."""
        self._seqs = count(1)
        self.rival: Callable[[], object] | None = None
        """A concurrent operation to run before the next change."""
        self.early_rival: Callable[[], object] | None = None
        """A concurrent operation to run before the next lookup of an older version."""

    def stamp_ms(self) -> int:
        return 1000

    def rows(self, query: RowQuery, allow_stale: bool = False) -> Rows:
        if query.places is not None:
            if self.early_rival is not None and query.places[-1][0] == VERSION:
                rival, self.early_rival = self.early_rival, None
                rival()
            return Rows([self._wire(self.table.get(RowKey(*row_key))) for row_key in query.places])
        if query.versions:
            return versions_response(self, query.versions)
        if not query.after:
            return Rows()
        after = [row.to_wire() for row in self.after(RowKey(*query.after), query.until)][: query.limit]
        self.rows_read += len(after)
        return Rows(rows=after)

    @staticmethod
    def _wire(row: Row | None) -> list[Any] | None:
        return None if row is None else row.to_wire()

    def after(self, row_key: RowKey, until: str | None = None) -> list[Row]:
        return [
            self.table[it] for it in sorted(self.table) if it[:2] == row_key[:2] and it > row_key
            and (until is None or it.key < until)
        ]

    def change(self, change: Txn) -> int | RowKey:
        rival, self.rival = self.rival, None
        if rival is not None:
            rival()
        for row_key, seq in change.seen:
            actual = self.table[row_key].seq if row_key in self.table else ABSENT
            if actual != seq and not (seq == -1 and actual):
                assert rival is not None
                return row_key
        self.write(change.rows)
        return 1

    def write(self, changed: Any) -> None:
        seq = next(self._seqs)
        for row_key, value in changed:
            self.table.pop(row_key, None)
            if value is not None:
                self.table[row_key] = Row(row_key, seq, value)

    @property
    def values(self) -> dict[RowKey, Any]:
        return {row_key: json.loads(row.value or "") for row_key, row in self.table.items()}
