"""Reads packs from the device, and makes the index agree with them: after a crash, after damage, and for the scrub."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import time
from collections import Counter
from collections.abc import Collection, Generator, Iterator
from typing import NamedTuple

from p2pfs import errors
from p2pfs.disks.datadir import RESOURCE_ERRNOS
from p2pfs.disks.index.places import PackId, PackState, record_bytes
from p2pfs.disks.packs.appender import Appender
from p2pfs.disks.packs.pack_format import Window
from p2pfs.disks.packs.records import Records
from p2pfs.formats.ipld.multihash import Multihash

log = logging.getLogger(__name__)

MIN_RETRY_S, MAX_RETRY_S = 5.0, 640.0
"""The pause before an unreadable pack is tried again. It doubles each time, since a bad sector stalls the disk."""


class Checked(NamedTuple):
    """The result of one step through some packs."""

    read_bytes: int
    intact: dict[Multihash, memoryview]
    corrupt: dict[Multihash, errors.Corrupt]
    """The blocks that the index had listed, and that are damaged."""


class _Pass(NamedTuple):
    """What the read of a pack has shown."""

    before: PackState
    size: int | None
    found_bytes: int
    """The least length that the intact records with entries still have."""


class PackCheck:
    """Thread-safe. Methods raise OSError. Between its steps, an iterator holds neither a lock nor a file."""

    def __init__(self, records: Records, appender: Appender) -> None:
        self._records, self._appender = records, appender
        self._folder, self._index, self._host = records.folder, records.index, records.host
        self._retries: dict[PackId, tuple[float, float]] = {}
        """When each unreadable pack was last tried, and the pause after that."""
        self.hopeless: set[PackId] = set()
        """The packs with a bad sector that has outlasted all those pauses."""

    @property
    def unreadable(self) -> set[PackId]:
        """The packs whose last read has failed."""
        return set(self._retries.copy())

    def due(self) -> list[PackId]:
        """Return the packs in doubt that are worth reading now. Does no I/O."""
        now = time.monotonic()
        return sorted(it for it in self._index.packs.doubted.copy() if sum(self._retries.get(it, ())) <= now)

    def survey(self, with_sizes: bool, modified_since_ns: int | None = None) -> None:
        """Doubt the packs that have appeared or vanished, and `with_sizes` those that have changed."""
        def differs(pack: PackId) -> bool:
            try:
                info = os.stat(self._folder.path(pack))
            except OSError:
                return True
            is_modified = modified_since_ns is not None and info.st_mtime_ns >= modified_since_ns
            return is_modified or pack not in self._index.packs.states or info.st_size != self._index.packs[pack].size

        listed, known = self._folder.ids(), set(self._index.packs.states)
        for pack in filter(differs, sorted(listed | known if with_sizes else listed ^ known)):
            with self._appender.lock, self._records.lock:  # it may have been our own change
                if differs(pack) and self._host.is_mounted() and pack not in self._index.packs.doubted:
                    self._index.doubt(pack)

    def run(self, packs: Collection[PackId], is_alone: bool = False) -> Iterator[Checked]:
        """Verify these packs, and correct their entries. It `is_alone` if nothing removes records meanwhile."""
        index, drops = self._index, self._index.drops
        open_passes: dict[PackId, _Pass] = {}
        for pack in packs:
            result = yield from self._read(pack, is_alone)
            if drops != index.drops or not self._host.is_mounted():
                return
            if self._lacks_records(pack, result):
                open_passes[pack] = result
            else:
                index.resize(pack, result.before.size, result.size)
        # After a crash during a compaction, they may have turned up in a later pack.
        if lacking := {pack for pack, it in open_passes.items() if self._lacks_records(pack, it)}:
            yield from self._purge(lacking)
        for pack, result in open_passes.items():
            if drops == index.drops:
                index.resize(pack, result.before.size, result.size)

    def _read(self, pack: PackId, is_alone: bool) -> Generator[Checked, None, _Pass]:
        size, failures, bad_reads = None, list[OSError](), list[OSError]()
        with self._appender.lock:
            with _noting(bad_reads):
                size = self._folder.size(pack)
            if size != self._index.packs[pack].size:
                self._index.doubt(pack)
            before, removed_before = self._index.packs[pack], self._records.removed_bytes
        if size and before.size < 0 and not self._host.is_read_only:
            with _noting(failures):
                self._folder.make_durable(pack)
        found, is_whole = 0, size == before.size
        for window in self._folder.windows(pack, 0, size or 0, bad_reads.append, from_device=True):
            intact = self.reconcile(window, is_alone)
            found, is_whole = found + packed_bytes(intact), is_whole and not window.gaps
            yield Checked(window.end - window.start, intact, {})
        self._note_failures(pack, bad_reads + failures, any(it.errno == errno.EIO for it in bad_reads))
        # A record that was removed after it was read must not make up for one that is missing.
        return _Pass(before, size, found if is_whole else found - (self._records.removed_bytes - removed_before))

    def _lacks_records(self, pack: PackId, result: _Pass) -> bool:
        now = self._index.packs[pack]
        appended = max(0, now.size - result.before.size) if result.before.size > 0 else 0
        return max(0, result.found_bytes) < now.live_bytes - appended

    def _note_failures(self, pack: PackId, failures: list[OSError], has_bad_sector: bool) -> None:
        _, pause_s = self._retries.pop(pack, (0.0, 0.0))
        (self.hopeless.add if has_bad_sector and pause_s >= MAX_RETRY_S else self.hopeless.discard)(pack)
        if failures:
            log.warning("%s cannot be verified: %s; check the disk", self._folder.path(pack), failures[0].strerror)
            self._retries[pack] = time.monotonic(), min(MAX_RETRY_S, max(MIN_RETRY_S, 2 * pause_s))
            self._index.doubt(pack)

    def reconcile(self, window: Window, is_alone: bool = False) -> dict[Multihash, memoryview]:
        """Make the entries agree with the records of a window. Return the blocks that it serves."""
        index = self._index
        index.prefetch([it.block for it in window.records] + [block for block, _ in window.removed])
        for block, place in window.removed:
            if index.place(block) == place:
                self._records.forget(block, place)
        for block, place, _ in window.records:
            if index.place(block) != place:
                self._records.adopt(block, place, is_alone)
        return {block: data for block, place, data in window.records if index.place(block) == place}

    def _purge(self, packs: Collection[PackId]) -> Iterator[Checked]:
        """Find the entries without a record. A damaged record does not say which block it was."""
        before, live_bytes = {pack: self._index.packs[pack] for pack in packs}, Counter[PackId]()
        for pack in packs:
            with _noting([]):
                self._folder.evict(pack)  # the page cache may still have what the device has lost
        for places in self._index.places_in(packs):
            step = Checked(0, {}, {})
            for block, place in places.items():
                live_bytes[place.pack] += record_bytes(block, place.size)
                try:
                    self._records.read(block)
                except errors.Corrupt as error:
                    step.corrupt[block] = error
            yield step
        for pack, state in before.items():  # if nothing was missing, the index has lost a row
            self._index.recount(pack, state, live_bytes[pack])


def packed_bytes(blocks: dict[Multihash, memoryview]) -> int:
    """Return the length of the records of these blocks."""
    return sum(record_bytes(block, len(data)) for block, data in blocks.items())


@contextlib.contextmanager
def _noting(failures: list[OSError]) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno in RESOURCE_ERRNOS:
            raise
        failures.append(error)
