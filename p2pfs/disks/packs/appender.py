"""Appends blocks to the open pack of a disk. Writers that arrive before a sync has begun share it."""

import collections
import contextlib
import errno
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from p2pfs.disks.datadir import Packing
from p2pfs.disks.device_reads import whole_pages
from p2pfs.disks.index.pack_index import PackIndex
from p2pfs.disks.index.pack_locations import PackId, Place, record_bytes
from p2pfs.disks.packs import pack_format, pack_table
from p2pfs.disks.packs.pack_folder import DoesNotFit, PackFolder, Write
from p2pfs.disks.packs.page_ranges import Range
from p2pfs.formats.ipld.multihash import Multihash

PACK_BYTES = 16 * 1024 * 1024
"""A pack of this size is full, unless it takes large blocks."""
MIN_PACKS_PER_DISK, MAX_PACK_BYTES = 64, 1024**3
"""Then it is larger: the index keeps each pack in memory, and a new index costs a seek for each."""
PACK_RECORDS = 16384
"""A pack with this many records is full too, so that its table stays small; but not while it `is_small`."""
MAX_GROUP_BYTES, MAX_GROUP_S = 48 * 1024 * 1024, 1.0
"""One sync takes no more requests beyond these, so that a slow disk does not seem to hang."""
MAX_PREALLOCATED_BYTES, MAX_PREALLOCATED_SHARE = 64 * 1024 * 1024, 1 / 256
"""The share is of the free space, which looks smaller by that much."""
MIN_LINGER_S, MAX_LINGER_S = 0.002, 0.1
"""A sync waits for another writer for as long as the last sync took, unless that was quicker than a seek."""


def is_small(size: int) -> bool:
    """Return whether a pack of this length is worth merging with others."""
    return size < PACK_BYTES // 4


class NewRecord(NamedTuple):
    """A block to append."""

    block: Multihash
    data: memoryview
    renewed_ns: int = 0
    old: Place | None = None
    """The record that it replaces, and whose lease it keeps."""


def _has_large(records: Iterable[NewRecord]) -> bool:
    return any(len(it.data) >= pack_format.LARGE_BYTES for it in records)


@dataclass
class _Request:
    records: Sequence[NewRecord]
    is_done: bool = False
    error: OSError | None = None

    @property
    def size(self) -> int:
        return sum(len(it.data) for it in self.records)


@dataclass
class _OpenPack:
    id: PackId
    full_bytes: int
    size: int = 0
    allocated_bytes: int = 0
    entries: list[pack_table.Entry] = field(default_factory=list)
    removed: set[int] = field(default_factory=set)
    """The offsets of the records whose marks are durable."""


