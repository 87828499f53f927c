"""Gives back the space of removed records that have left no holes, and gathers what holes have scattered.

A pack is emptied from its end: some records are appended to the open pack and read back, and then the file is cut
before them. Each step frees what it took, so a reserve is enough on a full disk. A crash leaves a record twice at
most. Only a mark lets a record go, never the lack of an index entry.

That reverses the order of the steps, which would cost large files a seek for each block. So while there is space,
the records of such a disk are first moved in their order.
"""

import errno
import functools
import logging
from collections.abc import Iterator, Mapping
from typing import NoReturn

from p2pfs.disks.index.pack_locations import PackId, PackState
from p2pfs.disks.packs import appender
from p2pfs.disks.packs.appender import Appender, NewRecord
from p2pfs.disks.packs.pack_check import PackCheck, packed_bytes
from p2pfs.disks.packs.pack_format import Record, Window, end_of
from p2pfs.disks.packs.records import Records
from p2pfs.disks.reserved_space import FULL_ERRNOS
from p2pfs.formats.ipld.multihash import Multihash

log = logging.getLogger(__name__)

DEAD_SHARE = 0.2
"""A pack is compacted when this much of it is dead, so that freeing a byte costs at most four."""
DEAD_SHARE_IF_FULL = 0.02
MAX_SMALL_PACKS = 8
"""Each start begins a new pack. Beyond this many, the small ones are merged."""
SCATTERED_SHARE = 0.75
"""A pack with this share of holes is compacted too. That frees nothing, but lets new packs have large extents."""
SCATTERED_SHARE_IF_CROWDED = 0.25
"""The share on a disk with few large extents left. Gathering a byte of free space then copies at most three."""
MAX_FREE_IN_HOLES, MAX_FREE_IN_HOLES_IF_BUSY = 1 / 3, 2 / 3
"""Beyond this share of the free space, new packs would soon go into holes, and cost a seek for each. The difference
lets a burst of writes pass before the holes are gathered.
"""
MOVE_BYTES = 8 * 1024 * 1024


def worth_compacting(states: Mapping[PackId, PackState], is_nearly_full: bool, max_hole_bytes: float) -> list[PackId]:
    """Return the packs to compact, the emptiest first."""
    known = {pack: it for pack, it in states.items() if it.size >= 0}
    share = DEAD_SHARE_IF_FULL if is_nearly_full else DEAD_SHARE
    packs = {pack for pack, it in known.items() if it.dead_bytes >= share * (it.size - it.hollow_bytes)}
    if not is_nearly_full:
        packs.update(_scattered(known, max_hole_bytes))
    if len(small := [pack for pack, it in known.items() if appender.is_small(it.size)]) > MAX_SMALL_PACKS:
        packs.update(small)
    return sorted(packs, key=lambda pack: (known[pack].live_bytes / max(1, known[pack].size), pack))


def _scattered(states: Mapping[PackId, PackState], max_hole_bytes: float) -> Iterator[PackId]:
    """Yield the packs whose holes are worth gathering."""
    shares = {pack: it.hollow_bytes / max(it.size, appender.PACK_BYTES) for pack, it in states.items()}
    excess_bytes = sum(it.hollow_bytes for it in states.values()) - max_hole_bytes
    for pack in sorted(shares, key=shares.__getitem__, reverse=True):
        if shares[pack] < (SCATTERED_SHARE_IF_CROWDED if excess_bytes > 0 else SCATTERED_SHARE):
            break
        excess_bytes -= states[pack].hollow_bytes
        yield pack


