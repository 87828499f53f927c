"""Finds, reads and writes the copies of blocks on given disks of a node. A disk that fails or stalls has none.

A job on a disk may go on after the caller has stopped waiting, so it never uses the caller's buffer.
"""

import collections
import contextlib
import functools
import itertools
import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import batched
from operator import methodcaller
from typing import NamedTuple

from p2pfs import errors, metrics
from p2pfs.disks.blocks.direct_io import AlignedCopies, SpareBuffers
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.blocks.store_interface import BlockStat, PutResult
from p2pfs.disks.index.live_block import Proposal
from p2pfs.disks.set.disk_queue import DiskStalled
from p2pfs.disks.set.mounted_disk import Disk, on_each
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.placement import SHARDS

log = logging.getLogger(__name__)

Read = Callable[[DiskStore, Multihash, memoryview], int]
MAX_SPARE_BUFFERS = 16
MAX_SPARE_COPIES = 48
RECORDS_PER_JOB = 64
"""Few enough that a hard disk can seek to each within `disk_timeout`."""
_spare_buffers = SpareBuffers(MAX_SPARE_BUFFERS)
_spare_copies = AlignedCopies(MAX_SPARE_COPIES)


# --- lookups -----------------------------------------------------------------------------------------


def indexed_on(disk: Disk, shard: int) -> set[Multihash]:
    """Return the blocks of a shard on one disk. It has none if it would have to be listed, and cannot be."""
    if (store := disk.store) is None:
        return set()
    if store.index.is_complete and (blocks := store.index.blocks(shard)) is not None:
        return blocks
    return on_each([disk], lambda it: it.indexed(shard), is_long=True).get(disk, set())


def held_by(disk: Disk, blocks: Collection[Multihash]) -> set[Multihash]:
    """Like `indexed_on`, for some blocks."""
    if (store := disk.store) is not None:
        indexed = store.index.among(blocks)
        if store.index.is_complete:
            return indexed
    return on_each([disk], lambda it: set(filter(it.has, blocks))).get(disk, set())


def occupied_on(disk: Disk, is_listing: bool = False) -> set[int]:
    """See `BlockStore.occupied_shards`. A disk that cannot be listed may have blocks anywhere."""
    if (store := disk.store) is None:
        return set()
    shards = store.index.shards()
    if store.index.is_complete and not is_listing:
        return shards
    return on_each([disk], lambda it: it.occupied_shards(is_listing), is_long=True).get(disk, set(range(SHARDS)))


def stat_on(disk: Disk, block: Multihash) -> BlockStat | None:
    """See `BlockStore.stat_block`."""
    return on_each([disk], lambda store: store.stat_block(block)).get(disk) if disk.is_readable else None


def stat_all_on(disk: Disk, blocks: Collection[Multihash]) -> dict[Multihash, BlockStat]:
    """Like `stat_on`, for a few blocks. Those that are absent are left out."""
    def stat_each(store: DiskStore, packed: list[Multihash]) -> dict[Multihash, BlockStat | None]:
        return {block: store.stat_block(block) for block in packed}

    packed = _for_packed(disk, blocks, stat_each) if disk.is_readable else {}
    return {block: info for block in blocks if (info := packed.get(block) or stat_on(disk, block))}


def _for_packed[T](
    disk: Disk, blocks: Collection[Multihash], call: Callable[[DiskStore, list[Multihash]], dict[Multihash, T]]
) -> dict[Multihash, T]:
    """Packed blocks share a job. Files do not, or a busy hard disk would seem to hang."""
    if (store := disk.store) is None or not store.index.packs.states:
        return {}
    store.index.prefetch(blocks)
    disks = [disk] if (packed := list(filter(store.index.place, blocks))) else []
    return on_each(disks, lambda it: call(it, packed)).get(disk, {})


# --- reads -------------------------------------------------------------------------------------------


@contextlib.contextmanager
def content_on(disk: Disk, block: Multihash, read: Read, is_patient: bool = False) -> Iterator[memoryview]:
    """Lend a buffer with the content of a copy. Raises DiskStalled, and as `read` does."""
    with _spare_buffers.borrowed() as buffer:
        yield buffer[: disk.submit(lambda store: read(store, block, buffer), is_patient=is_patient).result()]


def _read_intact(disk: Disk, block: Multihash, read: Read = DiskStore.read) -> bytes | None:
    """Return the content of a copy, or None if it is absent or corrupt."""
    try:
        with content_on(disk, block, read) as data:
            return bytes(data)
    except errors.Corrupt as error:
        metrics.BLOCKS_CORRUPT.inc()
        log.warning("%s", error)
    except (DiskStalled, errors.P2pfsError):
        pass
    return None


def read_all_intact(disk: Disk, blocks: Collection[Multihash]) -> dict[Multihash, bytes | memoryview]:
    """Like `_read_intact`, for a few blocks. Those that are absent or corrupt are left out."""
    packed = _for_packed(disk, blocks, lambda store, packed: store.packs.read_intact(packed))
    contents = {block: packed.get(block) or _read_intact(disk, block) for block in blocks}
    return {block: data for block, data in contents.items() if data is not None}


def present_on(disk: Disk, blocks: Sequence[Multihash], renew: bool) -> list[Multihash]:
    """Return the blocks that the disk has. Once it fails or stalls, it has no more."""
    found: list[Multihash] = []
    for batch in batched(blocks, RECORDS_PER_JOB):
        if not (answers := on_each([disk], methodcaller("have", batch, renew))):
            break
        found += itertools.compress(batch, answers[disk])
    return found


