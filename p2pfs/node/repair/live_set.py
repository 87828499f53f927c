"""What the pins want, as an inventory of blocks: walked as a whole, and kept up to date as pins come."""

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
"""Of memory, about 200,000 blocks; more go to files in `temp`."""
RECENT_MOST = 10_000
"""Pins that are looked at one by one when they arrive; if there are more at once, all are walked."""
SLICE = 1024
"""Blocks of them that are entered together, some KiB each while they are."""


class LiveSetUpdate(NamedTuple):
    """What pins want that came since the last walk, or a slice of it, as far as it was not wanted before.

    What was wanted before is counted already.
    """

    new: dict[Multihash, Live]
    """Blocks that no pin wanted so far."""
    is_raised: bool
    """Of others more copies are wanted than before: they have to be compared anew."""


class LiveSet:
    """The inventory of the last walk, and the pins that came since."""

    def __init__(
        self, local: LocalStore, fetcher: Fetcher, contents: GcRoots, buffers: BufferPool, folder: Path,
        replicas: Callable[[], int] = lambda: 1,
    ) -> None:
        """`folder`: where an inventory may put files that are of use to this process only.

        `replicas`: how many copies the cluster's setting wants.
        """
        self._local = local
        self._fetcher = fetcher
        self._contents = contents
        self._pinning = contents.pinning
        self._buffers = buffers
        self._folder = folder
        self._number = 0
        self._damage: Path | None = None
        """The last damaged catalog that was quarantined before the walk."""
        self._basis: object = None
        """Of the ledger, when the walk began."""
        self._since_ms = 0
        """What was removed before is not kept any more."""
        self._recent: list[Pin] = []
        self._is_overrun = False
        """Some pins that came were too many to be noted: only a walk finds what they want."""
        self.inventory: Inventory | None = None
        self._mark_cache: MarkCache | None = None
        self._replicas = replicas
        self.scarce = self._scarce_of_walk = LowReplicaPins(1)  # until the first walk none is

    def note(self, pins: list[Pin]) -> bool:
        """These pins came, for `enter_recent`. False when they are too many: walk then.

        Of removed ones, too, what they wanted is entered, as kept: they may never have been known here as live.
        """
        for scarce in {self.scarce, self._scarce_of_walk}:
            scarce.note(pins)
        pins = [pin for pin in pins if not pin.removed or pin.removed_ms >= self._since_ms]
        if len(self._recent) + len(pins) > RECENT_MOST:
            self._is_overrun = True
            return False
        self._recent += pins
        return True

    def walk(self, since_ms: int, report: AuditReport, progress: Callable[[int], None]) -> None:
        """A new inventory, of all pins and of those that were removed at `since_ms` or later.

        `progress` gets the number of pins that were walked.
        """
        def count(pins: int) -> None:
            report.pins += pins
            progress(report.pins)

        self._since_ms, self._recent, self._is_overrun = since_ms, [], False
        self._damage, self._basis = self._pinning.catalog.quarantined, self._contents.basis
        self._scarce_of_walk = LowReplicaPins(self._replicas())
        number = 1 - self._number  # not that of the inventory which is in use until this one is complete
        inventory = self._local.run(Inventory, self._folder / f"inventory-{number}", INVENTORY_BYTES)
        mark_cache = MarkCache(self._local, self._contents, inventory)
        with self._buffers.buffer() as view:
            marking = Marker(self._local, self._fetcher, view, inventory.add)
            self._mark_all(marking, mark_cache, since_ms, count)
        report.unreadable = marking.unreadable
        self.close()
        self.inventory, self._mark_cache, self._number, self.scarce = inventory, mark_cache, number, self._scarce_of_walk

    def saw_all(self) -> bool:
        """Did the walk come by every pin? A damaged catalog hides some; it was begun anew then."""
        self._pinning.check()
        return self._pinning.catalog.quarantined == self._damage

    def saw_all_rows(self) -> bool:
        """Did the walk come by every row of the ledger? One that is damaged, or was replaced since, hides some."""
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
        """Enter the pins that came, and `tell` what they want anew, a slice at a time: one pin may want millions.

        False: it takes a walk, since one of them cannot be read, or they were too many.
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
        return not (marking.unreadable or self._is_overrun)  # more may have come meanwhile

    def close(self) -> None:
        """Let go of the inventory."""
        if self.inventory is not None:
            self._local.run(self.inventory.close)
            self.inventory = self._mark_cache = None


def _enter(inventory: Inventory, fresh: Inventory, buckets: Iterable[int]) -> LiveSetUpdate:
    """Enter what is in these buckets of `fresh`. Runs in a native thread."""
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
