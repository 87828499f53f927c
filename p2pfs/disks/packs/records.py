"""Reads and removes single records, and keeps their index entries true. The pack always has the last word."""

import contextlib
import enum
import logging
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

from p2pfs import errors, metrics
from p2pfs.base.batched import batched_by_weight
from p2pfs.disks import layout
from p2pfs.disks.age_clock import stamp_ns
from p2pfs.disks.datadir import RESOURCE_ERRNOS
from p2pfs.disks.device_reads import ReadFailed
from p2pfs.disks.index.pack_index import PackIndex
from p2pfs.disks.index.pack_locations import MAX_SMALL_BYTES, Place, record_bytes
from p2pfs.disks.packs import pack_format
from p2pfs.disks.packs.appender import Appender
from p2pfs.disks.packs.pack_folder import PackFolder
from p2pfs.disks.packs.pack_format import end_of
from p2pfs.disks.packs.removals import Removals
from p2pfs.formats.ipld.multihash import Multihash, matches, shard_of
from p2pfs.protocol.wire import MAX_MESSAGE

log = logging.getLogger(__name__)

MAX_GAP_BYTES, MAX_CACHED_GAP_BYTES = 256 * 1024, 16 * 1024
"""Reading on is cheaper than a seek, or from the page cache than another system call."""


class Check(enum.IntEnum):
    """How much of a record is verified."""

    HEADER = enum.auto()
    HASH = enum.auto()
    DEVICE = enum.auto()
    """The hash, of what the device has."""


class Host(NamedTuple):
    """What packs need from the store that they are part of. The defaults are for reading packs that have none."""

    is_read_only: bool = True
    is_mounted: Callable[[], bool] = lambda: True
    lock_blocks: Callable[[list[Multihash]], contextlib.AbstractContextManager[object]] = contextlib.nullcontext
    """Keeps puts and removals away from these blocks."""
    on_gone: Callable[[Multihash, int, bool], None] = lambda block, size, is_lost: None
    quarantine: Callable[[str, bytes], str] = lambda name, data: ""
    """Saves damaged bytes, and returns their path. Raises OSError, like the next."""
    quarantine_file: Callable[[str], str] = str
    on_damage: Callable[[bool], None] = lambda is_unreadable: None
    """Called for each block that the disk has corrupted, or cannot read."""


class _Damaged(Exception):
    def __init__(self, reason: str, content: bytes | None = None) -> None:
        """`content` is given if the record's header is intact."""
        super().__init__(reason)
        self.content = content


