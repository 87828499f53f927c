"""Finds the pins that reference lost blocks, which no member has any more.

This requires walking all pins, so it runs separately from the audit's passes and delays neither repair nor statistics.
"""

import time
from collections.abc import Mapping
from typing import NamedTuple

from p2pfs import green
from p2pfs.base.rate_limit import pause_after
from p2pfs.catalog.pins import Pin
from p2pfs.content.fetch_block import Fetcher
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.repair.audit.audit_schedule import PAUSE_FACTOR
from p2pfs.repair.gc_roots import GcRoots
from p2pfs.repair.mark.mark import Marker
from p2pfs.worker import Worker

MAX_REPORTED_PINS = 1000
"""The most pins to report. Beyond that, the operator checks pins individually with `explain`."""
PAGE = 1000


class DamagedPin(NamedTuple):
    """A pin, with the number and size of its lost blocks."""

    pin: Pin
    blocks: int
    bytes: int


class LostPinFinder(Worker):
    """Runs the search in its own greenlet, and repeats it whenever the set of lost blocks changes."""

    def __init__(self, local: LocalStore, fetcher: Fetcher, gc_roots: GcRoots, buffers: BufferPool) -> None:
        super().__init__("lost-pins")
        self._local = local
        self._fetcher = fetcher
        self._gc_roots = gc_roots
        self._buffers = buffers
        self._lost: Mapping[Multihash, LiveBlock] = {}
        self._searched: Mapping[Multihash, LiveBlock] = self._lost
        self._lost_changed = green.Signal()
        self.pins: list[DamagedPin] = []
        """The result of the last search, newest first."""
        self._add_loop("search", self._step, wakes_on=[self._lost_changed])

    def set_lost(self, lost: Mapping[Multihash, LiveBlock]) -> None:
        """Replace the set of lost blocks."""
        if lost.keys() == self._lost.keys():
            return
        self._lost = lost
        if not lost:
            self._searched, self.pins = lost, []
        self._lost_changed.notify()

    @property
    def is_current(self) -> bool:
        """Whether `pins` corresponds to the current set of lost blocks."""
        return self._searched is self._lost

    def _step(self) -> green.Pause:
        if self.is_current:
            return green.Idle()
        begin, lost = time.monotonic(), self._lost
        with self._buffers.buffer() as view:
            pins = self.search(view, lost)
        if self._lost:  # unless all blocks were recovered in the meantime
            self._searched, self.pins = lost, pins
        return pause_after(time.monotonic() - begin, PAUSE_FACTOR)

    def search(self, view: memoryview, lost: Mapping[Multihash, LiveBlock]) -> list[DamagedPin]:
        """Return the pins that reference any of these blocks. `view` is a 2 MiB buffer for reading branches."""
        damaged: list[DamagedPin] = []
        for page in self._gc_roots.live(PAGE):
            if len(damaged) >= MAX_REPORTED_PINS:
                break
            for pin in page:
                lost_sizes: dict[Multihash, int] = {}

                def add(live_blocks: list[LiveBlock], lost_sizes: dict[Multihash, int] = lost_sizes) -> None:
                    lost_sizes.update((live.block, live.size) for live in live_blocks if live.block in lost)

                Marker(self._local, self._fetcher, view, add).mark([pin])
                if lost_sizes:
                    damaged.append(DamagedPin(pin, len(lost_sizes), sum(lost_sizes.values())))
        return damaged[:MAX_REPORTED_PINS]
