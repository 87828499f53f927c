"""Maintains the live set, the blocks that pins reference: built by a full walk, and updated as pins arrive."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.meta.pins import Pin
from p2pfs.core.repair.audit import Live
from p2pfs.node.meta.gc_roots import GcRoots
from p2pfs.node.repair.audit_report import AuditReport
from p2pfs.node.repair.low_replica_pins import LowReplicaPins
from p2pfs.node.repair.mark import PAGE, Marker
from p2pfs.node.repair.mark_cache import MarkCache
from p2pfs.node.transfer.buffers import BufferPool
from p2pfs.node.transfer.fetch import Fetcher
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.blocks.live_set import Inventory

INVENTORY_BYTES = 8 * 1024 * 1024
"""Memory limit of the live set, about 200,000 blocks. The rest spills to files in `temp`."""
MAX_NEW_PINS = 10_000
"""The most new pins to process incrementally. If more arrive at once, a full walk runs instead."""
SLICE = 1024
"""Blocks of new pins to add in one batch. Each takes a few KiB while it is processed."""


class LiveSetUpdate(NamedTuple):
    """A batch of additions to the live set, from pins that arrived after the last walk.

    Blocks that were live before are omitted, because they are already counted.
    """

    new: dict[Multihash, Live]
    """Blocks that no pin referenced before."""
    is_raised: bool
    """Whether some existing blocks now need more replicas, so that they must be compared again."""


class LiveSet:
    """The live set (`inventory`) of the last walk, and the pins that have arrived since."""

    def __init__(
        self, local: LocalStore, fetcher: Fetcher, contents: GcRoots, buffers: BufferPool, folder: Path,
        replicas: Callable[[], int] = lambda: 1,
    ) -> None:
        """`folder` holds the live set's temporary files. `replicas` returns the cluster's replica setting."""
        self._local = local
        self._fetcher = fetcher
        self._contents = contents
        self._replicated_catalog = contents.replicated_catalog
        self._buffers = buffers
        self._folder = folder
        self._number = 0
        self._damage: Path | None = None
        """The last damaged catalog that was quarantined before the walk."""
        self._basis: object = None
        """The ledger's `GcRoots.basis` at the start of the walk."""
        self._since_ms = 0
        """Content removed before this time is no longer retained."""
        self._recent: list[Pin] = []
        self._is_overrun = False
        """Whether new pins overflowed `_recent`, so that only a full walk finds their blocks."""
        self.inventory: Inventory | None = None
        self._mark_cache: MarkCache | None = None
        self._replicas = replicas
        self.scarce = self._scarce_of_walk = LowReplicaPins(1)  # empty until the first walk

    def note(self, pins: list[Pin]) -> bool:
        """Queue new records for `enter_recent`. Returns False if there are too many, and a full walk is needed.

        The blocks of removed pins are added too, as retained, because this node may never have seen those pins live.
        """
        for scarce in {self.scarce, self._scarce_of_walk}:
            scarce.note(pins)
        pins = [pin for pin in pins if not pin.removed or pin.removed_ms >= self._since_ms]
        if len(self._recent) + len(pins) > MAX_NEW_PINS:
            self._is_overrun = True
            return False
        self._recent += pins
        return True

    def walk(self, since_ms: int, report: AuditReport, progress: Callable[[int], None]) -> None:
        """Build a new live set from all pins, including those removed at or after `since_ms`.

        `progress` is called with the number of pins walked.
        """
        def count(pins: int) -> None:
            report.pins += pins
            progress(report.pins)

        self._since_ms, self._recent, self._is_overrun = since_ms, [], False
        self._damage, self._basis = self._replicated_catalog.catalog.quarantined, self._contents.basis
        self._scarce_of_walk = LowReplicaPins(self._replicas())
        number = 1 - self._number  # the current live set stays in use until the new one is complete
        inventory = self._local.run(Inventory, self._folder / f"inventory-{number}", INVENTORY_BYTES)
        mark_cache = MarkCache(self._local, self._contents, inventory)
        with self._buffers.buffer() as view:
            marking = Marker(self._local, self._fetcher, view, inventory.add)
            self._mark_all(marking, mark_cache, since_ms, count)
        report.unreadable = marking.unreadable
        self.close()
        self.inventory, self._mark_cache, self._number, self.scarce = (
            inventory, mark_cache, number, self._scarce_of_walk
        )

    def saw_all(self) -> bool:
        """Return whether the walk visited every pin. A damaged catalog hides some, and is rebuilt by this check."""
        self._replicated_catalog.check()
        return self._replicated_catalog.catalog.quarantined == self._damage

    def saw_all_rows(self) -> bool:
        """Return whether the walk visited every ledger row. A damaged or replaced ledger hides some."""
        try:
            self._contents.check_complete()
        except errors.Unready:
            return False
        return self._basis == self._contents.basis

    def _mark_all(self, marking: Marker, mark_cache: MarkCache, since_ms: int, count: Callable[[int], None]) -> None:
        for page in self._contents.pinned(PAGE):
            self._scarce_of_walk.note(page)
            marking.mark(page)
            count(len(page))
        mark_cache.walk(self._mark_cache, marking, count)
        for page in self._contents.removed(since_ms, PAGE):
            marking.mark(page)

    def enter_recent(self, tell: Callable[[LiveSetUpdate], None]) -> bool:
        """Add the queued pins, and pass their new blocks to `tell` in batches, since one pin may have millions.

        Returns False if a full walk is needed, because a pin is unreadable or there were too many.
        """
        pins, self._recent = self._recent, []
        if self._is_overrun:
            return False
        if not pins or self.inventory is None:
            return True
        fresh = self._local.run(Inventory, self._folder / "inventory-recent", INVENTORY_BYTES)
        try:
            with self._buffers.buffer() as view:
                marking = Marker(self._local, self._fetcher, view, fresh.add)
                marking.mark(pins)
            for buckets in fresh.slices(SLICE):
                tell(self._local.run(_enter, self.inventory, fresh, buckets))
        finally:
            self._local.run(fresh.close)
        return not (marking.unreadable or self._is_overrun)  # more pins may have arrived in the meantime

    def close(self) -> None:
        """Release the live set's memory and files."""
        if self.inventory is not None:
            self._local.run(self.inventory.close)
            self.inventory = self._mark_cache = None


def _enter(inventory: Inventory, fresh: Inventory, buckets: Iterable[int]) -> LiveSetUpdate:
    """Merge these partitions of `fresh` into `inventory`. Runs in a native thread."""
    new: dict[Multihash, Live] = {}
    raised: list[Live] = []
    for bucket in buckets:
        lives = fresh.bucket(bucket)
        known = inventory.find(bucket, lives)
        for live in lives.values():
            before = known.get(live.block)
            if before is None or not before.copies:
                new[live.block] = live
            elif live.copies > before.copies or live.is_branch > before.is_branch:
                raised.append(live)
    inventory.add([*new.values(), *raised])
    return LiveSetUpdate(new, bool(raised))