class Appender:
    """Thread-safe. It appends only to a pack that it has created, and so never behind a torn record."""

    def __init__(self, folder: PackFolder, index: PackIndex, is_for_large: bool, is_direct: bool) -> None:
        self._folder, self._index = folder, index
        self._is_for_large, self._is_direct = is_for_large, is_direct
        self.packing = Packing.NONE
        self.lock = threading.Lock()
        """While this is held, every record of the open pack is durable and indexed."""
        self._waiting: collections.deque[_Request] = collections.deque()
        self._has_leader = False
        """Whether one of the waiting threads is writing for the others."""
        self._arrived = threading.Condition(queue_lock := threading.Lock())
        self._served = threading.Condition(queue_lock)
        self._expected, self._sync_s = 0, 0.0
        """The writers that the last sync has served or kept waiting, and how long its sync took."""
        self._open: _OpenPack | None = None
        self.finished: set[PackId] = set()
        """The packs that have got their tables. `Removals` takes them."""

    @property
    def takes_large(self) -> bool:
        """Whether blocks of any size are appended."""
        return self._is_for_large and self.packing == Packing.ALL

    def is_open(self, pack: PackId) -> bool:
        """Return whether records are still appended to a pack. The caller must hold `lock`."""
        return self._open is not None and self._open.id == pack

    def entries(self, pack: PackId) -> list[pack_table.Entry] | None:
        """Return the records of a pack if it is open."""
        with self.lock:
            return self._open.entries.copy() if self._open is not None and self._open.id == pack else None

    def close_pack(self, pack: PackId | None = None) -> None:
        """Append nothing more to this pack, or to whichever is open. Never raises."""
        with self.lock:
            if self._open is not None and pack in (None, self._open.id):
                self._close(self._open)

    def note_removed(self, pack: PackId, offsets: Iterable[int]) -> None:
        """If the pack is still open, have its table mark the records at these offsets."""
        with self.lock:
            if self._open is not None and self._open.id == pack:
                self._open.removed.update(offsets)

    def append(self, records: Sequence[NewRecord]) -> None:
        """Make the blocks durable, and index them. They lie together and in this order. Raises OSError."""
        with self._arrived:
            self._waiting.append(request := _Request(records))
            self._arrived.notify()
        while self._await_turn(request):
            try:
                with self.lock:
                    self._commit()
            finally:
                with self._served:
                    self._has_leader = False
                    self._served.notify_all()
        if request.error is not None:
            raise request.error

    def _await_turn(self, request: _Request) -> bool:
        """Return True if the caller is to write the next group, and False once its request is done."""
        with self._served:
            self._served.wait_for(lambda: request.is_done or not self._has_leader)
            if request.is_done:
                return False
            self._has_leader = True
            return True

    def _commit(self) -> None:
        group = [self._waiting.popleft()]
        outcome: OSError | None = OSError(errno.EINTR, "another thread has failed to write it")
        try:
            self._write(group)
            outcome = None
        except OSError as error:
            outcome = error
        finally:
            for it in group:
                it.error, it.is_done = outcome, True
            self._expected = len(group) + len(self._waiting)

    def _gather(self, group: list[_Request]) -> Iterator[list[NewRecord]]:
        """Yield the records of each write, and add their requests to the group, until it is time to sync.

        On a hard disk, a sync costs two seeks, and a write behind the last one none. Small records wait for a large
        one or for the sync, since the page cache would write them after the large ones that follow.
        """
        records, size, until = list(group[0].records), group[0].size, time.monotonic() + MAX_GROUP_S
        while True:
            while self._waiting and size < MAX_GROUP_BYTES:
                group.append(request := self._waiting.popleft())
                records += request.records
                size += request.size
            if _has_large(records):
                yield records
                records = []
            if size >= MAX_GROUP_BYTES or time.monotonic() > until or not self._await_writer(len(group)):
                break
        if records:
            yield records

    def _await_writer(self, gathered: int) -> bool:
        """Return whether another writer has come. Those that the last sync has served usually come back, and are
        awaited. Otherwise they would take turns with those that waited meanwhile, and each sync would serve half.
        """
        if self._sync_s < MIN_LINGER_S:
            return False
        with self._arrived:
            wait_s = min(self._sync_s, MAX_LINGER_S) if gathered < self._expected else 0.0
            return bool(self._arrived.wait_for(lambda: self._waiting, wait_s))

    def _write(self, group: list[_Request]) -> None:
        pack, self._open = self._pack_with_room(), None  # until the write has succeeded
        start = end = pack.size
        placed: list[tuple[NewRecord, Place]] = []

        def writes() -> Iterator[Write]:
            nonlocal end
            for records in self._gather(group):
                write, places, end = self._lay_out(pack, end, records)
                placed.extend(zip(records, places, strict=True))
                yield write

        try:
            self._sync_s = self._folder.append(pack.id, start, writes())
        except DoesNotFit:
            self._open = pack  # there may be no inode for another
            raise
        index, drops = self._index, self._index.drops
        indexed = [index.repoint(it.block, it.old, new, it.renewed_ns) for it, new in placed]
        index.add_hollow(pack.id, end - start - sum(record_bytes(it.block, new.size) for it, new in placed))
        if not (all(indexed) and index.resize(pack.id, start, end) and drops == index.drops):
            index.doubt(pack.id)
        pack.entries += ((it.block, new) for it, new in placed)
        self._open, pack.size = pack, end
        if not start:
            self._folder.reserve.fill()

    def _lay_out(self, pack: _OpenPack, start: int, records: list[NewRecord]) -> tuple[Write, list[Place], int]:
        """Return the write that appends records at `start`, their places, and the pack's length afterwards."""
        has_large = _has_large(records)
        is_direct = self._is_direct and has_large
        places, ranges, end = [], list[Range](), whole_pages(start) if is_direct else start
        for it in records:
            places.append(place := pack_format.place_after(pack.id, end, it.block, len(it.data)))
            end = pack_format.end_of(it.block, place)
            ranges += (place.offset, memoryview(pack_format.header(it.block, place))), (end - place.size, it.data)
        end = whole_pages(end) if is_direct else end
        if has_large and end > pack.allocated_bytes:
            self._preallocate(pack, end)
        return Write(start, ranges, is_direct), places, end

    def _pack_with_room(self) -> _OpenPack:
        if (pack := self._open) is not None:
            has_room = pack.size < pack.full_bytes and (len(pack.entries) < PACK_RECORDS or is_small(pack.size))
            if has_room and self._is_unchanged(pack):
                return pack
            self._close(pack)
        share = self._folder.disk_bytes()[0] // MIN_PACKS_PER_DISK if self.takes_large else 0
        return _OpenPack(self._folder.create(), max(PACK_BYTES, min(share, MAX_PACK_BYTES)))

    def _is_unchanged(self, pack: _OpenPack) -> bool:
        return self._index.packs[pack.id].size == self._folder.size(pack.id) == pack.size

    def _preallocate(self, pack: _OpenPack, end: int) -> None:
        ahead = min(MAX_PREALLOCATED_BYTES, int(self._folder.disk_bytes()[1] * MAX_PREALLOCATED_SHARE))
        pack.allocated_bytes = max(end, min(end + ahead, pack.full_bytes))
        self._folder.preallocate(pack.id, pack.size, pack.allocated_bytes - pack.size)

    def _close(self, pack: _OpenPack) -> None:
        """Trim a pack, and give it its table if the format has those. Without one, it only takes longer to index."""
        self._open, has_table = None, self.packing >= Packing.ALL
        with contextlib.suppress(OSError):
            if not self._is_unchanged(pack):
                return
            if table := pack_table.encode(pack.id, pack.size, pack.entries, pack.removed) if has_table else b"":
                self._folder.append(pack.id, pack.size, [Write(pack.size, [(pack.size, memoryview(table))])])
                self._index.add_hollow(pack.id, len(table))
                if not self._index.resize(pack.id, pack.size, pack.size + len(table)):
                    self._index.doubt(pack.id)
            self._folder.cut(pack.id, pack.size + len(table))  # XFS also preallocates by itself, up to as much again
            if has_table:
                self.finished.add(pack.id)
