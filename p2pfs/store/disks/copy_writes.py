"""Writes the copies of a batch of blocks to the disks of a node, and goes on to the next disk after a failure."""

from __future__ import annotations

import collections
from collections.abc import Callable, Sequence

from p2pfs import errors
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.store.blocks.direct_io import AlignedCopies
from p2pfs.store.blocks.disk_store import DiskStore
from p2pfs.store.blocks.store_interface import PutResult
from p2pfs.store.disks.disk_queue import DiskStalled
from p2pfs.store.disks.disk_set import DiskSet
from p2pfs.store.disks.mounted_disk import Disk

MAX_SPARE_COPIES = 48
_spare = AlignedCopies(MAX_SPARE_COPIES)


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


def plan_write(disks: DiskSet, block: Multihash, data: memoryview, copies: int) -> CopyWrite:
    """Choose the disks for a block. With `copies` of 0, it gets as many as its shard does."""
    shard = shard_of(block)
    holders = [disk for disk in disks.disks if (store := disk.store) and block in store.index]
    # Prefer the disks that already have the block: `Rebalancer` moves it if necessary.
    order = sorted(disks.preferred(shard, holders), key=lambda it: it not in holders)
    order += [it for it in disks.ranked(shard) if it not in order]  # a small block may still fit
    return CopyWrite(block, data, order, copies or disks.copies(shard).target)


def write_copies(writes: Sequence[CopyWrite], stamp: int) -> None:
    """Try disks until each block has its copies, or no candidate is left."""
    for write in writes:
        write.data = _spare.copy(write.data)  # a stalled job must not read the caller's buffer later
    while _write_round(writes, stamp):
        pass
    _spare.recycle(it.data for it in writes if not it.has_stalled)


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
