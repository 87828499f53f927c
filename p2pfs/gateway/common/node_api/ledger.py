"""Reads and changes the rows of the ledger, and tells the cluster's time."""

import time
from collections.abc import Iterator, Sequence

from p2pfs.buckets.gateway_verbs import CHANGE, CLOCK, ROWS, RowQuery, Rows
from p2pfs.buckets.names import is_bucket_name
from p2pfs.buckets.rows import BucketInfo, WireRow, bucket_row_key, to_bucket
from p2pfs.cluster.cluster_time import prefer_own
from p2pfs.formats.redundancy import Redundancy
from p2pfs.gateway.common.node_api.transport import Transport
from p2pfs.gateway.common.ttl_cache import TtlCache
from p2pfs.ledger.rows import RowKey, Txn

BUCKETS_PER_READ = 200
CLOCK_TTL_S = 1.0
"""How long the node's time is extrapolated with the monotonic clock before it is fetched again."""


class LedgerClient:
    """The requests ROWS and CHANGE, and the clock."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._clock_cache: TtlCache[float] = TtlCache(1)

    def rows(self, query: RowQuery, allow_stale: bool = False) -> Rows:
        """Send queries. They are linearizable, unless `allow_stale` lets this node's replica do."""
        return self._transport.call(ROWS, query._replace(is_old_enough=allow_stale))

    def rows_at(self, row_keys: Sequence[RowKey], allow_stale: bool = False) -> Sequence[WireRow | None]:
        """Read rows from one snapshot. A missing one is None."""
        return self.rows(RowQuery(places=row_keys), allow_stale).places

    def rows_after(
        self, after: RowKey, limit: int, until: str | None = None, allow_stale: bool = True
    ) -> list[WireRow]:
        """Read the next rows of a kind and bucket, up to the key `until`.

        By default this reads the node's replica, which an earlier linearizable read has brought up to date.
        """
        page = self.rows(RowQuery(after=after, limit=limit, until=until), allow_stale)
        rows = list(page.rows)
        while page.is_cut:
            page = self.rows(RowQuery(after=rows[-1][:4], limit=limit - len(rows), until=until), allow_stale)
            rows += page.rows
        return rows

    def pages(self, after: RowKey, size: int, until: str | None = None) -> Iterator[list[WireRow]]:
        """Yield all rows of `rows_after`, a page at a time."""
        while page := self.rows_after(after, size, until):
            yield page
            after = RowKey(*page[-1][:4])

    def find_bucket(self, name: str, allow_stale: bool = False) -> BucketInfo | None:
        """Read a bucket's settings, or return None if there is no such bucket."""
        row = self.rows_at([bucket_row_key(name)], allow_stale)[0] if is_bucket_name(name) else None
        return None if row is None else to_bucket(row)

    def local_buckets(self, after: str = "") -> Iterator[BucketInfo]:
        """Yield the buckets after a name from this node's replica, which needs no Raft leader."""
        for page in self.pages(bucket_row_key(after), BUCKETS_PER_READ):
            yield from map(to_bucket, page)

    def row_usage(self, kind: str, bucket: str) -> tuple[int, int]:
        """Return the number and the total bytes of a bucket's rows of one kind, from this node's replica."""
        count, size = self.rows(RowQuery(usage=[kind, bucket]), allow_stale=True).usage
        return count, size

    def bucket_policy(self, bucket: str) -> Redundancy:
        """Return the redundancy policy for new objects of a bucket."""
        return Redundancy(*self.rows(RowQuery(policy=bucket), allow_stale=True).policy)

    def stamp_ms(self) -> int:
        """Return the cluster time to record as the start of an age or a retention period."""
        offset_ms = self._clock_cache.get_or_fetch(
            "", lambda: self._transport.call(CLOCK, None).stamp_ms - time.monotonic() * 1000, CLOCK_TTL_S,
        )
        return prefer_own(time.time_ns() // 1_000_000, int(offset_ms + time.monotonic() * 1000))

    def confirmed_ms(self) -> int | None:
        """Return the time against which retention expires, or None until a majority of members confirms it."""
        return self._transport.call(CLOCK, None).confirmed_ms

    def change(self, change: Txn) -> int | RowKey:
        """Commit a ledger transaction. Return its sequence number, or the key of a row that changed since it was read.
        """
        return self._transport.call(CHANGE, change).outcome
