"""Marks the blocks of all live roots in a new live table, or in the one that a restart has interrupted."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from pathlib import Path

from p2pfs.core.meta.pins import Pin
from p2pfs.node.mark import progress
from p2pfs.node.mark.mark import PAGE, Marker
from p2pfs.node.mark.mark_cache import MarkCache
from p2pfs.node.mark.progress import MarkProgress
from p2pfs.node.meta.gc_roots import GcRoots
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.blocks.live_table import LiveTable

log = logging.getLogger(__name__)

SAVE_S = 60.0
TABLES = "inventory-0", "inventory-1"
"""The last table stays in use until the next is complete."""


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
        self.basis = gc_roots.basis
        """The basis at the start of the last walk."""
        self._used_table = TABLES[0]
        self._cache: MarkCache | None = None
        self._next_cache: MarkCache | None = None
        self._save_at = 0.0

    def restore(self) -> None:
        """Look for an interrupted walk. Call this at the start, before another history could reach its position."""
        if self._path.exists():
            self.interrupted = progress.load(self._path, self._gc_roots.position, self._gc_roots.files())

    def begin(self, since_ms: int, memory_bytes: int, may_resume: bool) -> LiveTable:
        """Return the table to fill. A resumed walk keeps its `progress.since_ms`."""
        saved, self.interrupted = self.interrupted, None
        self.is_resumed = may_resume and saved is not None and self.basis == self._gc_roots.basis
        self.basis, self._save_at = self._gc_roots.basis, time.monotonic() + SAVE_S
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
        return bool(self.progress.begin and self._gc_roots.position) and self.basis == self._gc_roots.basis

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
        self._local.run(progress.remove, self._path)
