"""Finds the pins that reference lost blocks, which no member has any more.

This requires walking all pins, so it runs separately from the audit's passes and delays neither repair nor statistics.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import NamedTuple

from p2pfs import green
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.meta.pins import Pin
from p2pfs.core.repair.audit import Live
from p2pfs.core.repair.audit_schedule import REST, REST_MAX_S
from p2pfs.node.meta.gc_roots import GcRoots
from p2pfs.node.repair.mark import Marker
from p2pfs.node.transfer.buffers import BufferPool
from p2pfs.node.transfer.fetch import Fetcher
from p2pfs.node.transfer.local_store import LocalStore

MAX_REPORTED_PINS = 1000
"""The most pins to report. Beyond that, the operator checks pins individually with `explain`."""
PAGE = 1000
IDLE_S = 60.0


class LostPin(NamedTuple):
    """A pin, with the number and size of its lost blocks."""

    pin: Pin
    blocks: int
    bytes: int


class Losses:
    """Runs the search in its own greenlet, and repeats it whenever the set of lost blocks changes."""

    def __init__(self, local: LocalStore, fetcher: Fetcher, contents: GcRoots, buffers: BufferPool) -> None:
        self._local = local
        self._fetcher = fetcher
        self._contents = contents
        self._buffers = buffers
        self._lost: Mapping[Multihash, Live] = {}
        self._sought: Mapping[Multihash, Live] = self._lost
        self._wake = green.Event()
        self._group = green.Group("losses")
        self.pins: list[LostPin] = []
        """The result of the last search, newest first."""

    def start(self) -> None:
        """Start the worker, which idles until blocks are lost."""
        self._group.loop("search", self._step)

    def stop(self) -> None:
        """Stop the worker, interrupting any running search."""
        self._group.close()

    def note(self, lost: Mapping[Multihash, Live]) -> None:
        """Replace the set of lost blocks."""
        if lost.keys() == self._lost.keys():
            return
        self._lost = lost
        if not lost:
            self._sought, self.pins = lost, []
        self._wake.set()

    @property
    def is_known(self) -> bool:
        """Whether `pins` corresponds to the current set of lost blocks."""
        return self._sought is self._lost

    def _step(self) -> float:
        if self.is_known:
            self._wake.wait(IDLE_S)
            self._wake.clear()
            return 0.0
        begin, lost = time.monotonic(), self._lost
        with self._buffers.buffer() as view:
            pins = self.search(view, lost)
        if self._lost:  # unless all blocks were recovered in the meantime
            self._sought, self.pins = lost, pins
        return min(REST * (time.monotonic() - begin), REST_MAX_S)

    def search(self, view: memoryview, lost: Mapping[Multihash, Live]) -> list[LostPin]:
        """Return the pins that reference any of these blocks. `view` is a 2 MiB buffer for reading branches."""
        found: list[LostPin] = []
        for page in self._contents.live(PAGE):
            if len(found) >= MAX_REPORTED_PINS:
                break
            for pin in page:
                hurt: dict[Multihash, int] = {}

                def add(lives: list[Live], hurt: dict[Multihash, int] = hurt) -> None:
                    hurt.update((live.block, live.size) for live in lives if live.block in lost)

                Marker(self._local, self._fetcher, view, add).mark([pin])
                if hurt:
                    found.append(LostPin(pin, len(hurt), sum(hurt.values())))
        return found[:MAX_REPORTED_PINS]