class Records:
    """The records that the index points to. Thread-safe. Methods raise OSError."""

    def __init__(self, folder: PackFolder, index: PackIndex, appender: Appender, host: Host) -> None:
        self.folder, self.index, self.host = folder, index, host
        self.removed_bytes = 0
        self.lock = threading.RLock()
        """Held to renew, adopt, remove or cut off records. The order is: block locks, `Appender.lock`, this."""
        self.removals = Removals(folder, index, appender, self.lock)

    def _load(self, block: Multihash, place: Place, check: Check) -> memoryview | None:
        """Return the block at this place, or None if its record was removed or is gone.

        With `Check.HEADER`, a block that is not small is returned empty.
        """
        length = record_bytes(block, place.size if _is_read_whole(place, check) else 0)
        try:
            record = self.folder.read(place.pack, place.offset, length, check is Check.DEVICE)
            if not _is_read_whole(place, check) and (self.folder.size(place.pack) or 0) < end_of(block, place):
                return None
        except OSError as error:
            if error.errno in RESOURCE_ERRNOS:
                raise
            raise _Damaged(f"it cannot be read: {error.strerror}") from error
        return _content(record, block, place, check)

    def read(self, block: Multihash, check: Check = Check.HASH) -> memoryview | None:
        """Return a block, or None if it is not packed. Raises Corrupt, after which it no longer is."""
        if (place := self.index.place(block)) is None:
            return None
        with contextlib.suppress(_Damaged):
            if (data := self._load(block, place, check)) is not None:
                return data
        with self.lock:  # it may have been moved or removed meanwhile
            if (place := self.index.place(block)) is None:
                return None
            try:
                if (data := self._load(block, place, check)) is None and self.host.is_mounted():
                    self._lose(block, place)
                return data
            except _Damaged as damage:
                raise self._give_up(block, place, damage) from None

    def intact(self, blocks: Collection[Multihash], check: Check = Check.DEVICE) -> set[Multihash]:
        """Return the blocks whose records pass the check. Neighbours share a read."""
        records = sorted((place, it) for it in blocks if (place := self.index.place(it)))
        whole = [it for it in records if _is_read_whole(it[0], check)]
        found = {block for block, _ in self._read_in_order(whole, check)}
        return found.union(it for _, it in records if it not in found and self.probe(it, check) is not None)

    def read_small(self, blocks: Iterable[Multihash]) -> dict[Multihash, bytes]:
        """Return the first small blocks that fit into a message, verified. Whatever is odd is left to `read`."""
        records = [(place, it) for it in blocks if (place := self.index.place(it)) and place.size <= MAX_SMALL_BYTES]
        first = next(batched_by_weight(records, lambda it: it[0].size, MAX_MESSAGE), [])
        return {block: bytes(data) for block, data in self._read_in_order(sorted(first), Check.HASH)}

    def _read_in_order(
        self, records: list[tuple[Place, Multihash]], check: Check
    ) -> Iterator[tuple[Multihash, memoryview]]:
        from_device = check is Check.DEVICE
        for run in _runs(records, MAX_GAP_BYTES if from_device else MAX_CACHED_GAP_BYTES):
            (pack, start, _), (last, block) = run[0][0], run[-1]
            with contextlib.suppress(OSError, _Damaged):
                data = self.folder.read(pack, start, end_of(block, last) - start, from_device)
                for place, block in run:
                    record = data[place.offset - start : end_of(block, place) - start]
                    if (content := _content(record, block, place, check)) is not None:
                        yield block, content

    def probe(self, block: Multihash, check: Check = Check.HEADER) -> memoryview | None:
        """Like `read`, but a damaged record counts as absent."""
        try:
            return self.read(block, check)
        except errors.Corrupt as error:
            metrics.BLOCKS_CORRUPT.inc()
            log.warning("%s", error)
            return None

    def _give_up(self, block: Multihash, place: Place, damage: _Damaged) -> errors.Corrupt:
        name, outcome = layout.block_name(block), "it counts as lost"
        self._lose(block, place)
        if damage.__cause__ is None or isinstance(damage.__cause__, ReadFailed):  # not if the pack is gone
            self.host.on_damage(damage.__cause__ is not None)
        if damage.content is not None and not self.host.is_read_only:
            with contextlib.suppress(OSError):  # then the bytes stay where they are
                outcome = f"moved to {self.host.quarantine(name, damage.content)}"
                self._mark(block, place)
        return errors.Corrupt(f"block {name} in {self.folder.path(place.pack)}: {damage}; {outcome}")

    def _lose(self, block: Multihash, place: Place) -> None:
        # Its neighbours may be lost too, and after a passing fault the block is found again.
        self.index.doubt(place.pack)
        self.forget(block, place)

    def forget(self, block: Multihash, place: Place) -> None:
        """Remove the entry of a record that is gone, if there is one, and report the loss."""
        with self.lock:
            if self.index.repoint(block, place, None):
                self.host.on_gone(block, place.size, True)
                self.index.note_loss(block)

    def _mark(self, block: Multihash, place: Place) -> None:
        self.removals.mark(place, pack_format.removal_mark(block, place))

    def retire(self, block: Multihash, place: Place) -> None:
        """Remove a record if its block has another one, which the caller has verified."""
        with self.lock:
            if self.index.place(block) not in (None, place):
                self._mark(block, place)

    def renew(self, blocks: Iterable[Multihash]) -> list[Multihash]:
        """Reset the age of blocks, so that no earlier token removes them. Returns those that have an entry."""
        if not (packed := list(filter(self.index.place, blocks))):
            return []
        with self.lock:
            return self.index.renew(packed)

    def remove(self, block: Multihash, token: int) -> bool | None:
        """Remove a block if its lease is `token`. Returns None if it is not packed.

        The caller must hold the block's lock.
        """
        with self.lock:
            if self.probe(block) is None or (place := self.index.place(block)) is None:
                return None
            if token != self.index.lease_ns(block):
                return False
            self._mark(block, place)
            self.removed_bytes += record_bytes(block, place.size)
            self.index.repoint(block, place, None)
            self.host.on_gone(block, place.size, False)
            return True

    def adopt(self, block: Multihash, place: Place, is_current: bool = False) -> None:
        """Index a durable record, or remove it if the block has another intact one. Either way, the block is renewed.

        The record is read again, unless it `is_current`: nothing can have removed it since it was verified.
        """
        with self.lock:
            try:
                if (old := self.index.place(block)) == place:
                    return
                if not is_current and self._load(block, place, Check.HASH) is None:
                    return
            except _Damaged:
                self.index.doubt(place.pack)  # which also keeps compaction from cutting it off
                return
            if old is not None and self._is_intact(block, old):
                self.index.renew([block])
                if not self.host.is_read_only:
                    with contextlib.suppress(OSError):  # a second record does no harm
                        self._mark(block, place)
                return
            if old is None:
                self.index.doubt_durably(place.pack)  # other copies may be given up for this one
                if block in self.index:
                    self.index.unpacked_shards.add(shard_of(block))  # its file is now redundant
            if not self.index.repoint(block, old, place, stamp_ns()):
                self.index.doubt(place.pack)
            self.index.has_corrected = True

    def _is_intact(self, block: Multihash, place: Place) -> bool:
        try:
            return self._load(block, place, Check.DEVICE) is not None
        except _Damaged:
            return False


def _is_read_whole(place: Place, check: Check) -> bool:
    return check > Check.HEADER or place.size <= MAX_SMALL_BYTES


def _content(record: bytes, block: Multihash, place: Place, check: Check) -> memoryview | None:
    length = record_bytes(block, place.size if _is_read_whole(place, check) else 0)
    if len(record) < length or pack_format.is_removed(record, block, place):
        return None
    if not pack_format.has_header(record, block, place):
        raise _Damaged("its header is damaged")
    data = memoryview(record)[record_bytes(block, 0) :]
    if check >= Check.HASH and not matches(block, data):
        raise _Damaged("its content does not match its hash", bytes(data))
    return data


def _runs(records: list[tuple[Place, Multihash]], max_gap_bytes: int) -> Iterator[list[tuple[Place, Multihash]]]:
    """Divide sorted records into those that are worth reading together."""
    run: list[tuple[Place, Multihash]] = []
    for place, block in records:
        if run and (
            place.pack != run[0][0].pack or place.offset - end_of(*run[-1][::-1]) > max_gap_bytes
            or place.offset - run[0][0].offset > pack_format.WINDOW_BYTES
        ):
            yield run
            run = []
        run.append((place, block))
    if run:
        yield run
