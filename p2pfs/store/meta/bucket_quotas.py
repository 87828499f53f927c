"""Enforces the size quotas of buckets when ledger changes are evaluated."""

from __future__ import annotations

import collections
import json
from collections.abc import Callable

from p2pfs.core.buckets.rows import BUCKET, OBJECT, PART, VERSION
from p2pfs.core.meta.ledger import FULL, Row, RowKey, Txn


class Quotas:
    """Tracks bucket usage across a batch of changes that are evaluated in order."""

    def __init__(self, row: Callable[[RowKey], Row | None], used: Callable[[str, str], int]) -> None:
        """`row` looks up a stored row. `used` returns the bytes used by one kind of row in a bucket."""
        self._row = row
        self._used_by = used
        self._limits: dict[str, int] = {}
        self._used: collections.Counter[str] = collections.Counter()

    def decide(self, change: Txn, evaluate: Callable[[Txn], RowKey | None]) -> RowKey | None:
        """Return the result of `evaluate`, or `RowKey(FULL, bucket)` if the change would exceed a bucket's quota."""
        growth: dict[str, int] = collections.defaultdict(int)
        for row_key, value in change.rows:
            if row_key.kind in (OBJECT, VERSION, PART) and self._limit(row_key.bucket):
                old = self._row(row_key)
                growth[row_key.bucket] += _size(value) - _size(None if old is None else old.value)
        for bucket, size in growth.items():
            if size > 0 and self._used[bucket] + size > self._limit(bucket):
                return RowKey(FULL, bucket)
        rejection = evaluate(change)
        if growth and rejection is None:
            self._used.update(growth)
        return rejection

    def _limit(self, bucket: str) -> int:
        """Return the bucket's quota in bytes, or 0 if it has none."""
        if bucket not in self._limits:
            row = self._row(RowKey(BUCKET, "", bucket))
            quota = json.loads(row.value).get("quota", 0) if row is not None and row.value else 0
            self._limits[bucket] = quota if type(quota) is int else 0
            if quota:
                self._used[bucket] = sum(self._used_by(it, bucket) for it in (OBJECT, VERSION, PART))
        return self._limits[bucket]


def _size(value: str | None) -> int:
    size = json.loads(value).get("size", 0) if value else 0
    return size if type(size) is int else 0
