"""The walk through the buckets, which does not read again what did not change.

A *stratum* is what is left of a range of the ledger's changes. Whoever overwrites or removes a row takes it out of its
stratum, and no row ever comes into an old one. So a stratum that has as many rows as at the last walk has the same
ones, and what they want is copied from the last inventory. Keys that change often gather in the young strata.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from p2pfs.core.meta.ledger import LAST
from p2pfs.node.meta.gc_roots import GcRoots
from p2pfs.node.repair.mark import PAGE, Marker
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.blocks.live_set import Excerpt, Inventory

SEGMENT_BLOCKS = 20_000
"""About so many are walked again for one row that changed; to remember a stratum takes 4 KiB."""


class MarkSegment(NamedTuple):
    """The rows of the changes after one and up to another, as a walk found them."""

    after: int
    up_to: int
    rows: int
    pins: int
    wanted: Excerpt


class MarkCache:
    """Those of one walk, which enters them in one inventory."""

    def __init__(self, local: LocalStore, contents: GcRoots, inventory: Inventory) -> None:
        self._local = local
        self._contents = contents
        self._inventory = inventory
        self._basis = contents.basis
        self._whole_up_to = contents.whole_up_to
        self._known: list[MarkSegment] = []

    def walk(self, last: MarkCache | None, marking: Marker, count: Callable[[int], None]) -> None:
        """Enter all that rows want. The inventory of the `last` walk is still open; `count` hears of each few pins."""
        after = 0
        if last is not None and last._basis == self._basis:
            for segment in last._known:
                if (copied := self._copy(segment, last._inventory)) is not None:
                    self._read(after, segment.after, marking, count)
                    self._known.append(copied)
                    count(copied.pins)
                    after = copied.up_to
        self._read(after, LAST, marking, count)

    def _copy(self, segment: MarkSegment, source: Inventory) -> MarkSegment | None:
        """None: it has to be read."""
        if self._contents.count_written(segment.after, segment.up_to) != segment.rows:
            return None
        wanted = self._local.run(self._inventory.copy, source, segment.wanted)
        return None if wanted is None else segment._replace(wanted=wanted)

    def _read(self, after: int, up_to: int, marking: Marker, count: Callable[[int], None]) -> None:
        while after < up_to:
            after = self._read_one(after, up_to, marking, count)

    def _read_one(self, after: int, up_to: int, marking: Marker, count: Callable[[int], None]) -> int:
        """The first stratum of a range; where it ends."""
        marking.forget()  # what it shares with another one has to stay wanted when that one goes
        begin, unreadable = self._inventory.position(), len(marking.unreadable)
        rows = pins = blocks = 0
        for page in self._contents.written(after, up_to, PAGE):
            marking.mark(page.pins)
            count(len(page.pins))
            rows += page.rows
            pins += len(page.pins)
            blocks += max(page.rows, sum(pin.blocks for pin in page.pins))
            if blocks >= SEGMENT_BLOCKS:
                up_to = page.up_to
                break
        if rows and up_to <= self._whole_up_to and len(marking.unreadable) == unreadable:
            self._known.append(MarkSegment(after, up_to, rows, pins, self._local.run(self._inventory.since, begin)))
        return up_to
