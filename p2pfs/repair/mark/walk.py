"""Marks the blocks of all live roots in a new live table, or in the one that a restart has interrupted."""

import contextlib
import json
import logging
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NamedTuple

from p2pfs import errors, green
from p2pfs.catalog.pins import Pin
from p2pfs.disks.index.live_index import LiveIndexLost
from p2pfs.disks.index.live_table import Excerpt, Flushed, LiveTable
from p2pfs.disks.index.stripe_index import StripeIndexLost
from p2pfs.disks.json_checksum import add_checksum, has_valid_checksum
from p2pfs.disks.local_store import LocalStore
from p2pfs.ledger.rows import MAX_SEQ
from p2pfs.repair.gc_roots import GcRoots, Position
from p2pfs.repair.mark.mark import PAGE, Marker

log = logging.getLogger(__name__)

SAVE_S = 60.0
TABLES = "inventory-0", "inventory-1"
"""The last table stays in use until the next is complete."""
SEGMENT_BLOCKS = 20_000
"""Approximate blocks per segment, all of which are walked again if one row changes. A segment takes 4 KiB of memory."""
SEGMENTS_PER_STEP = 100
"""After this many segments, later ones grow by SEGMENT_BLOCKS. So 10^8 blocks need under 1,000 segments."""

Count = Callable[[int, int], None]
"""Gets the number of pins in each batch, and the last change that is marked."""
PROGRESS_FORMAT = 1


@dataclass
class MarkProgress:
    """How far a long mark has come, so that it goes on after a restart. In any doubt, it starts over.

    A mark reads the catalog's pins, then the ledger's rows, and then the removed content.
    """

    since_ms: int
    """Content removed before this time is not retained."""
    began_at: float
    """A Unix time."""
    table: str
    """The name of the live table's directory."""
    begin: Position | None
    pins: int = 0
    last_pin: dict[str, Any] | None = None
    seq: int | None = None
    """The last change whose rows are marked. None while the catalog is read."""
    files: str = ""
    """See `GcRoots.files`."""
    reached: Position | None = None
    flushed: Flushed | None = None

    def save(self, path: Path) -> None:
        """Nothing is synced: after a power cut, a checksum may fail. Never raises."""
        with contextlib.suppress(OSError):
            line = add_checksum(json.dumps({PROGRESS_FORMAT: asdict(self)}).encode())
            (new := path.with_suffix(".new")).write_bytes(line)
            new.replace(path)


def load_progress(path: Path, position: Position | None, files: str) -> MarkProgress | None:
    """Return the saved progress if the roots have only moved on since, and remove it otherwise."""
    with contextlib.suppress(OSError, KeyError):
        if has_valid_checksum(line := path.read_bytes()):
            fields = json.loads(line)[str(PROGRESS_FORMAT)]
            begin, reached = Position(*fields.pop("begin")), Position(*fields.pop("reached"))
            if position and files and fields["files"] == files and reached.leads_to(position):
                return MarkProgress(begin=begin, **fields)
    _remove_progress(path)
    return None


def _remove_progress(path: Path) -> None:
    """Never raises."""
    with contextlib.suppress(OSError):
        path.unlink()


class MarkSegment(NamedTuple):
    """The live blocks that a walk found for the ledger's changes in the range (`after`, `up_to`]."""

    after: int
    up_to: int
    rows: int
    pins: int
    excerpt: Excerpt


class MarkCache:
    """Reuses the last walk's results for unchanged ledger rows. It has the segments of one walk and its live set.

    A *segment* is the rows that remain from a range of ledger changes. Overwriting or removing a row takes it out of
    its segment, and no row ever enters an old one. A segment with the same row count as in the last walk therefore has
    the same rows, and its blocks are copied from the last live set. Frequently written keys gather in the newest ones.
    """

    def __init__(self, local: LocalStore, gc_roots: GcRoots, live_set: LiveTable) -> None:
        self._local = local
        self._gc_roots = gc_roots
        self._live_set = live_set
        self._sources = gc_roots.sources
        self._complete_up_to = gc_roots.complete_up_to
        self._segments: list[MarkSegment] = []

    def walk(self, previous: MarkCache | None, marker: Marker, count: Count, after: int = 0) -> None:
        """Mark the blocks of the rows after a change. The live set of `previous` must be open."""
        if previous is not None and previous._sources == self._sources:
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


