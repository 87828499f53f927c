"""Lists the roots for garbage collection: the catalog's pins and the objects in buckets.

Ledger rows with content are presented as pins, so that the same audit, repair and garbage collection serve both.
"""

import contextlib
import json
from collections.abc import Callable, Container, Iterable, Iterator
from operator import methodcaller
from pathlib import Path
from typing import NamedTuple

import xxhash

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.hlc import stamp_of
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.redundancy import Coding, Redundancy, is_map_cid
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import MAX_SEQ, Row
from p2pfs.ledger.storage.reader import DroppedContent, WriteResult

ORIGIN = "ledger"
PURGE_PAGE = 1000
_MAP_PREFIX = "bagu"
"""How a CID with the codec of stripe maps begins."""


class RootsPage(NamedTuple):
    """A page of ledger rows. A change is never split across pages."""

    pins: list[Pin]
    rows: int
    """The number of rows, including those without content."""
    up_to: int
    """The sequence number of the last change."""


class RootSources(NamedTuple):
    """Where the roots are read from. When it changes, roots may appear, vanish or differ without any notice."""

    catalog: Path | None
    """Where the last damaged catalog was moved to."""
    ledger: int
    """The ledger's generation."""
    replicas: int
    """`[cluster] replicas`, which objects follow."""


class Position(NamedTuple):
    """Identifies the roots at one moment, also after a restart."""

    fingerprint: str
    """Covers the ledger's history and `[cluster] replicas`."""
    seq: int
    digest: int
    """That of the ledger's rows after the change `seq`."""
    partitions: list[int]
    """The digests of the catalog's partitions."""

    def leads_to(self, later: Position) -> bool:
        """Return whether `later` adds only the ledger's rows after `seq`, and pins in the partitions that differ."""
        return self.fingerprint == later.fingerprint and (self[1:3] == later[1:3] or self.seq < later.seq)