class Compaction:
    """The compaction of one pack. Only one may run on a disk."""

    def __init__(self, pack: PackId, records: Records, appender: Appender, check: PackCheck) -> None:
        self._pack, self._records, self._appender, self._check = pack, records, appender, check
        self._folder, self._index = records.folder, records.index
        self._drops = self._index.drops
        self._size = 0
        self._gaps: list[tuple[int, bytes]] = []

    def steps(self) -> Iterator[int]:
        """Empty and delete the pack, and yield the bytes that each step has read. It may be left at any step.

        Raises OSError, also if part of the pack cannot be read, or is not as the index says.
        """
        self._appender.close_pack(self._pack)
        self._size = self._index.packs[self._pack].size
        self._check_unchanged()
        live_bytes = self._index.packs[self._pack].live_bytes
        if self._appender.takes_large and 0 < 2 * live_bytes < self._folder.disk_bytes()[1]:
            yield from self._move_in_order()
        if (table := self._records.removals.contents(self._pack)) and not table.live():
            self._cut([], 0)
            return
        extents, found, removed_before = [], 0, self._records.removed_bytes
        for window in self._folder.windows(self._pack, 0, self._size, self._fail):
            found += packed_bytes(self._check.reconcile(window))
            extents.append(_extent(window))
            yield window.end - window.start
        if any(gaps for _, _, gaps in extents):  # as in `PackCheck`
            found = max(0, found - (self._records.removed_bytes - removed_before))
        if found < self._index.packs[self._pack].live_bytes:
            self._fail()
        for extent in reversed(extents):
            windows = list(self._folder.windows(self._pack, extent[0], self._size, self._fail))
            if [*map(_extent, windows)] != [extent]:  # the disk returns other bytes than before
                self._fail()
            self._empty(windows[0])
            yield sum(it.place.size for it in windows[0].records)
        if not extents:
            self._cut([], 0)

    def _move_in_order(self) -> Iterator[int]:
        records: list[Record] = []
        for window in self._folder.windows(self._pack, 0, self._size, self._fail):
            records += window.records
            if window.end == self._size or sum(it.place.size for it in records) >= MOVE_BYTES:
                with self._records.host.lock_blocks([it.block for it in records]):
                    for it in self._copy(records):
                        self._records.retire(it.block, it.place)
                self._records.removals.settle(self._pack)
                yield 2 * sum(it.place.size for it in records)
                records = []

    def set_aside(self) -> Iterator[int]:
        """Like `steps`, for a pack with a bad sector. It goes to the quarantine, which keeps that sector out of use."""
        self._appender.close_pack(self._pack)
        self._folder.bad_sectors.allow_retry(self._pack)  # a cable or a timeout fails slowly too, but not for good
        for window in self._folder.windows(self._pack, 0, self._folder.size(self._pack) or 0, lambda _: None):
            with self._records.host.lock_blocks([it.block for it in window.records]):
                self._copy(window.records)
            yield window.end - window.start
        with self._records.lock:
            if (state := self._index.packs[self._pack]).live_bytes or self._drops != self._index.drops:
                self._fail()
            path = self._records.host.quarantine_file(self._folder.path(self._pack))
            self._index.resize(self._pack, state.size, None)
        self._folder.bad_sectors.forget(self._pack)
        log.warning("a pack with a bad sector is now %s; its readable blocks were copied", path)

    def _empty(self, window: Window) -> None:
        left, count, self._gaps = window.records, len(window.records), window.gaps
        kept = len(left)  # the first step moves nothing, and so needs no space
        while self._size > window.start:
            new_size = end_of(*left[kept - 1][:2]) if kept else window.start
            try:
                self._folder.reserve.lend_to(functools.partial(self._cut, left[kept:], new_size))
                left = left[:kept]
            except OSError as error:
                if error.errno not in FULL_ERRNOS or count <= 1:
                    raise
                count //= 2
            kept = max(0, len(left) - count)

    def _copy(self, records: list[Record]) -> list[Record]:
        """Return the records that were in use, and whose blocks now have verified new ones."""
        intact: set[Multihash] = set()
        self._index.prefetch(it.block for it in records)
        for it in records:
            self._records.adopt(it.block, it.place)
        if live := [it for it in records if self._index.place(it.block) == it.place]:
            self._appender.append([NewRecord(it.block, it.data, old=it.place) for it in live])
            intact = self._records.intact([it.block for it in live])
            for it in live:
                if it.block not in intact:  # the disk has garbled the write, so the old record stays in use
                    self._records.adopt(it.block, it.place)
        return [it for it in live if it.block in intact]

    def _cut(self, records: list[Record], new_size: int) -> None:
        """Cut the pack, after moving these records, which are all that lie behind `new_size`, and any damaged bytes."""
        index, host = self._index, self._records.host
        if 0 < new_size == self._size:
            return
        with host.lock_blocks([it.block for it in records]):
            self._copy(records)
            while self._gaps and self._gaps[-1][0] >= new_size:
                offset, data = self._gaps[-1]
                if any(data):
                    host.quarantine(f"{self._pack.hex()}.pack-{offset}", data)
                self._gaps.pop()
            with self._records.lock:
                is_in_use = any(index.place(it.block) == it.place for it in records)
                if is_in_use or index.packs[self._pack].live_bytes > new_size:
                    self._fail()
                self._check_unchanged()
                self._folder.cut(self._pack, new_size)
                index.resize(self._pack, self._size, new_size or None)
                index.add_hollow(self._pack, 0, is_total=True)  # so that an interrupted compaction goes on
                self._size = new_size
        if not new_size:
            self._folder.reserve.fill()  # before a writer takes the inode

    def _check_unchanged(self) -> None:
        is_same = self._size == self._index.packs[self._pack].size == self._folder.size(self._pack)
        if not is_same or self._drops != self._index.drops:
            self._fail()

    def _fail(self, error: OSError | None = None) -> NoReturn:
        self._index.doubt(self._pack)
        raise error or OSError(errno.ESTALE, "it differs from the index, and is verified first")


def _extent(window: Window) -> tuple[int, int, list[tuple[int, int]]]:
    return window.start, window.end, [(offset, len(data)) for offset, data in window.gaps]
