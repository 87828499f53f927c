"""Reads packs from the device, and makes the index agree with them: after a crash, after damage, and for the scrub."""

import contextlib
import errno
import logging
import os
import time
from collections import Counter
from collections.abc import Collection, Generator, Iterator
from itertools import batched
from typing import NamedTuple

from p2pfs import errors
from p2pfs.disks.datadir import RESOURCE_ERRNOS
from p2pfs.disks.index.block_index import MAX_RECENT
from p2pfs.disks.index.pack_locations import PackId, PackState, Place, record_bytes
from p2pfs.disks.packs.appender import Appender
from p2pfs.disks.packs.pack_format import Window, hole_of
from p2pfs.disks.packs.pack_table import Contents
from p2pfs.disks.packs.records import Records
from p2pfs.formats.ipld.multihash import Multihash

log = logging.getLogger(__name__)

MIN_RETRY_S, MAX_RETRY_S = 5.0, 640.0
"""The pause before an unreadable pack is tried again. It doubles each time, since a bad sector stalls the disk."""
SPARE_BYTES = 1024 * 1024
"""A closed pack that takes this much more than it should still has the space that was set aside for appends."""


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

    def survey(self, with_sizes: bool) -> None:
        """Doubt the packs that have appeared or vanished, and `with_sizes` those that have changed."""
        def differs(pack: PackId) -> bool:
            try:
                info = os.stat(self._folder.path(pack))
            except OSError:
                return True
            return pack not in self._index.packs.states or info.st_size != self._index.packs[pack].size

        listed, known = self._folder.ids(), set(self._index.packs.states)
        for pack in filter(differs, sorted(listed | known if with_sizes else listed ^ known)):
            with self._appender.lock, self._records.lock:  # it may have been our own change
                if differs(pack) and self._host.is_mounted() and pack not in self._index.packs.doubted:
                    self._index.doubt(pack)

    def doubt_modified(self, since_ns: int) -> None:
        """Doubt the packs that may have got marks since this Unix time, unless their tables match the index.

        The others are not read, and one of them may have been open at a crash.
        """
        for pack in sorted(self._index.packs.states.copy()):
            with _noting([]):
                is_modified = os.stat(self._folder.path(pack)).st_mtime_ns >= since_ns
                if not is_modified:
                    self._trim(pack)
                elif pack in self._index.packs.doubted:
                    continue
                elif (table := self._table(pack)) and self._agrees_with(table):
                    self._count_hollow(pack, table)  # the index may have missed the last holes
                else:
                    with self._appender.lock, self._records.lock:
                        self._index.doubt(pack)

    def index_by_table(self, pack: PackId) -> None:
        """Index a pack that has no entries by its table, if it has one. Its records are verified when they are read."""
        index, drops, before = self._index, self._index.drops, self._index.packs[pack]
        if before.live_bytes or (table := self._table(pack)) is None:
            return
        for entries in batched(table.live(), MAX_RECENT // 2):
            index.prefetch(block for block, _ in entries)
            for block, place in entries:
                self._records.adopt(block, place, is_current=True)
        self._count_hollow(pack, table)
        if drops == index.drops:
            index.resize(pack, before.size, table.end)

    def _count_hollow(self, pack: PackId, table: Contents) -> None:
        holes = [hole for _, place in table.removed() if (hole := hole_of(place))]
        with _noting([]):
            hole_bytes = sum(map(len, holes)) - sum(map(len, self._folder.with_data(pack, holes)))
            records_bytes = sum(record_bytes(block, place.size) for block, place in table.entries())
            self._index.add_hollow(pack, table.end - records_bytes + hole_bytes, is_total=True)

    def index_appends(self, pack: PackId) -> Iterator[Checked]:
        """At a start, index what was appended to a pack after the index was last saved."""
        index, drops, known, size = self._index, self._index.drops, self._index.packs[pack].size, 0
        with _noting([]):
            size = self._folder.size(pack) or 0
        if not 0 < known < size:
            return
        index.doubt(pack)
        doubted, failures = index.packs[pack].size, list[OSError]()
        with _noting(failures):
            if not self._host.is_read_only:
                self._folder.make_durable(pack)
            for window in self._folder.windows(pack, known, size, failures.append, from_device=True):
                yield Checked(window.end - window.start, self.reconcile(window, is_alone=True), {})
        if not failures and drops == index.drops:
            index.resize(pack, doubted, size)

    def agrees_with_table(self, pack: PackId, found_bytes: int | None = None) -> bool | None:
        """Return whether the index has a pack's blocks, and none of its removed records. None if no table tells.

        `found_bytes` is the length of the intact, indexed records that a read of the whole pack has just found.
        """
        return None if (table := self._table(pack)) is None else self._agrees_with(table, found_bytes)

    def _table(self, pack: PackId) -> Contents | None:
        with _noting([]):
            return self._records.removals.contents(pack)
        return None

    def _agrees_with(self, table: Contents, found_bytes: int | None = None) -> bool:
        index, live, removed = self._index, table.live(), table.removed()
        live_bytes = sum(record_bytes(block, place.size) for block, place in live)
        # With equal lengths and no removed record in the index, it has the live ones: that saves a lookup for each.
        is_found = found_bytes == live_bytes == index.packs[table.place.pack].live_bytes
        wanted = set() if is_found else {block for block, _ in live}
        listed = index.among([*wanted, *(block for block, _ in removed)])
        return wanted <= listed and not any(block in listed and index.place(block) == place for block, place in removed)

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
                self._conclude(pack, result, drops)
        # After a crash during a compaction, they may have turned up in a later pack.
        if lacking := {pack for pack, it in open_passes.items() if self._lacks_records(pack, it)}:
            yield from self._purge(lacking)
        for pack, result in open_passes.items():
            self._conclude(pack, result, drops)

    def _conclude(self, pack: PackId, result: _Pass, drops: int) -> None:
        """The index now agrees with the records. A table that does not has missed damage to a header or a mark."""
        if not self._host.is_read_only and self.agrees_with_table(pack, result.found_bytes) is False:
            with _noting([]):
                self._records.removals.distrust(pack)
        if drops == self._index.drops:
            self._index.resize(pack, result.before.size, result.size)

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
        found, is_whole, removed, padding_bytes = 0, size == before.size, list[Place](), 0
        for window in self._folder.windows(pack, 0, size or 0, bad_reads.append, from_device=True):
            intact = self.reconcile(window, is_alone)
            found, is_whole = found + packed_bytes(intact), is_whole and not window.gaps
            removed += (place for _, place in window.removed)
            padding_bytes += window.padding_bytes
            yield Checked(window.end - window.start, intact, {})
        if size and not bad_reads and not self._host.is_read_only and self._host.is_mounted():
            with _noting([]):
                self._records.removals.recount(pack, removed, padding_bytes, found)
                self._trim(pack, max(0, self._index.packs[pack].hollow_bytes - padding_bytes))
        self._note_failures(pack, bad_reads + failures, any(it.errno == errno.EIO for it in bad_reads))
        # A record that was removed after it was read must not make up for one that is missing.
        return _Pass(before, size, found if is_whole else found - (self._records.removed_bytes - removed_before))

    def _trim(self, pack: PackId, hole_bytes: int = 0) -> None:
        """Free the space that a crash has left allocated after the end of a pack."""
        if self._host.is_read_only or not self._host.is_mounted():
            return
        with self._appender.lock, self._records.lock:
            info = os.stat(self._folder.path(pack))
            is_oversized = info.st_blocks * 512 > info.st_size - hole_bytes + SPARE_BYTES
            if is_oversized and info.st_size and not self._appender.is_open(pack):
                was_stamped = self._folder.is_stamped(pack)
                self._folder.cut(pack, info.st_size)
                if was_stamped:
                    self._folder.stamp(pack)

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
