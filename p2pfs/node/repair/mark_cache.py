"""Speeds up the mark phase for buckets by reusing the previous walk's results for unchanged ledger rows.

A *segment* is the rows that remain from a range of ledger changes. Overwriting or removing a row takes it out of its
segment, and no row ever enters an old one. A segment with the same row count as in the last walk therefore has the same
rows, and its blocks are copied from the last live set. Frequently written keys gather in the newest segments.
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
"""Approximate blocks per segment, all of which are walked again if one row changes. A segment takes 4 KiB of memory."""


class MarkSegment(NamedTuple):
    """What a walk found for the changes in the range (`after`, `up_to`]."""

    after: int
    up_to: int
    rows: int
    pins: int
    wanted: Excerpt


class MarkCache:
    """The segments of one walk, which refer to that walk's live set."""

    def __init__(self, local: LocalStore, contents: GcRoots, inventory: Inventory) -> None:
        self._local = local
        self._contents = contents
        self._inventory = inventory
        self._basis = contents.basis
        self._whole_up_to = contents.whole_up_to
        self._known: list[MarkSegment] = []

    def walk(self, last: MarkCache | None, marking: Marker, count: Callable[[int], None]) -> None:
        """Mark the blocks of all rows. The live set of `last` must be open. `count` gets each batch's pin count."""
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
        """Copy an unchanged segment from the previous live set. Returns None if it must be read again."""
        if self._contents.count_written(segment.after, segment.up_to) != segment.rows:
            return None
        wanted = self._local.run(self._inventory.copy, source, segment.wanted)
        return None if wanted is None else segment._replace(wanted=wanted)

    def _read(self, after: int, up_to: int, marking: Marker, count: Callable[[int], None]) -> None:
        while after < up_to:
            after = self._read_one(after, up_to, marking, count)

    def _read_one(self, after: int, up_to: int, marking: Marker, count: Callable[[int], None]) -> int:
        """Mark the first segment of a range, and return the sequence number at which it ends."""
        marking.forget()  # blocks shared with another segment must stay live when that one is gone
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
