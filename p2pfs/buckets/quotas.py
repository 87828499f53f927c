"""Enforces the size quotas of buckets when ledger changes are evaluated."""

import collections
import json

from p2pfs.buckets.rows import BUCKET, OBJECT, PART, VERSION
from p2pfs.ledger.rows import FULL, RowKey, Txn
from p2pfs.ledger.storage.transaction_hooks import Batch, Trigger


class Quotas(Trigger):
    """Rejects a change that would exceed a bucket's quota, with `RowKey(FULL, bucket)`."""

    def __init__(self, batch: Batch) -> None:
        super().__init__(batch)
        self._limits: dict[str, int] = {}
        self._used: collections.Counter[str] = collections.Counter()
        self._growth: collections.Counter[str] = collections.Counter()

    def reject(self, change: Txn) -> RowKey | None:
        """See `Trigger`."""
        self._growth.clear()
        for row_key, value in change.rows:
            if row_key.kind in (OBJECT, VERSION, PART) and self._limit(row_key.bucket):
                old = self._batch.stored(row_key)
                self._growth[row_key.bucket] += _size(value) - _size(None if old is None else old.value)
        for bucket, size in self._growth.items():
            if size > 0 and self._used[bucket] + size > self._limit(bucket):
                return RowKey(FULL, bucket)
        return None

    def accept(self) -> None:
        """See `Trigger`."""
        if self._growth:
            self._used.update(self._growth)

    def _limit(self, bucket: str) -> int:
        """Return the bucket's quota in bytes, or 0 if it has none."""
        if bucket not in self._limits:
            row = self._batch.stored(RowKey(BUCKET, "", bucket))
            quota = json.loads(row.value).get("quota", 0) if row is not None and row.value else 0
            self._limits[bucket] = quota if type(quota) is int else 0
            if quota:
                self._used[bucket] = sum(self._batch.reader.usage(it, bucket).bytes for it in (OBJECT, VERSION, PART))
        return self._limits[bucket]


def _size(value: str | None) -> int:
    size = json.loads(value).get("size", 0) if value else 0
    return size if type(size) is int else 0
