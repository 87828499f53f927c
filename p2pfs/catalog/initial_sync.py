"""Fills the catalog of a new node in bulk, from the pages of a peer's catalog in key order (docs/internals/CATALOG.md).

A page is merged like any other records, so a load may stop anywhere. It proves nothing about completeness: only the
comparison of digests that follows it sets a watermark.
"""

import logging
import time
from collections.abc import Iterator

from p2pfs import errors, green
from p2pfs.catalog.pins import Pin, in_batches
from p2pfs.catalog.replicated_catalog import BATCH, ReplicatedCatalog
from p2pfs.catalog.verbs import CATALOG, PinBatch
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.net.client_connection import Connection

log = logging.getLogger(__name__)

MIN_RECORDS = 1000
"""A smaller catalog is left to anti-entropy."""
PAGE_RECORDS = 10_000
"""The most records in a CATALOG response, which is loaded in one transaction."""
PAGE_BYTES = 4 * 1024 * 1024
"""A response ends with the part that reaches this size."""
PAGE_S = 30.0
"""Time limit of a response."""
MAX_FAILURES = 3
"""After this many failed requests, anti-entropy does the rest."""


def is_worthwhile(records: int, source_records: int) -> bool:
    """Return whether a catalog of this size should load a snapshot of the source's: if it has less than half."""
    return source_records >= MIN_RECORDS and 2 * records < source_records


class SnapshotLoader:
    """Loads one snapshot, from one peer at a time. After an interruption, any peer continues from the last key."""

    def __init__(self, replicated_catalog: ReplicatedCatalog) -> None:
        self._replicated_catalog = replicated_catalog
        self._catalog = replicated_catalog.catalog
        self._lock = green.Semaphore(1)
        self._last: Pin | None = None
        self._is_done = False
        self._failures = 0

    @property
    def records(self) -> int:
        """The number of records in the local catalog."""
        return sum(self._catalog.counts())

    @property
    def is_possible(self) -> bool:
        """Whether this node would load a snapshot of a large enough catalog.

        A catalog that has purged tombstones never does, because it must check each pin for a removal that it forgot.
        """
        catalog = self._catalog
        return not (self._is_done or self._failures >= MAX_FAILURES or catalog.is_full or catalog.digests().purged_ms)

    def load(self, peer: PeerClient, peer_records: int, deadline: float) -> bool:
        """Load what is left of a snapshot if that is worthwhile, or wait for another sync that does. Raises P2pfsError.

        Returns False if `deadline` has passed and there is more to load.
        """
        if not self._lock.acquire(timeout=max(0.0, deadline - time.monotonic())):
            return False
        try:
            is_resumed = self._last is not None and peer_records >= MIN_RECORDS
            if is_resumed or is_worthwhile(self.records, peer_records):
                while self.is_possible:
                    if time.monotonic() > deadline:
                        return False
                    self._load_page(peer)
            return True
        except errors.P2pfsError:
            self._failures += 1
            raise
        finally:
            self._lock.release()

    def _load_page(self, peer: PeerClient) -> None:
        with green.deadline(PAGE_S, "reading a page of the catalog's snapshot"):
            page = peer.call("catalog", self._read_page)
        if not page:
            log.info("loaded a snapshot of the catalog from %s: %d records", peer.member.name, self.records)
            self._is_done = True
            return
        if self._last is not None and _order(page[-1]) <= _order(self._last):
            raise errors.ProtocolError("a page of the catalog's snapshot does not follow the previous one")
        if self.is_possible:
            self._replicated_catalog.merge(page, is_bulk=True)
        self._last = page[-1]

    def _read_page(self, connection: Connection) -> list[Pin]:
        page: list[Pin] = []
        bytes_left = PAGE_BYTES

        def add(part: PinBatch) -> None:
            nonlocal bytes_left
            page.extend(self._replicated_catalog.parse_records(part))
            if bytes_left <= 0 or len(page) > PAGE_RECORDS:
                raise errors.TooBig("a page of the catalog's snapshot is too large")
            bytes_left -= len(part.body)

        connection.call_streaming(CATALOG, PinBatch.of([self._last] if self._last else []), add)
        return page


def page_after(replicated_catalog: ReplicatedCatalog, last: Pin | None) -> Iterator[PinBatch]:
    """Yield the parts of the page that follows a record, or of the first one."""
    records_left, bytes_left = PAGE_RECORDS, PAGE_BYTES
    while records_left and bytes_left > 0:
        records = replicated_catalog.run(replicated_catalog.catalog.records_after, last, min(BATCH, records_left))
        records = next(in_batches(records, BATCH), [])
        if not records:
            break
        yield (part := PinBatch.of(records))
        last, records_left, bytes_left = records[-1], records_left - len(records), bytes_left - len(part.body)


def _order(pin: Pin) -> tuple[bytes, bytes, int]:
    """Return the key as SQLite compares it."""
    return pin.cid.encode(), pin.name.encode(), pin.serial
