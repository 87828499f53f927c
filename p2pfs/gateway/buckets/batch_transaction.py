"""Combines many changes to one bucket into one ledger transaction, with optimistic concurrency control.

A `BatchTransaction` stands in for the ledger client. It caches the rows that are read and stages writes, which later
reads see. It commits only if every row that was looked up is unchanged.
"""

import functools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from p2pfs.buckets.rows import OBJECT, WireRow
from p2pfs.gateway.common.node_api.ledger import LedgerClient
from p2pfs.ledger.rows import (
    ABSENT,
    EXISTS,
    MAX_ROWS,
    MIN_VERSION,
    NEWCOMER,
    TOO_LARGE,
    Origin,
    RowKey,
    Txn,
    weight,
)

MAX_WEIGHT = 200 * 1024
"""With one more staged change, a transaction still fits into a batch of the Raft leader."""
SPARE_ROWS = 8
"""An upper bound on the rows that one staged change reads or writes."""
MAX_KEYS_PER_READ = 50
"""This many rows of the maximum size fit in one response from the node."""
PAGE = 100


class BatchTransaction:
    """A transaction for use by one greenlet and for one commit. Methods raise P2pfsError."""

    def __init__(self, ledger: LedgerClient) -> None:
        self._ledger = ledger
        self._rows: defaultdict[tuple[str, str, str], dict[RowKey, WireRow | None]] = defaultdict(dict)
        """The cached rows by kind, bucket and key, as first read or as staged."""
        self._scanned: dict[RowKey, RowKey | None] = {}
        """Maps an object key's first row key to the last one that is cached, or to None if all its rows are cached."""
        self._reads: dict[RowKey, int] = {}
        self._first: dict[str, RowKey] = {}
        self._writes: dict[RowKey, str | None] = {}
        self._read_weight = self._write_weight = 0
        self._origin: Origin | None = None
        self._is_synced = False
        self.has_too_many_events = False
        """Whether `commit` failed because the changes and their events do not fit in one Raft entry."""
        self.stamp_ms = ledger.stamp_ms
        self.confirmed_ms = functools.cache(lambda: ledger.confirmed_ms())  # an earlier time ends no retention early

    @property
    def is_full(self) -> bool:
        """Whether another change might exceed the ledger's limits."""
        return (
            max(len(self._reads), len(self._writes)) > MAX_ROWS - SPARE_ROWS
            or max(self._read_weight, self._write_weight) > MAX_WEIGHT
        )

    def prefetch(self, row_keys: Iterable[RowKey]) -> None:
        """Cache rows with few requests."""
        missing = [row_key for row_key in row_keys if row_key not in self._rows[row_key[:3]]]
        for row_key, row in zip(missing, self._fetch(missing), strict=True):
            self._rows[row_key[:3]][row_key] = row

    def rows_at(self, row_keys: Sequence[RowKey]) -> list[WireRow | None]:
        """Like `LedgerClient.rows_at`."""
        self.prefetch(row_keys)
        return list(map(self._read, row_keys))

    def pages(self, after: RowKey, size: int, until: str) -> Iterator[list[WireRow]]:
        """Like `LedgerClient.pages`, for the rows of one key."""
        assert until == after.key + "\0", "only the rows of one key are scanned"
        while page := self._scan(after, size):
            yield page
            after = RowKey(*page[-1][:4])

    def change(self, change: Txn) -> int:
        """Stage a change that is based on rows read through this transaction."""
        self._origin = change.origin
        for row_key, _ in change.seen:
            self._read(row_key)
        for row_key in change.first:  # only the first change of a key has read what is in the ledger
            if row_key.key not in self._first and RowKey(OBJECT, row_key.bucket, row_key.key) not in self._writes:
                self._first[row_key.key] = row_key
                self._read_weight += weight(row_key, None)
        for row_key, value in change.rows:
            self._write_weight += weight(row_key, value)
            self._writes[row_key] = value
            self._rows[row_key[:3]][row_key] = None if value is None else [*row_key, EXISTS, value]
        return 0

    def commit(self) -> bool:
        """Commit the staged changes. Return False, having written nothing, if a row that was read has changed."""
        if not self._writes:
            self._is_synced = False
            return list(map(_seq, self._fetch(list(self._reads)))) == list(self._reads.values())
        outcome = self._ledger.change(Txn(
            tuple(self._writes.items()), tuple(self._reads.items()), (), self._origin, tuple(self._first.values()),
            NEWCOMER,
        ))
        self.has_too_many_events = outcome == TOO_LARGE
        return not isinstance(outcome, RowKey)

    def _read(self, row_key: RowKey) -> WireRow | None:
        row = self._rows[row_key[:3]][row_key]
        if row_key not in self._writes and row_key not in self._reads:
            self._reads[row_key] = _seq(row)
            self._read_weight += weight(row_key, None)
        return row

    def _fetch(self, row_keys: Sequence[RowKey]) -> list[WireRow | None]:
        fetched: list[WireRow | None] = []
        for start in range(0, len(row_keys), MAX_KEYS_PER_READ):
            fetched += self._ledger.rows_at(row_keys[start : start + MAX_KEYS_PER_READ], allow_stale=self._is_synced)
            self._is_synced = True
        return fetched

    def _scan(self, after: RowKey, limit: int) -> list[WireRow]:
        cached, first = self._rows[after[:3]], after._replace(version=MIN_VERSION)
        while True:
            end = self._scanned.get(first, first)
            matches = sorted(
                (row for row_key, row in cached.items() if row and row_key > after and (end is None or row_key <= end)),
                key=lambda row: row[3],
            )
            if matches or end is None:
                return matches[:limit]
            self._read_page(end)

    def _read_page(self, after: RowKey) -> None:
        """Cache the next rows of a key, and those of later keys that the page covers: requests tend to be sorted.

        Versions are cached only after their key's `object` row, whose `seq` then shows whether one was added since.
        """
        kind, bucket, key, _ = after
        page = self._ledger.rows_after(after, PAGE)
        last = RowKey(*page[-1][:4]) if len(page) == PAGE else None
        ends = {key: last if last is not None and last.key == key else None}
        for row_kind, _, later in self._rows:
            if row_kind == OBJECT and key < later and (last is None or later < last.key):
                ends[later] = None
        self._scanned |= {RowKey(kind, bucket, name, MIN_VERSION): end for name, end in ends.items()}
        for row in page:
            if row[2] in ends:
                self._rows[kind, bucket, row[2]].setdefault(RowKey(*row[:4]), row)


def _seq(row: WireRow | None) -> int:
    return ABSENT if row is None else int(row[4])
