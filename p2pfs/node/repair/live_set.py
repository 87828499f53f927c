"""Maintains the live set, the blocks that pins reference: built by a full walk, and updated as pins arrive."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.meta.pins import Pin
from p2pfs.core.repair.block_decisions import LiveBlock
from p2pfs.node.meta.gc_roots import GcRoots
from p2pfs.node.repair.audit_report import AuditReport
from p2pfs.node.repair.low_replica_pins import LowReplicaPins
from p2pfs.node.repair.mark import PAGE, Marker
from p2pfs.node.repair.mark_cache import MarkCache
from p2pfs.node.transfer.buffers import BufferPool
from p2pfs.node.transfer.fetch_block import Fetcher
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.blocks.live_table import LiveTable

MAX_MEMORY_BYTES = 8 * 1024 * 1024
"""Memory limit of the live set, about 200,000 blocks. The rest spills to files in `temp`."""
MAX_NEW_PINS = 10_000
"""The most new pins to process incrementally. If more arrive at once, a full walk runs instead."""
BATCH_BLOCKS = 1024
"""Blocks of new pins to add in one batch. Each takes a few KiB while it is processed."""


class LiveSetUpdate(NamedTuple):
    """A batch of additions to the live set, from pins that arrived after the last walk.

    Blocks that were live before are omitted, because they are already counted.
    """

    new: dict[Multihash, LiveBlock]
    """Blocks that no pin referenced before."""
    needs_more_replicas: bool
    """Whether some existing blocks now need more replicas, so that they must be compared again."""


class LiveSet:
    """The live set (`table`) of the last walk, and the pins that have arrived since."""

    def __init__(
        self, local: LocalStore, fetcher: Fetcher, gc_roots: GcRoots, buffers: BufferPool, folder: Path,
        replicas: Callable[[], int] = lambda: 1,
    ) -> None:
        """`folder` holds the live set's temporary files. `replicas` returns the cluster's replica setting."""
        self._local = local
        self._fetcher = fetcher
        self._gc_roots = gc_roots
        self._replicated_catalog = gc_roots.replicated_catalog
        self._buffers = buffers
        self._folder = folder
        self._generation = 0
        self._quarantined: Path | None = None
        """The last damaged catalog that was quarantined before the walk."""
        self._basis: object = None
        """The ledger's `GcRoots.basis` at the start of the walk."""
        self._since_ms = 0
        """Content removed before this time is no longer retained."""
        self._new_pins: list[Pin] = []
        self._has_overflowed = False
        """Whether new pins overflowed `_new_pins`, so that only a full walk finds their blocks."""
        self.table: LiveTable | None = None
        self._mark_cache: MarkCache | None = None
        self._replicas = replicas
        self.low_replica_pins = self._next_low_replica_pins = LowReplicaPins(1)  # empty until the first walk

    def queue_pins(self, pins: list[Pin]) -> bool:
        """Queue new records for `add_new_pins`. Returns False if there are too many, and a full walk is needed.

        The blocks of removed pins are added too, as retained, because this node may never have seen those pins live.
        """
        for counter in {self.low_replica_pins, self._next_low_replica_pins}:
            counter.update(pins)
        pins = [pin for pin in pins if not pin.removed or pin.removed_ms >= self._since_ms]
        if len(self._new_pins) + len(pins) > MAX_NEW_PINS:
            self._has_overflowed = True
            return False
        self._new_pins += pins
        return True

    def walk(self, since_ms: int, report: AuditReport, progress: Callable[[int], None]) -> None:
        """Build a new live set from all pins, including those removed at or after `since_ms`.

        `progress` is called with the number of pins walked.
        """
        def count(pins: int) -> None:
            report.pins += pins
            progress(report.pins)

        self._since_ms, self._new_pins, self._has_overflowed = since_ms, [], False
        self._quarantined, self._basis = self._replicated_catalog.catalog.quarantined, self._gc_roots.basis
        self._next_low_replica_pins = LowReplicaPins(self._replicas())
        generation = 1 - self._generation  # the current live set stays in use until the new one is complete
        table = self._local.run(LiveTable, self._folder / f"inventory-{generation}", MAX_MEMORY_BYTES)
        mark_cache = MarkCache(self._local, self._gc_roots, table)
        with self._buffers.buffer() as view:
            marker = Marker(self._local, self._fetcher, view, table.add)
            self._mark_all(marker, mark_cache, since_ms, count)
        report.unreadable = marker.unreadable
        self.close()
        self.table, self._mark_cache, self._generation, self.low_replica_pins = (
            table, mark_cache, generation, self._next_low_replica_pins
        )

    def walked_all_pins(self) -> bool:
        """Return whether the walk visited every pin. A damaged catalog hides some, and is rebuilt by this check."""
        self._replicated_catalog.check()
        return self._replicated_catalog.catalog.quarantined == self._quarantined

    def walked_all_rows(self) -> bool:
        """Return whether the walk visited every ledger row. A damaged or replaced ledger hides some."""
        try:
            self._gc_roots.check_complete()
        except errors.Unready:
            return False
        return self._basis == self._gc_roots.basis

    def _mark_all(self, marker: Marker, mark_cache: MarkCache, since_ms: int, count: Callable[[int], None]) -> None:
        for page in self._gc_roots.pinned(PAGE):
            self._next_low_replica_pins.update(page)
            marker.mark(page)
            count(len(page))
        mark_cache.walk(self._mark_cache, marker, count)
        for page in self._gc_roots.removed(since_ms, PAGE):
            marker.mark(page)

    def add_new_pins(self, on_update: Callable[[LiveSetUpdate], None]) -> bool:
        """Add the queued pins, and pass their new blocks to `on_update` in batches, since one pin may have millions.

        Returns False if a full walk is needed, because a pin is unreadable or there were too many.
        """
        pins, self._new_pins = self._new_pins, []
        if self._has_overflowed:
            return False
        if not pins or self.table is None:
            return True
        additions = self._local.run(LiveTable, self._folder / "inventory-recent", MAX_MEMORY_BYTES)
        try:
            with self._buffers.buffer() as view:
                marker = Marker(self._local, self._fetcher, view, additions.add)
                marker.mark(pins)
            for partitions in additions.batches(BATCH_BLOCKS):
                on_update(self._local.run(_merge, self.table, additions, partitions))
        finally:
            self._local.run(additions.close)
        return not (marker.unreadable or self._has_overflowed)  # more pins may have arrived in the meantime

    def close(self) -> None:
        """Release the live set's memory and files."""
        if self.table is not None:
            self._local.run(self.table.close)
            self.table = self._mark_cache = None


def _merge(table: LiveTable, additions: LiveTable, partitions: Iterable[int]) -> LiveSetUpdate:
    """Merge these partitions of `additions` into `table`. Runs in a native thread."""
    new: dict[Multihash, LiveBlock] = {}
    raised: list[LiveBlock] = []
    for partition in partitions:
        live_blocks = additions.partition(partition)
        known = table.find(partition, live_blocks)
        for live in live_blocks.values():
            before = known.get(live.block)
            if before is None or not before.replicas:
                new[live.block] = live
            elif live.replicas > before.replicas or live.is_branch > before.is_branch:
                raised.append(live)
    table.add([*new.values(), *raised])
    return LiveSetUpdate(new, bool(raised))
