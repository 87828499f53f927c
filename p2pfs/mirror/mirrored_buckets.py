"""Guards the buckets of mirrors, on the Raft leader.

Only its mirror may change a mirrored bucket. After a promotion, each version is retained when it is first changed. So
the mirror's history stays whole whatever the source's rules and keys do, and a promotion copies nothing.
"""

from collections.abc import Iterable

from p2pfs.buckets.mirror_write_guard import violated_claim
from p2pfs.buckets.rows import VERSION_KINDS
from p2pfs.ledger.rows import MAX_VALUE_BYTES, MIN_VERSION, MIRROR, Row, RowKey, Txn, value_of, weight
from p2pfs.ledger.storage.transaction_hooks import Batch, Trigger
from p2pfs.mirror import point_in_time
from p2pfs.mirror.records import PROMOTED, Mirror, load_record

MAX_MIRRORS = 16
"""A bucket is in the history of several if it was adopted and promoted again."""


class MirroredBuckets(Trigger):
    """A promoted bucket's marker is committed before the bucket becomes writable."""

    def __init__(self, batch: Batch) -> None:
        super().__init__(batch)
        self._reader = batch.reader
        self._markers: dict[str, list[tuple[Mirror, Row]]] = {}
        self._replaced: dict[RowKey, str] = {}
        self._retained: dict[RowKey, str] = {}

    def prepare(self, change: Txn) -> int:
        """See `Trigger`."""
        self._replaced = self._to_retain(change)
        return sum(weight(*row) for row in self._replaced.items())

    def reject(self, change: Txn) -> RowKey | None:
        """See `Trigger`."""
        return violated_claim(change, self._batch.current)

    def accept(self) -> None:
        """See `Trigger`."""
        self._retained |= self._replaced

    def rows(self) -> Iterable[tuple[RowKey, str]]:
        """See `Trigger`."""
        return self._retained.items()

    def _to_retain(self, change: Txn) -> dict[RowKey, str]:
        rows: dict[RowKey, str] = {}
        for row_key, _ in change.rows:
            for mirror, marker in self._of(row_key.bucket) if row_key.kind in VERSION_KINDS else ():
                if (old := self._reader.row(row_key)) and old.seq <= marker.seq:
                    # The bucket has its own lock, so this one must not bind the mirror.
                    retained_key, value = point_in_time.retain(
                        mirror, point_in_time.without_lock(old), value_of(marker)["epoch"]
                    )
                    if len(value) <= MAX_VALUE_BYTES:  # only an adopted row can be longer
                        rows[retained_key] = value
        return rows

    def _of(self, bucket: str) -> list[tuple[Mirror, Row]]:
        if bucket not in self._markers:
            markers = self._reader.after(RowKey(PROMOTED, "", bucket, MIN_VERSION), MAX_MIRRORS, bucket + "\0")
            found = ((self._reader.row(RowKey(MIRROR, "", value_of(it)["mirror"])), it) for it in markers)
            self._markers[bucket] = [(load_record(Mirror, row), marker) for row, marker in found if row]
        return self._markers[bucket]