class Walks:
    """One walk after another: `begin`, `mark_live`, `complete`, and `end` once its garbage is collected."""

    def __init__(self, local: LocalStore, gc_roots: GcRoots, folder: Path) -> None:
        self._local, self._gc_roots, self._folder = local, gc_roots, folder
        self._path = folder / "mark.json"
        self.interrupted: MarkProgress | None = None
        self.progress = MarkProgress(0, 0.0, TABLES[0], None)
        self.completed = 0
        self.is_resumed = False
        """Whether the last walk began before the start, so that it has content that was removed since."""
        self.sources = gc_roots.sources
        """The roots' sources at the start of the last walk."""
        self._used_table = TABLES[0]
        self._cache: MarkCache | None = None
        self._next_cache: MarkCache | None = None
        self._save_at = 0.0

    def restore(self) -> None:
        """Look for an interrupted walk. Call this at the start, before another history could reach its position."""
        if self._path.exists():
            self.interrupted = load_progress(self._path, self._gc_roots.position, self._gc_roots.files())

    def begin(self, since_ms: int, memory_bytes: int, may_resume: bool) -> LiveTable:
        """Return the table to fill. A resumed walk keeps its `progress.since_ms`."""
        saved, self.interrupted = self.interrupted, None
        self.is_resumed = may_resume and saved is not None and self.sources == self._gc_roots.sources
        self.sources, self._save_at = self._gc_roots.sources, time.monotonic() + SAVE_S
        if saved and self.is_resumed:
            try:
                self.progress, saved.since_ms = saved, min(since_ms, saved.since_ms)
                return self._local.run(LiveTable, self._folder / saved.table, memory_bytes, saved.flushed)
            except OSError as error:
                log.info("the interrupted walk starts over: %s", error)
                self.is_resumed = False
        name = TABLES[1 - TABLES.index(self._used_table)]
        self.progress = MarkProgress(since_ms, time.time(), name, self._gc_roots.position)
        self.end()
        return self._local.run(LiveTable, self._folder / name, memory_bytes)

    def mark_live(
        self, table: LiveTable, marker: Marker, on_pinned: Callable[[list[Pin]], None], on_step: Callable[[int], None]
    ) -> None:
        """`on_pinned` gets the catalog's pins, and `on_step` the number of all roots so far."""
        def advance(pins: int, seq: int | None) -> None:
            done.pins, done.seq = done.pins + pins, seq
            if time.monotonic() >= self._save_at and not marker.unreadable:
                self._save(table)
            on_step(done.pins)

        done, roots = self.progress, self._gc_roots
        self._next_cache = MarkCache(self._local, roots, table)
        for page in roots.pins_since(done.begin) if self.is_resumed and done.begin else ():
            marker.mark(it for it in page if not it.removed)
        if done.seq is None:
            for page in roots.pinned(PAGE, Pin.from_wire(done.last_pin) if done.last_pin else None):
                on_pinned(page)
                marker.mark(page)
                done.last_pin = page[-1].to_wire()
                advance(len(page), None)
        self._next_cache.walk(self._cache, marker, advance, done.seq or 0)

    def _save(self, table: LiveTable) -> None:
        done, roots = self.progress, self._gc_roots
        self._save_at = time.monotonic() + SAVE_S
        done.flushed, done.files = self._local.run(table.flush), self._local.run(roots.files)
        done.reached = roots.position
        if done.flushed and self.is_steady and (done.seq or 0) <= roots.complete_up_to:
            self._local.run(done.save, self._path)
        else:
            self.end()

    @property
    def is_steady(self) -> bool:
        """Whether the catalog and the ledger have been whole, and the same files, since the last walk began."""
        return bool(self.progress.begin and self._gc_roots.position) and self.sources == self._gc_roots.sources

    @property
    def is_saved(self) -> bool:
        """Whether a restart could go on with the last complete table, whose garbage is not collected yet."""
        return self.progress.flushed is not None and self.progress.table == self._used_table

    def complete(self) -> None:
        """Note that the table has replaced the last one."""
        self._used_table, self._cache = self.progress.table, self._next_cache
        self.completed += 1

    def end(self) -> None:
        """Keep a restart from resuming the last walk."""
        self.progress.flushed = None
        self._local.run(_remove_progress, self._path)


# --- checks --------------------------------------------------------------------------------------------
# Looks for damage to the metadata that may have hidden a root from the last walk. Removals wait for this.

class WalkChecks:
    """Each check reads a whole file, and so runs only until it has passed once since the last walk."""

    def __init__(self, walks: Walks, gc_roots: GcRoots, read_indexes: Callable[[], None]) -> None:
        self._walks, self._gc_roots, self._read_indexes = walks, gc_roots, read_indexes
        self._passed: dict[Callable[[], None], int] = {}
        """For each check, the last walk after which it has passed."""
        self._verify_s = 0.0
        self._checking = green.Semaphore()

    def walked_all_pins(self) -> bool:
        """Return whether the walk visited every pin. A damaged catalog hides some, and is rebuilt by this check."""
        self._once_per_walk(self._gc_roots.replicated_catalog.check)
        return self._walks.sources.catalog == self._gc_roots.sources.catalog

    def walked_all_rows(self) -> bool:
        """Return whether the walk visited every ledger row. A damaged or replaced ledger hides some."""
        try:
            self._once_per_walk(self._gc_roots.check_complete)
        except errors.Unready:
            return False
        return self._walks.sources == self._gc_roots.sources

    def verify(self) -> None:
        """Run all checks. Damage starts a rebuild, which changes `LiveSet.version`. Raises P2pfsError."""
        begin = time.monotonic()
        self._once_per_walk(self._gc_roots.replicated_catalog.check)
        self._once_per_walk(self._gc_roots.check_complete)
        if not self.verify_indexes():
            raise errors.Unready("a damaged index is being rebuilt")
        self._verify_s = max(self._verify_s, time.monotonic() - begin)

    def verify_indexes(self) -> bool:
        """Read the indexes that were restored at the start, once. Returns False if one was damaged, and is gone."""
        try:
            self._once_per_walk(self._read_indexes)
        except (LiveIndexLost, StripeIndexLost):
            return False
        return True

    def take_verify_s(self) -> float:
        """Return the longest time that `verify` has taken since the last call."""
        verify_s, self._verify_s = self._verify_s, 0.0
        return verify_s

    def _once_per_walk(self, check: Callable[[], None]) -> None:
        with self._checking:
            if self._passed.get(check) != (walks := self._walks.completed):
                check()
                self._passed[check] = walks
