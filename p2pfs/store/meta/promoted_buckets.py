"""Retains the versions of a promoted mirror when they are first changed, in the same Raft entry as the change.

So the mirror's history stays whole whatever the source's rules and keys do, and a promotion copies nothing.
"""

from __future__ import annotations

from p2pfs.core.buckets.rows import VERSION_KINDS
from p2pfs.core.meta.ledger import MAX_VALUE_BYTES, MIN_VERSION, MIRROR, Row, RowKey, Txn, value_of
from p2pfs.core.mirror import history
from p2pfs.core.mirror.records import PROMOTED, Mirror, load_record
from p2pfs.store.meta.ledger_reader import LedgerReader

MAX_MIRRORS = 16
"""A bucket is in the history of several if it was adopted and promoted again."""


class PromotedBuckets:
    """Serves one batch of changes. A bucket's marker is committed before the bucket becomes writable."""

    def __init__(self, reader: LedgerReader) -> None:
        self._reader = reader
        self._markers: dict[str, list[tuple[Mirror, Row]]] = {}

    def retained(self, change: Txn) -> dict[RowKey, str]:
        """Return the rows to add to a change."""
        rows: dict[RowKey, str] = {}
        for row_key, _ in change.rows:
            for mirror, marker in self._of(row_key.bucket) if row_key.kind in VERSION_KINDS else ():
                if (old := self._reader.row(row_key)) and old.seq <= marker.seq:
                    # The bucket has its own lock, so this one must not bind the mirror.
                    retained_key, value = history.retain(mirror, history.without_lock(old), value_of(marker)["epoch"])
                    if len(value) <= MAX_VALUE_BYTES:  # only an adopted row can be longer
                        rows[retained_key] = value
        return rows

    def _of(self, bucket: str) -> list[tuple[Mirror, Row]]:
        if bucket not in self._markers:
            markers = self._reader.after(RowKey(PROMOTED, "", bucket, MIN_VERSION), MAX_MIRRORS, bucket + "\0")
            found = ((self._reader.row(RowKey(MIRROR, "", value_of(it)["mirror"])), it) for it in markers)
            self._markers[bucket] = [(load_record(Mirror, row), marker) for row, marker in found if row]
        return self._markers[bucket]