def confirm_on(disk: Disk, blocks: Collection[Multihash]) -> set[Multihash]:
    """Renew some copies, and return those that are intact on the device."""
    def intact_records(batch: Collection[Multihash], store: DiskStore) -> set[Multihash]:
        return store.packs.intact(batch)

    intact: set[Multihash] = set()
    if disk.is_readable:
        renewed = [it for it in blocks if on_each([disk], methodcaller("has", it, renew=True)).get(disk)]
        for first in range(0, len(renewed), RECORDS_PER_JOB):
            batch = renewed[first : first + RECORDS_PER_JOB]
            intact.update(*on_each([disk], functools.partial(intact_records, batch)).values())
        intact.update(
            [it for it in renewed if it not in intact and _read_intact(disk, it, DiskStore.verify) is not None]
        )
    return intact


# --- new blocks: after a failure, the next disk takes the copy ---------------------------------------


class CopyWrite:
    """The progress of one block of a `put_many`."""

    def __init__(self, block: Multihash, data: memoryview, candidates: list[Disk], target: int) -> None:
        self.block = block
        self.data = data
        self.candidates = candidates
        self.target = target
        self.created: list[Disk] = []
        self.existing: list[Disk] = []
        self.errors: list[errors.P2pfsError] = []
        self.has_stalled = False

    @property
    def holders(self) -> list[Disk]:
        """The disks on which the block is durable."""
        return self.created + self.existing

    def next_disks(self) -> list[Disk]:
        """Take as many candidates as copies are missing."""
        missing = self.target - len(self.holders)
        disks, self.candidates = self.candidates[:missing], self.candidates[missing:]
        return disks


def write_copies(writes: Sequence[CopyWrite], stamp: int) -> None:
    """Try disks until each block has its copies, or no candidate is left."""
    for write in writes:
        write.data = _spare_copies.copy(write.data)  # a stalled job must not read the caller's buffer later
    while _write_round(writes, stamp):
        pass
    _spare_copies.recycle(it.data for it in writes if not it.has_stalled)


def _write_round(writes: Sequence[CopyWrite], stamp: int) -> bool:
    """Write the missing copies, each disk's in one job. Return False if there was nothing to try."""
    batches: dict[Disk, list[CopyWrite]] = collections.defaultdict(list)
    for write in writes:
        for disk in write.next_disks():
            batches[disk].append(write)

    def put_batch(batch: list[CopyWrite]) -> Callable[[DiskStore], list[PutResult]]:
        return lambda store: store.put_many([(it.block, it.data) for it in batch], is_verified=True, mtime_ns=stamp)

    for disk, job in [(disk, disk.submit(put_batch(batch))) for disk, batch in batches.items()]:
        try:
            results = job.result()
        except DiskStalled:
            for write in batches[disk]:
                write.has_stalled = True
            continue
        except errors.P2pfsError as error:
            results = [error] * len(batches[disk])
        for write, result in zip(batches[disk], results, strict=True):
            if isinstance(result, errors.P2pfsError):
                write.errors.append(result)
            else:
                (write.existing if result is None else write.created).append(disk)
    return bool(batches)


# --- moves: the new copies, and the proposal to remove the old ones ----------------------------------


class Copy(NamedTuple):
    """A block that is to be copied from one of its holders to all targets."""

    block: Multihash
    holders: Collection[Disk]
    targets: Collection[Disk]


def copy_blocks(copies: Collection[Copy]) -> dict[Multihash, dict[Disk, int]]:
    """Return for each block the targets that have a verified copy now, with the bytes that were written to each.

    A disk writes its blocks in one job.
    """
    contents: dict[Multihash, bytes | memoryview] = {}
    for disk in sorted(dict.fromkeys(disk for it in copies for disk in it.holders), key=lambda it: not it.is_readable):
        lacking = [it.block for it in copies if it.targets and disk in it.holders and it.block not in contents]
        contents |= read_all_intact(disk, lacking)
    return copy_contents(copies, contents)


def copy_contents(
    copies: Collection[Copy], contents: Mapping[Multihash, bytes | memoryview]
) -> dict[Multihash, dict[Disk, int]]:
    """Like `copy_blocks`, from verified contents. The disks write in parallel."""
    batches: dict[Disk, list[tuple[Multihash, memoryview]]] = collections.defaultdict(list)
    for block, _, targets in copies:
        for disk in targets if block in contents else ():
            batches[disk].append((block, memoryview(contents[block])))
    written: dict[Multihash, dict[Disk, int]] = {it.block: {} for it in copies}
    jobs = {disk: disk.submit(methodcaller("put_many", batch, is_verified=True)) for disk, batch in batches.items()}
    for disk, batch in batches.items():
        with contextlib.suppress(DiskStalled, errors.P2pfsError):
            for (block, content), outcome in zip(batch, jobs[disk].result(), strict=True):
                if isinstance(outcome, int):
                    written[block][disk] = len(content)
                elif outcome is None and confirm_on(disk, [block]):  # a file that its index lacked
                    written[block][disk] = 0
    return written


def surplus_of(
    block: Multihash, holders: Collection[Disk], targets: Collection[Disk], fresh: Collection[Disk]
) -> list[Proposal]:
    """Propose to remove the copies that are not on `targets`. Those on a read-only disk cannot be removed."""
    kept, copied = frozenset(it.id for it in targets), frozenset(it.id for it in fresh)
    return [Proposal(block, it.id, kept, copied) for it in holders if it not in targets and not it.fault]