class GcRoots:
    """Reads the roots from the catalog and the ledger, for use from greenlets."""

    def __init__(
        self,
        replicated_catalog: ReplicatedCatalog,
        raft_node: RaftNode,
        refresh: Callable[[], None],
        replicas: Callable[[], int],
        check_complete: Callable[[], None] = lambda: None,
        catch_up: Callable[[], None] = lambda: None,
    ) -> None:
        """`refresh` brings the local ledger up to date with all members. `check_complete` verifies that `ledger_pages`
        visits every row. `catch_up` waits only for the changes that the leader has. All raise P2pfsError.

        `replicas` returns the cluster's setting. Objects follow it, however few members existed when they were written.
        """
        self.replicated_catalog = replicated_catalog
        self.refresh = refresh
        self.check_complete = check_complete
        self.catch_up = catch_up
        self._raft_node = raft_node
        self._replicas = replicas

    def changed_by(self, result: WriteResult) -> list[Pin]:
        """Return the roots that a write to the ledger has added and removed. This does not block."""
        return [*rows_as_pins(result.rows, self._replicas()), *map(dropped_pin, result.dropped)]

    @property
    def count(self) -> int:
        """The approximate number of roots."""
        return (
            self.replicated_catalog.run(self.replicated_catalog.catalog.counts).live
            + self._raft_node.read_any(lambda it: it.total_usage()).rows
        )

    def live(self, limit: int) -> Iterator[list[Pin]]:
        """Yield all live roots, in pages of about `limit`."""
        yield from self.pinned(limit)
        yield from (page.pins for page in self.ledger_pages(0, MAX_SEQ, limit))

    def pinned(self, limit: int, after: Pin | None = None) -> Iterator[list[Pin]]:
        """Yield the catalog's live pins, in pages."""
        while page := self.replicated_catalog.run(self.replicated_catalog.catalog.pins, after, limit):
            yield page
            after = page[-1]

    def ledger_pages(self, after: int, up_to: int, limit: int) -> Iterator[RootsPage]:
        """Yield the ledger rows that remain from the changes in this range, oldest first."""
        while rows := self._raft_node.read_any(methodcaller("written", after, up_to, limit)):
            after = rows[-1].seq
            yield RootsPage(list(rows_as_pins(rows, self._replicas())), len(rows), after)

    def count_ledger_rows(self, after: int, up_to: int) -> int:
        """Return the number of rows that `ledger_pages` would read."""
        return self._raft_node.read_any(lambda it: it.count_written(after, up_to))

    @property
    def complete_up_to(self) -> int:
        """Up to this change, the rows from `ledger_pages` can only shrink, as long as `sources` stay the same."""
        return self._raft_node.complete_up_to

    @property
    def sources(self) -> RootSources:
        """Where the roots are read from now. Native threads may read it."""
        return RootSources(self.replicated_catalog.catalog.quarantined, self._raft_node.generation, self._replicas())

    @property
    def position(self) -> Position | None:
        """The current position, or None while some roots may be unknown. Needs no I/O."""
        catalog, raft_node = self.replicated_catalog.catalog, self._raft_node
        digest = raft_node.digest_at(raft_node.applied.seq)
        if digest is None or catalog.is_damaged or catalog.lacks_records():
            return None
        fingerprint = xxhash.xxh3_128_hexdigest(repr((raft_node.ledger.history, self._replicas())).encode())
        return Position(fingerprint, raft_node.applied.seq, digest, self.replicated_catalog.announced_digests)

    def between(self, earlier: Position, later: Position, limit: int) -> Iterator[list[Pin]]:
        """Yield pages with all records that `later` adds, and some older pins."""
        yield from (page.pins for page in self.ledger_pages(earlier.seq, later.seq, limit))
        yield from self.pins_since(earlier)

    def pins_since(self, earlier: Position) -> Iterator[list[Pin]]:
        """Yield the records of each partition of the catalog that has changed."""
        catalog = self.replicated_catalog.catalog
        for number, (before, now) in enumerate(zip(earlier.partitions, catalog.digests().buckets, strict=True)):
            if before != now:
                yield self.replicated_catalog.run(catalog.bucket, number)

    def files(self) -> str:
        """Identify the files of the catalog and the ledger, or return an empty string. Rebuilding one changes that."""
        try:
            return f"{self.replicated_catalog.catalog.path.stat().st_ino} {self._raft_node.ledger.fingerprint()}"
        except (OSError, errors.P2pfsError):
            return ""

    def removed(self, since_ms: int, limit: int) -> Iterator[list[Pin]]:
        """Yield the roots that were removed since `since_ms`, and the stripe maps that were replaced, as tombstones."""
        run, catalog = self.replicated_catalog.run, self.replicated_catalog.catalog
        page: list[Pin] = []
        while page := run(catalog.removed_since, since_ms, page[-1] if page else None, limit):
            yield page
        for read in (self._dropped_by_catalog, self._dropped_by_ledger):
            last = ""
            while dropped := read(since_ms, last, limit):
                yield list(map(dropped_pin, dropped))
                last = dropped[-1].cid

    def dropped_maps(self, after: str, limit: int) -> list[CID]:
        """Return a page of the stripe maps that have lost their record without a tombstone, by CID as text."""
        after = max(after, _MAP_PREFIX)
        found = {it.cid for read in (self._dropped_by_catalog, self._dropped_by_ledger) for it in read(0, after, limit)}
        return [CID.parse(it) for it in sorted(found)[:limit] if it.startswith(_MAP_PREFIX)]

    def purge_dropped_maps(self, until_ms: int, marked: Callable[[Iterable[Multihash]], Container[Multihash]]) -> None:
        """Forget those of the catalog that a sweep has found to be no longer needed.

        It has not examined a map that is `marked` in its live set: the record may have lost only after the walk.
        """
        last = ""
        with contextlib.suppress(errors.NoSpace):  # the next sweep tries again
            while page := self._dropped_by_catalog(0, last, PURGE_PAGE):
                old, last = {CID.parse(it.cid).multihash: it.cid for it in page if it.at_ms < until_ms}, page[-1].cid
                kept = marked(old)
                gone = [cid for block, cid in old.items() if block not in kept]
                self.replicated_catalog.run(self.replicated_catalog.catalog.purge_dropped_maps, gone, until_ms)

    def _dropped_by_catalog(self, since_ms: int, after: str, limit: int) -> list[DroppedContent]:
        rows = self.replicated_catalog.run(self.replicated_catalog.catalog.dropped_maps, since_ms, after, limit)
        return [DroppedContent(*it) for it in rows]

    def _dropped_by_ledger(self, since_ms: int, after: str, limit: int) -> list[DroppedContent]:
        return self._raft_node.read_any(lambda it: it.dropped(since_ms, after, limit))


def rows_as_pins(rows: Iterable[Row], replicas: int) -> Iterator[Pin]:
    """Yield a pin with at least `replicas` replicas for each row that has content, unless it has parity."""
    with_content = [(row.row_key, row.value) for row in rows if row.value is not None and '"cid"' in row.value]
    values = json.loads(f"[{','.join(value for _, value in with_content)}]")  # parsing a page at once is twice as fast
    for (row_key, _), value in zip(with_content, values, strict=True):
        if "cid" not in value:  # only a tag or user metadata has that name
            continue
        name = f"{row_key.bucket}/{row_key.key}"
        try:
            coding = Coding.parse(value["coding"]) if "coding" in value else None
            least = coding.policy.replicas if coding and not coding.is_pending else replicas
            yield Pin(
                CID.parse(value["cid"]), name, value.get("size", 0), None,
                max(least, value.get("replicas", 1)), value.get("blocks", 1), value.get("at", 0) // 1000, 0, ORIGIN,
                coding=coding,
            )
        except (errors.BadCid, errors.ProtocolError, KeyError, TypeError) as error:
            raise errors.Corrupt(f"the ledger row of {name!r} has no valid content reference: {error}") from None


def dropped_pin(dropped: DroppedContent) -> Pin:
    """Return a tombstone for content, or for a stripe map, that no row references any more."""
    cid, stamp = CID.parse(dropped.cid), stamp_of(dropped.at_ms)
    coding = Coding(Redundancy.of_replicas(1), cid, is_pending=True) if is_map_cid(cid) else None
    return Pin(cid, "", 0, None, 1, 1, dropped.at_ms // 1000, stamp, ORIGIN, removed=True, coding=coding)
