"""Speeds up the mark phase for buckets by reusing the previous walk's results for unchanged ledger rows.

A *segment* is the rows that remain from a range of ledger changes. Overwriting or removing a row takes it out of its
segment, and no row ever enters an old one. A segment with the same row count as in the last walk therefore has the same
rows, and its blocks are copied from the last live set. Frequently written keys gather in the newest segments.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from p2pfs.core.meta.ledger import MAX_SEQ
from p2pfs.node.mark.mark import PAGE, Marker
from p2pfs.node.meta.gc_roots import GcRoots
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.blocks.live_table import Excerpt, LiveTable

SEGMENT_BLOCKS = 20_000
"""Approximate blocks per segment, all of which are walked again if one row changes. A segment takes 4 KiB of memory."""
SEGMENTS_PER_STEP = 100
"""After this many segments, later ones grow by SEGMENT_BLOCKS. So 10^8 blocks need under 1,000 segments."""

Count = Callable[[int, int], None]
"""Gets the number of pins in each batch, and the last change that is marked."""


class MarkSegment(NamedTuple):
    """The live blocks that a walk found for the ledger's changes in the range (`after`, `up_to`]."""

    after: int
    up_to: int
    rows: int
    pins: int
    excerpt: Excerpt


class MarkCache:
    """The segments of one walk, which refer to that walk's live set."""

    def __init__(self, local: LocalStore, gc_roots: GcRoots, live_set: LiveTable) -> None:
        self._local = local
        self._gc_roots = gc_roots
        self._live_set = live_set
        self._basis = gc_roots.basis
        self._complete_up_to = gc_roots.complete_up_to
        self._segments: list[MarkSegment] = []

    def walk(self, previous: MarkCache | None, marker: Marker, count: Count, after: int = 0) -> None:
        """Mark the blocks of the rows after a change. The live set of `previous` must be open."""
        if previous is not None and previous._basis == self._basis:
            for segment in previous._segments:
                if (copied := self._copy(segment, previous._live_set)) is not None:
                    self._mark_range(after, segment.after, marker, count)
                    self._segments.append(copied)
                    count(copied.pins, copied.up_to)
                    after = copied.up_to
        self._mark_range(after, MAX_SEQ, marker, count)

    def _copy(self, segment: MarkSegment, source: LiveTable) -> MarkSegment | None:
        """Copy an unchanged segment from the previous live set. Returns None if it must be read again."""
        if self._gc_roots.count_ledger_rows(segment.after, segment.up_to) != segment.rows:
            return None
        excerpt = self._local.run(self._live_set.copy, source, segment.excerpt)
        return None if excerpt is None else segment._replace(excerpt=excerpt)

    def _mark_range(self, after: int, up_to: int, marker: Marker, count: Count) -> None:
        while after < up_to:
            after = self._mark_segment(after, up_to, marker, count)

    def _mark_segment(self, after: int, up_to: int, marker: Marker, count: Count) -> int:
        """Mark the first segment of a range, and return the sequence number at which it ends."""
        marker.clear_visited()  # blocks shared with another segment must stay live when that one is gone
        begin, unreadable = self._live_set.position(), len(marker.unreadable)
        rows = pins = blocks = 0
        for page in self._gc_roots.ledger_pages(after, up_to, PAGE):
            marker.mark(page.pins)
            count(len(page.pins), page.up_to)
            rows += page.rows
            pins += len(page.pins)
            blocks += max(page.rows, sum(pin.blocks for pin in page.pins))
            if blocks >= SEGMENT_BLOCKS * (1 + len(self._segments) // SEGMENTS_PER_STEP):
                up_to = page.up_to
                break
        if rows and up_to <= self._complete_up_to and len(marker.unreadable) == unreadable:
            self._segments.append(MarkSegment(after, up_to, rows, pins, self._local.run(self._live_set.since, begin)))
        return up_to
