"""A block store over the disks of a node, with each block on as many of them as `DiskSet.copies` says.

A block is looked for where the indexes list it and where it belongs, and its file has the last word. A job on a disk
may go on after the caller has stopped waiting, so it writes from a copy and, except in `read_many`, reads into its own.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from operator import methodcaller
from typing import TypeVar

from p2pfs import errors, metrics
from p2pfs.core.disk_report import NO_WRITABLE_DISK
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.placement import SHARDS
from p2pfs.store import layout
from p2pfs.store.age_clock import stamp_ns
from p2pfs.store.blocks import direct_io
from p2pfs.store.blocks.disk_store import DiskStore
from p2pfs.store.blocks.reflink import Clone
from p2pfs.store.blocks.store_interface import BlockStat, PutResult, Usage, check_buffer, invalid_puts
from p2pfs.store.dirty_blocks import DirtyBlocks
from p2pfs.store.disks.copy_writes import CopyWrite, plan_write, write_copies
from p2pfs.store.disks.disk_queue import DiskStalled, Job
from p2pfs.store.disks.disk_set import DiskSet
from p2pfs.store.disks.mounted_disk import Disk
from p2pfs.store.packs.pack_check import Checked

log = logging.getLogger(__name__)

T = TypeVar("T")
Read = Callable[[DiskStore, Multihash, memoryview], int]
MAX_SPARE_BUFFERS = 16
RECORDS_PER_JOB = 64
"""Few enough that a hard disk can seek to each within `disk_timeout`."""
MAX_ATTEMPTS = 3
"""A block moves once, so the second attempt finds it even if other blocks of its shard keep moving."""


class MultiDiskStore:
    """A `BlockStore` over a `DiskSet`. A disk that fails or stalls is skipped."""

    def __init__(self, disks: DiskSet) -> None:
        self._disks = disks
        self._spare_buffers = direct_io.SpareBuffers(MAX_SPARE_BUFFERS)
        self.misplaced = DirtyBlocks()
        """Blocks that were seen on the wrong disks, or on too few. `DiskManager` takes them."""
        self.lost_shards: set[int] = set()
        """Likewise, the shards in which a copy has vanished."""
        self.duplicated = DirtyBlocks()
        """Blocks to which a write gave another copy, which no comparison of blocks shows."""
        self.short_write_at = -math.inf
        """When a block was last accepted with too few copies, on the monotonic clock."""
        self._move_versions: dict[int, object] = {}
        primary = disks.data_dir.store
        assert primary is not None
        self._primary = primary

    def _listed(self, block: Multihash, disks: Iterable[Disk]) -> list[Disk]:
        """Return those disks whose index has the block, or may lack it."""
        return [it for it in disks if (store := it.store) and (not store.index.is_complete or block in store.index)]

    def _targets(self, block: Multihash) -> list[Disk]:
        shard = shard_of(block)
        return self._disks.ranked(shard)[: self._disks.copies(shard).target]

    def _likely(self, block: Multihash) -> list[Disk]:
        return list(dict.fromkeys(self._listed(block, self._disks.readable()) + self._targets(block)))

    @staticmethod
    def _on_each(disks: Iterable[Disk], call: Callable[[DiskStore], T]) -> dict[Disk, T]:
        """Make a call on several disks in parallel. Return the results of those that respond without an error."""
        results = {}
        for disk, job in [(disk, disk.submit(call)) for disk in disks]:
            with contextlib.suppress(DiskStalled, errors.NoSpace, errors.Refused):
                results[disk] = job.result()
        return results

    def _attempts(self, shard: int) -> Iterator[None]:
        """Yield once, and again whenever a move in the shard may have hidden a block from the previous attempt."""
        for _ in range(MAX_ATTEMPTS):
            version = self._move_versions.get(shard)
            yield
            if self._move_versions.get(shard) is version:
                return

    # --- reads ---------------------------------------------------------------------------------------

    def has(self, block: Multihash, renew: bool = False) -> bool:
        """See `BlockStore.has`."""
        for _ in self._attempts(shard_of(block)):
            disks = self._likely(block)
            indexed = [disk for disk in disks if len(disks) > 1 and (it := disk.store) and block in it.index]
            results = self._on_each(disks, lambda store: store.has(block, renew))
            if any(results.values()):
                if any(results.get(disk) is False for disk in indexed):
                    self.misplaced.add(block)
                return True
        return False

    def search(self, block: Multihash) -> bool:
        """See `BlockStore.search`."""
        return self.has(block) or any(self._on_each(self._disks.readable(), lambda store: store.has(block)).values())

    def count_copies(self, block: Multihash) -> int:
        """Return on how many disks the block's file is."""
        return sum(self._on_each(self._likely(block), lambda store: store.has(block)).values())

    def _stat_copies(self, block: Multihash) -> dict[Disk, BlockStat]:
        for _ in self._attempts(shard_of(block)):
            stats = self._on_each(self._likely(block), lambda store: store.stat_block(block))
        return {disk: it for disk, it in stats.items() if it is not None}

    def stat_block(self, block: Multihash) -> BlockStat | None:
        """See `BlockStore.stat_block`. The token is one more than that of the youngest copy; see `discard`."""
        youngest = max(self._stat_copies(block).values(), key=lambda it: it.token, default=None)
        return youngest and BlockStat(youngest.size, youngest.token + 1)

    def size(self, block: Multihash) -> int:
        """See `BlockStore.size`."""
        if (info := self.stat_block(block)) is None:
            raise _not_found(block)
        return info.size

    def read(self, block: Multihash, into: memoryview) -> int:
        """See `BlockStore.read`. A corrupt copy is an error only if there is no good one."""
        return self._read_any(DiskStore.read, block, into)

    def read_unchecked(self, block: Multihash, into: memoryview) -> int:
        """See `BlockStore.read_unchecked`."""
        return self._read_any(DiskStore.read_unchecked, block, into)

    def prefetch(self, blocks: Sequence[Multihash], is_final: bool = False) -> None:
        """See `BlockStore.prefetch`."""
        stores = {disk: store for disk in self._disks.readable() if (store := disk.store)} if len(blocks) > 1 else {}
        for store in stores.values():
            store.prefetch(blocks)
        if is_final:
            absent = {it: self._targets(it) for it in blocks if not self._listed(it, list(stores))}
            for disk, store in stores.items():
                store.prefetch([it for it, targets in absent.items() if disk in targets], is_final)

    def read_many(self, slots: Sequence[tuple[Multihash, memoryview]]) -> list[int | errors.P2pfsError]:
        """See `BlockStore.read_many`. Each block has a job, so that a busy hard disk does not seem to hang."""
        def begin(block: Multihash, into: memoryview) -> Job[list[int | errors.P2pfsError]] | errors.P2pfsError:
            listed = self._in_reading_order(block, self._listed(block, readable))
            if not listed or listed[0].queue.stalled_s:
                return errors.Busy("a disk does not respond") if listed else _not_found(block)
            return listed[0].submit(lambda store: store.read_many([(block, into)]))

        readable = self._disks.readable()
        self.prefetch([block for block, _ in slots])
        try:
            jobs = [begin(*it) for it in slots]
        except errors.Busy:  # no thread, while earlier jobs may be running
            raise DiskStalled from None
        outcomes = [it.result()[0] if isinstance(it, Job) else it for it in jobs]
        # Another disk may have a block that its first one has lost.
        return [
            errors.Refused(str(it)) if isinstance(it, errors.NotFound) and it is not job else it
            for job, it in zip(jobs, outcomes, strict=True)
        ]

    def _in_reading_order(self, block: Multihash, disks: list[Disk]) -> list[Disk]:
        targets = self._targets(block) if len(disks) > 1 else []
        return sorted(disks, key=lambda it: (not it.is_readable, targets.index(it) if it in targets else len(targets)))

    def _read_any(self, read: Read, block: Multihash, into: memoryview) -> int:
        check_buffer(into)
        layout.block_name(block)
        for _ in self._attempts(shard_of(block)):
            if (length := self._read_likely(read, block, into)) is not None:
                return length
        raise _not_found(block)

    def _read_likely(self, read: Read, block: Multihash, into: memoryview) -> int | None:
        listed, targets = self._in_reading_order(block, self._listed(block, self._disks.disks)), self._targets(block)
        corrupt: errors.Corrupt | None = None
        for disk in listed + [it for it in targets if it not in listed]:
            try:
                length = self.read_from(disk, block, into, read)
            except errors.Corrupt as error:
                corrupt = error
            except (DiskStalled, errors.NotFound, errors.NoSpace, errors.Refused):
                continue
            else:
                if corrupt is not None:
                    metrics.BLOCKS_CORRUPT.inc()
                    log.warning("%s", corrupt)
                if corrupt is not None or disk is not [*listed, None][0]:
                    self.misplaced.add(block)
                return length
        if corrupt is not None:
            raise corrupt
        return None

    def read_from(self, disk: Disk, block: Multihash, into: memoryview, read: Read = DiskStore.read) -> int:
        """Read a block from one disk. Raises DiskStalled, and as `read` does."""
        with self._content(disk, block, read) as data:
            into[: len(data)] = data
            return len(data)

    @contextlib.contextmanager
    def _content(self, disk: Disk, block: Multihash, read: Read, is_patient: bool = False) -> Iterator[memoryview]:
        with self._spare_buffers.borrowed() as buffer:
            yield buffer[: disk.submit(lambda store: read(store, block, buffer), is_patient=is_patient).result()]

    def verify(self, block: Multihash, into: memoryview) -> int:
        """See `BlockStore.verify`. Raises Busy if a disk hangs."""
        lengths, corrupt = [], None
        for disk in self._listed(block, self._disks.readable()):
            try:
                with self._content(disk, block, DiskStore.verify, is_patient=True) as data:
                    into[: len(data)] = data
                    lengths.append(len(data))
            except errors.NotFound:
                self.misplaced.add(block)
            except errors.Corrupt as error:
                self.misplaced.add(block)
                corrupt = error
            except DiskStalled:
                raise errors.Busy(f"the disk {disk.path} does not respond") from None
        if corrupt is not None or not lengths:
            raise corrupt or _not_found(block)
        return lengths[0]

    def iterate(self, shard: int) -> Iterator[Multihash]:
        """See `BlockStore.iterate`."""
        return iter(sorted(self._list(shard, DiskStore.iterate), key=layout.block_name))

    def in_disk_order(self, shard: int) -> list[Multihash]:
        """See `BlockStore.in_disk_order`."""
        return self._list(shard, DiskStore.in_disk_order, only_files=True)

    def verify_packs(self, shard: int) -> Iterator[Checked]:
        """See `BlockStore.verify_packs`. Only the first disk that has a block reports it as intact. Raises Busy."""
        for number, disk in enumerate(disks := self._disks.readable()):
            if (store := disk.store) and store.packs.ids(shard):
                for step in disk.steps(lambda it: it.verify_packs(shard)):
                    seen = set[Multihash]().union(*(self.held_by(it, step.intact) for it in disks[:number]))
                    yield step._replace(intact={it: data for it, data in step.intact.items() if it not in seen})

    def _list(
        self, shard: int, call: Callable[[DiskStore, int], Iterable[Multihash]], only_files: bool = False
    ) -> list[Multihash]:
        jobs = [
            (disk, disk.submit(lambda it: call(it, shard), is_long=True))
            for disk in self._disks.readable() if disk.may_have(shard, only_files)
        ]
        blocks: list[Multihash] = []
        for disk, job in jobs:
            try:
                blocks += job.result()
            except (DiskStalled, errors.NoSpace, errors.Refused):
                blocks += ((store := disk.store) and store.index.blocks(shard)) or ()
        if blocks:
            self.misplaced.shards.add(shard)  # the listing may have corrected an index
        return list(dict.fromkeys(blocks))

    def indexed(self, shard: int) -> set[Multihash]:
        """See `BlockStore.indexed`."""
        blocks: set[Multihash] = set()
        for _ in self._attempts(shard):
            blocks.update(*(self.indexed_on(disk, shard) for disk in self._disks.readable()))
        return blocks

    @staticmethod
    def indexed_on(disk: Disk, shard: int) -> set[Multihash]:
        """Return the blocks of a shard on one disk. It has none if it would have to be listed, and cannot be."""
        if (store := disk.store) is None:
            return set()
        if store.index.is_complete and (blocks := store.index.blocks(shard)) is not None:
            return blocks
        try:
            return disk.submit(lambda it: it.indexed(shard), is_long=True).result()
        except (DiskStalled, errors.NoSpace, errors.Refused):
            return set()

    def indexed_among(self, blocks: Collection[Multihash]) -> set[Multihash]:
        """Like `indexed`, for some blocks."""
        absent = set(blocks)
        for disk in self._disks.readable():
            absent -= self.held_by(disk, absent)
        return set(blocks) - absent

    def held_by(self, disk: Disk, blocks: Collection[Multihash]) -> set[Multihash]:
        """Like `indexed_on`, for some blocks."""
        if (store := disk.store) is not None:
            indexed = store.index.among(blocks)
            if store.index.is_complete:
                return indexed
        return self._on_each([disk], lambda it: set(filter(it.has, blocks))).get(disk, set())

    def occupied_shards(self, is_listing: bool = False) -> set[int]:
        """See `BlockStore.occupied_shards`."""
        return set().union(*(self.occupied_on(disk, is_listing) for disk in self._disks.readable()))

    @staticmethod
    def occupied_on(disk: Disk, is_listing: bool = False) -> set[int]:
        """Like `occupied_shards`, for one disk. One that cannot be listed may have blocks anywhere."""
        if (store := disk.store) is None:
            return set()
        shards = store.index.shards()
        if store.index.is_complete and not is_listing:
            return shards
        try:
            return disk.submit(lambda it: it.occupied_shards(is_listing), is_long=True).result()
        except (DiskStalled, errors.NoSpace, errors.Refused):
            return set(range(SHARDS))

    def reflink_into(self, block: Multihash, fd: int, offset: int) -> bool:
        """See `BlockStore.reflink_into`. Never, because a stalled job must not write to the caller's file later."""
        return False

    # --- writes --------------------------------------------------------------------------------------

    def clone_range(self, fd: int, offset: int, size: int) -> Clone | None:
        """See `BlockStore.clone_range`. Never, because the disk depends on a hash that is not known yet."""
        return None

    def put(
        self, block: Multihash, data: memoryview, is_verified: bool = False, clone: Clone | None = None, copies: int = 0
    ) -> int | None:
        """See `BlockStore.put`."""
        (outcome,) = self.put_many([(block, data)], is_verified, copies)
        if isinstance(outcome, errors.P2pfsError):
            raise outcome
        return outcome

    def put_many(
        self, blocks: Sequence[tuple[Multihash, memoryview]], is_verified: bool = False, copies: int = 0
    ) -> list[PutResult]:
        """See `BlockStore.put_many`. A disk that is full, fails or stalls is replaced by the next in rank.

        `copies` replaces the number of copies that the blocks' shards get.
        """
        for store in filter(None, (disk.store for disk in self._disks.disks)) if len(blocks) > 1 else ():
            store.index.prefetch(block for block, _ in blocks)
        refusals, stamp = invalid_puts(blocks, is_verified), stamp_ns()
        plans = [refusal or plan_write(self._disks, *it, copies) for it, refusal in zip(blocks, refusals, strict=True)]
        write_copies([it for it in plans if isinstance(it, CopyWrite)], stamp)
        return [self._outcome(it, stamp) if isinstance(it, CopyWrite) else it for it in plans]

    def _outcome(self, write: CopyWrite, stamp: int) -> PutResult:
        shard, holders = shard_of(write.block), write.holders
        if set(holders) != set(self._disks.preferred(shard, holders)[: write.target]) or len(holders) < write.target:
            self.misplaced.add(write.block)
        if write.existing and write.created:
            self.duplicated.add(write.block)
        # A disk that is merely full still counts towards the quorum; one that has failed does not.
        working = sum(not disk.queue.stalled_s for disk in self._disks.ranked(shard))
        needed = max(1, min(self._disks.copies(shard).quorum, write.target, working))
        if len(holders) >= needed:
            if len(holders) < write.target and len(holders) < self._disks.active_count():
                self.short_write_at = time.monotonic()
            return None if write.existing else stamp
        self._on_each(write.created, lambda store: store.discard(write.block, stamp))
        reason = write.errors[0] if write.errors else "see `p2pfs-cli disk ls`"
        return errors.NoSpace(f"{len(holders)} of the {needed} disks needed took the block: {reason}")

    def discard(self, block: Multihash, token: int) -> bool:
        """See `BlockStore.discard`.

        A token from `stat_block` removes all copies. One from `put` removes only the copies that this call created,
        because an older one, on a disk that `put` did not use, may belong to another file.
        """
        copies = self._stat_copies(block)
        youngest = max((it.token for it in copies.values()), default=0)
        if token != youngest + 1:
            copies = {disk: it for disk, it in copies.items() if it.token == token == youngest}
        results: dict[Disk, bool] = {}
        for disk, it in copies.items():
            if all(results.values()):  # a renewal keeps the other copies, but a disk that refuses does not
                results |= self._on_each([disk], methodcaller("discard", block, it.token))
        if sum(results.values()) < len(copies):
            self.misplaced.add(block)
        return 0 < sum(results.values()) == len(copies)

    def delete(self, block: Multihash) -> bool:
        """See `BlockStore.delete`."""
        return any(self._on_each(self._disks.readable(), lambda store: store.delete(block)).values())

    # --- the copy on one disk ------------------------------------------------------------------------

    def _with_id(self, id: str) -> list[Disk]:
        return [it for it in self._disks.readable() if it.id == id]

    def stat_on(self, disk_id: str, block: Multihash) -> BlockStat | None:
        """Like `stat_block`. The result is also None if the disk does not answer."""
        return next(iter(self._on_each(self._with_id(disk_id), lambda store: store.stat_block(block)).values()), None)

    def stat_all_on(self, disk: Disk, blocks: Collection[Multihash]) -> dict[Multihash, BlockStat]:
        """Like `stat_on`, for a few blocks. Those that are absent are left out."""
        packed = self._for_packed(disk, blocks, DiskStore.stat_block) if disk.is_readable else {}
        return {block: info for block in blocks if (info := packed.get(block) or self.stat_on(disk.id, block))}

    def read_all_intact(self, disk: Disk, blocks: Collection[Multihash]) -> dict[Multihash, bytes]:
        """Like `read_intact`, for a few blocks. Those that are absent or corrupt are left out."""
        packed = self._for_packed(disk, blocks, lambda store, block: store.packs.read_intact(block))
        contents = {block: packed.get(block) or self.read_intact(disk, block) for block in blocks}
        return {block: bytes(data) for block, data in contents.items() if data is not None}

    def _for_packed(
        self, disk: Disk, blocks: Collection[Multihash], call: Callable[[DiskStore, Multihash], T]
    ) -> dict[Multihash, T]:
        """Packed blocks share a job. Files do not, or a busy hard disk would seem to hang."""
        if (store := disk.store) is None or not store.index.packs.states:
            return {}
        store.index.prefetch(blocks)
        disks = [disk] if (packed := list(filter(store.index.place, blocks))) else []
        return self._on_each(disks, lambda it: {block: call(it, block) for block in packed}).get(disk, {})

    def confirm_on(self, disk_id: str, blocks: Collection[Multihash]) -> set[Multihash]:
        """Renew some copies, and return those that are intact on the device."""
        intact: set[Multihash] = set()
        for disk in self._with_id(disk_id):
            renewed = [it for it in blocks if self._on_each([disk], methodcaller("has", it, renew=True)).get(disk)]
            for first in range(0, len(renewed), RECORDS_PER_JOB):
                batch = renewed[first : first + RECORDS_PER_JOB]
                intact.update(*self._on_each([disk], functools.partial(_intact_records, batch)).values())
            intact.update(
                [it for it in renewed if it not in intact and self.read_intact(disk, it, DiskStore.verify) is not None]
            )
        return intact

    def read_intact(self, disk: Disk, block: Multihash, read: Read = DiskStore.read) -> bytes | None:
        """Return the content of a copy, or None if it is absent or corrupt."""
        try:
            with self._content(disk, block, read) as data:
                return bytes(data)
        except errors.Corrupt as error:
            metrics.BLOCKS_CORRUPT.inc()
            log.warning("%s", error)
        except (DiskStalled, errors.P2pfsError):
            pass
        return None

    def discard_from(self, disk_id: str, block: Multihash, token: int) -> bool:
        """Like `discard`, with a token from `stat_on`. A lookup that runs meanwhile still finds the other copies."""
        self._move_versions[shard_of(block)] = object()
        return any(self._on_each(self._with_id(disk_id), methodcaller("discard", block, token)).values())

    # --- usage ---------------------------------------------------------------------------------------

    def _stores(self) -> list[DiskStore]:
        return [store for disk in self._disks.readable() if (store := disk.store)]

    @property
    def needs_recount(self) -> bool:
        """See `BlockStore.needs_recount`."""
        return any(store.needs_recount for store in self._stores())

    def usage(self) -> Usage:
        """See `BlockStore.usage`. Every copy counts."""
        usages = [store.usage() for store in self._stores()]
        return Usage(sum(it.blocks for it in usages), sum(it.bytes for it in usages), all(it.is_exact for it in usages))

    def recount(self) -> Usage:
        """See `BlockStore.recount`."""
        for job in [disk.start_recount() for disk in self._disks.readable()]:
            with contextlib.suppress(DiskStalled, errors.NoSpace, errors.Refused):  # that disk retries by itself
                job.result()
        return self.usage()

    def take_changed_shards(self, only_losses: bool = False) -> set[int]:
        """See `BlockStore.take_changed_shards`."""
        shards = set[int]().union(*(store.take_changed_shards(only_losses) for store in self._stores()))
        if only_losses:  # the audit does not miss a block of which another disk has a copy
            self.lost_shards |= shards
        return shards

    @property
    def has_losses(self) -> bool:
        """Whether `lost_shards` has any, or will have."""
        return bool(self.lost_shards) or any(store.index.lost_shards for store in self._stores())

    def check_index(self) -> bool:
        """See `BlockStore.check_index`. Each disk checks and rebuilds its own."""
        return True

    def stop_recount(self) -> None:
        """See `BlockStore.stop_recount`."""
        for store in self._stores():
            store.stop_recount()

    def free_bytes(self) -> int:
        """See `BlockStore.free_bytes`. Directories on one device count once."""
        by_device: dict[int, list[int]] = collections.defaultdict(list)
        writable = [disk for disk in self._disks.disks if disk.is_writable]
        for disk, free in self._measure(writable, DiskStore.free_bytes, lambda it: it.fill.free).items():
            by_device[disk.device].append(free)
        return sum(sum(free) if self._disks.has_max_size else max(free) for free in by_device.values())

    def _measure(
        self, disks: list[Disk], call: Callable[[DiskStore], int], as_checked: Callable[[Disk], int]
    ) -> dict[Disk, int]:
        """Where disks may sleep, their last check has to do, or whoever watches the node would keep them awake."""
        return {it: as_checked(it) for it in disks} if self._disks.sleep.is_enabled else self._on_each(disks, call)

    def fault(self) -> str:
        """See `BlockStore.fault`. Single disks do not count, as long as `data_dir` and one of them work."""
        if fault := self._primary.fault():
            return fault
        return "" if any(it.is_writable or it.is_starting for it in self._disks.disks) else NO_WRITABLE_DISK

    def set_limits(self, max_size: int | None, reserve_free: int) -> None:
        """See `BlockStore.set_limits`."""
        self._disks.set_limits(max_size, reserve_free)

    def quarantined(self) -> int:
        """See `BlockStore.quarantined`."""
        return sum(self._measure(self._disks.readable(), DiskStore.quarantined, lambda it: it.quarantined).values())

    def close(self) -> None:
        """See `BlockStore.close`."""
        self._disks.close()
        self._primary.close()


def _intact_records(blocks: Collection[Multihash], store: DiskStore) -> set[Multihash]:
    return store.packs.intact(blocks)


def _not_found(block: Multihash) -> errors.NotFound:
    return errors.NotFound(f"block {layout.block_name(block)} is on no available disk of this node")
