"""The block store of a node: its disks as one, with each block on as many of them as `DiskSet.copies` says.

A block is looked for where the indexes list it and where it belongs, and its file has the last word. `data_dir` alone
is a set of one disk. Reads, writes and removals then go straight to it, since there is none to choose (`DiskSet.sole`).
"""

import collections
import contextlib
import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from operator import methodcaller

from p2pfs import errors, metrics
from p2pfs.disks import layout
from p2pfs.disks.age_clock import stamp_ns
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.blocks.reflink import Clone
from p2pfs.disks.blocks.store_interface import BlockStat, PutResult, Usage, check_buffer, invalid_puts
from p2pfs.disks.fill_level import NO_WRITABLE_DISK
from p2pfs.disks.index.dirty_blocks import DirtyBlocks
from p2pfs.disks.packs.pack_check import Checked
from p2pfs.disks.set.disk_copies import (
    CopyWrite,
    Read,
    content_on,
    held_by,
    indexed_on,
    occupied_on,
    present_on,
    write_copies,
)
from p2pfs.disks.set.disk_queue import DiskStalled
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.mounted_disk import Disk, on_each
from p2pfs.formats.ipld.multihash import Multihash, shard_of

log = logging.getLogger(__name__)

MAX_ATTEMPTS = 3
"""A block moves once, so the second attempt finds it even if other blocks of its shard keep moving."""


class MultiDiskStore:
    """A `BlockStore` over a `DiskSet`. A disk that fails or stalls is skipped."""

    def __init__(self, disks: DiskSet) -> None:
        self._disks = disks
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
        if len(self._disks.disks) == 1 and self._disks.data_dir.is_writable:  # there is nothing to choose from
            return [self._disks.data_dir]
        return list(dict.fromkeys(self._listed(block, self._disks.readable()) + self._targets(block)))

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
            results = on_each(disks, lambda store: store.has(block, renew))
            if any(results.values()):
                if any(results.get(disk) is False for disk in indexed):
                    self.misplaced.add(block)
                return True
        return False

    def have(self, blocks: Sequence[Multihash], renew: bool = False) -> list[bool]:
        """See `BlockStore.have`. A block that is not packed on each disk where it is expected takes `has`."""
        self.prefetch(blocks)
        expected: dict[Disk, list[Multihash]] = collections.defaultdict(list)
        for block in blocks:
            for disk in self._likely(block):
                expected[disk].append(block)
        found = set[Multihash]().union(*expected.values())
        for disk, wanted in expected.items():
            packed = list(filter(store.index.place, wanted)) if (store := disk.store) else []
            found -= set(wanted).difference(present_on(disk, packed, renew))
        return [block in found or self.has(block, renew) for block in blocks]

    def search(self, block: Multihash) -> bool:
        """Like `has`, but also look on disks where the block is not expected. If it is found, `read` finds it too."""
        disks = self._disks.readable()
        return self.has(block) or (len(disks) > 1 and any(on_each(disks, lambda store: store.has(block)).values()))

    def count_copies(self, block: Multihash) -> int:
        """Return on how many disks the block's file is."""
        return sum(on_each(self._likely(block), lambda store: store.has(block)).values())

    def _stat_copies(self, block: Multihash) -> dict[Disk, BlockStat]:
        for _ in self._attempts(shard_of(block)):
            stats = on_each(self._likely(block), lambda store: store.stat_block(block))
        return {disk: it for disk, it in stats.items() if it is not None}

    def stat_block(self, block: Multihash) -> BlockStat | None:
        """See `BlockStore.stat_block`. The token is one more than that of the youngest copy; see `discard`."""
        if sole := self._disks.sole:  # its own tokens spare `discard` a second lookup
            return sole.stat_block(block)
        youngest = max(self._stat_copies(block).values(), key=lambda it: it.token, default=None)
        return youngest and BlockStat(youngest.size, youngest.token + 1)

    def read(self, block: Multihash, into: memoryview) -> int:
        """See `BlockStore.read`. A corrupt copy is an error only if there is no good one."""
        return self._read_any(DiskStore.read, block, into)

    def read_unchecked(self, block: Multihash, into: memoryview) -> int:
        """See `BlockStore.read_unchecked`."""
        return self._read_any(DiskStore.read_unchecked, block, into)

    def prefetch(self, blocks: Sequence[Multihash], is_final: bool = False) -> None:
        """See `BlockStore.prefetch`."""
        if len(blocks) < 2:
            return
        stores = {disk: store for disk in self._disks.readable() if (store := disk.store)}
        for store in stores.values():
            store.prefetch(blocks)
        if is_final:
            absent = {it: self._targets(it) for it in blocks if not self._listed(it, list(stores))}
            for disk, store in stores.items():
                store.prefetch([it for it, targets in absent.items() if disk in targets], is_final)

    def read_packed(self, blocks: Sequence[Multihash]) -> dict[Multihash, bytes]:
        """See `BlockStore.read_packed`. The disks work in parallel, each in the order of its packs."""
        if sole := self._disks.sole:
            return sole.read_packed(blocks)
        readable, wanted = self._disks.readable(), collections.defaultdict(list)
        for block in blocks:
            for disk in self._in_reading_order(block, self._listed(block, readable))[:1]:
                wanted[disk.store].append(block)
        disks = [it for it in readable if it.store in wanted]
        found = on_each(disks, lambda store: store.read_packed(wanted[store]))
        return {block: data for it in found.values() for block, data in it.items()}

    def read_many(self, slots: Sequence[tuple[Multihash, memoryview]]) -> list[int | errors.P2pfsError]:
        """See `BlockStore.read_many`. A disk reads its packed blocks in one job, so that neighbours share a seek.

        Each file has a job of its own, or a busy hard disk would seem to hang.
        """
        if sole := self._disks.sole:
            return sole.read_many(slots)
        readable = self._disks.readable()
        self.prefetch([block for block, _ in slots])
        outcomes: dict[int, int | errors.P2pfsError] = {}
        batches: dict[tuple[Disk, int | None], list[int]] = collections.defaultdict(list)
        for number, (block, _) in enumerate(slots):
            listed = self._in_reading_order(block, self._listed(block, readable))
            if not listed or listed[0].queue.stalled_s:
                outcomes[number] = errors.Busy("a disk does not respond") if listed else _not_found(block)
            else:
                is_packed = (store := listed[0].store) and store.index.place(block)
                batches[listed[0], None if is_packed else number].append(number)
        try:
            jobs = [
                disk.submit(methodcaller("read_many", [slots[it] for it in batch]))
                for (disk, _), batch in batches.items()
            ]
        except errors.Busy:  # no thread, while earlier jobs may be running
            raise DiskStalled from None
        for job, batch in zip(jobs, batches.values(), strict=True):
            for number, it in zip(batch, job.result(), strict=True):
                # Another disk may have a block that its first one has lost.
                outcomes[number] = errors.Refused(str(it)) if isinstance(it, errors.NotFound) else it
        return [outcomes[it] for it in range(len(slots))]

    def _in_reading_order(self, block: Multihash, disks: list[Disk]) -> list[Disk]:
        targets = self._targets(block) if len(disks) > 1 else []
        return sorted(disks, key=lambda it: (not it.is_readable, targets.index(it) if it in targets else len(targets)))

    def _read_any(self, read: Read, block: Multihash, into: memoryview) -> int:
        if sole := self._disks.sole:
            return read(sole, block, into)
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
                with content_on(disk, block, read) as data:
                    into[: (length := len(data))] = data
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

    def verify(self, block: Multihash, into: memoryview) -> int:
        """See `BlockStore.verify`. Raises Busy if a disk hangs."""
        if sole := self._disks.sole:
            return sole.verify(block, into)
        lengths, corrupt = [], None
        for disk in self._listed(block, self._disks.readable()):
            try:
                with content_on(disk, block, DiskStore.verify, is_patient=True) as data:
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
                    seen = set[Multihash]().union(*(held_by(it, step.intact) for it in disks[:number]))
                    yield step._replace(intact={it: data for it, data in step.intact.items() if it not in seen})

    def _list(
        self, shard: int, call: Callable[[DiskStore, int], Iterable[Multihash]], only_files: bool = False
    ) -> list[Multihash]:
        disks = [disk for disk in self._disks.readable() if disk.may_have(shard, only_files)]
        listings = on_each(disks, lambda it: call(it, shard), is_long=True)
        blocks: list[Multihash] = []
        for disk in disks:
            if disk in listings:
                blocks += listings[disk]
            elif store := disk.store:
                blocks += store.index.blocks(shard) or ()
        if blocks:
            self.misplaced.shards.add(shard)  # the listing may have corrected an index
        return list(dict.fromkeys(blocks))

    def indexed(self, shard: int) -> set[Multihash]:
        """See `BlockStore.indexed`."""
        blocks: set[Multihash] = set()
        for _ in self._attempts(shard):
            blocks.update(*(indexed_on(disk, shard) for disk in self._disks.readable()))
        return blocks

    def indexed_among(self, blocks: Collection[Multihash]) -> set[Multihash]:
        """Like `indexed`, for some blocks."""
        absent = set(blocks)
        for disk in self._disks.readable():
            absent -= held_by(disk, absent)
        return set(blocks) - absent

    def occupied_shards(self, is_listing: bool = False) -> set[int]:
        """See `BlockStore.occupied_shards`."""
        return set().union(*(occupied_on(disk, is_listing) for disk in self._disks.readable()))

    def reflink_into(self, block: Multihash, fd: int, offset: int) -> bool:
        """See `BlockStore.reflink_into`. Not in a disk's queue: a stalled job would write to the file later."""
        return sole.reflink_into(block, fd, offset) if (sole := self._disks.sole) else False

    # --- writes --------------------------------------------------------------------------------------

    def clone_range(self, fd: int, offset: int, size: int) -> Clone | None:
        """See `BlockStore.clone_range`. Not with a choice of disks, which depends on a hash that is not known yet."""
        return sole.clone_range(fd, offset, size) if (sole := self._disks.sole) else None

    def put(
        self, block: Multihash, data: memoryview, is_verified: bool = False, clone: Clone | None = None, copies: int = 0
    ) -> int | None:
        """See `BlockStore.put`."""
        (outcome,) = self.put_many([(block, data)], is_verified, clone, copies)
        if isinstance(outcome, errors.P2pfsError):
            raise outcome
        return outcome

    def put_many(
        self, blocks: Sequence[tuple[Multihash, memoryview]], is_verified: bool = False, clone: Clone | None = None,
        copies: int = 0,
    ) -> list[PutResult]:
        """See `BlockStore.put_many`. A disk that is full, fails or stalls is replaced by the next in rank.

        `copies` replaces the number of copies that the blocks' shards get.
        """
        if sole := self._disks.sole:
            return sole.put_many(blocks, is_verified, clone)
        for store in filter(None, (disk.store for disk in self._disks.disks)) if len(blocks) > 1 else ():
            store.index.prefetch(block for block, _ in blocks)
        refusals, stamp = invalid_puts(blocks, is_verified), stamp_ns()
        plans = [refusal or self._plan_write(*it, copies) for it, refusal in zip(blocks, refusals, strict=True)]
        write_copies([it for it in plans if isinstance(it, CopyWrite)], stamp)
        return [self._outcome(it, stamp) if isinstance(it, CopyWrite) else it for it in plans]

    def _plan_write(self, block: Multihash, data: memoryview, copies: int) -> CopyWrite:
        disks, shard = self._disks, shard_of(block)
        holders = [disk for disk in disks.disks if (store := disk.store) and block in store.index]
        # Prefer the disks that already have the block: `Rebalancer` moves it if necessary.
        order = sorted(disks.preferred(shard, holders), key=lambda it: it not in holders)
        order += [it for it in disks.ranked(shard) if it not in order]  # a small block may still fit
        return CopyWrite(block, data, order, copies or disks.copies(shard).target)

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
        on_each(write.created, lambda store: store.discard(write.block, stamp))
        reason = write.errors[0] if write.errors else "see `p2pfs-cli disk ls`"
        return errors.NoSpace(f"{len(holders)} of the {needed} disks needed took the block: {reason}")

    def discard(self, block: Multihash, token: int) -> bool:
        """See `BlockStore.discard`.

        A token from `stat_block` removes all copies. One from `put` removes only the copies that this call created,
        because an older one, on a disk that `put` did not use, may belong to another file.
        """
        if sole := self._disks.sole:
            return sole.discard(block, token)
        copies = self._stat_copies(block)
        youngest = max((it.token for it in copies.values()), default=0)
        if token != youngest + 1:
            copies = {disk: it for disk, it in copies.items() if it.token == token == youngest}
        results: dict[Disk, bool] = {}
        for disk, it in copies.items():
            if all(results.values()):  # a renewal keeps the other copies, but a disk that refuses does not
                results |= on_each([disk], methodcaller("discard", block, it.token))
        if sum(results.values()) < len(copies):
            self.misplaced.add(block)
        return 0 < sum(results.values()) == len(copies)

    def discard_from(self, disk_id: str, block: Multihash, token: int) -> bool:
        """Like `discard`, with a token from `stat_on`. A lookup that runs meanwhile still finds the other copies."""
        self._move_versions[shard_of(block)] = object()
        disk = self._disks.with_id(disk_id)
        return disk is not None and any(on_each([disk], methodcaller("discard", block, token)).values())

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
        if sole := self._disks.sole:
            return sole.recount()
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
        return bool(self.lost_shards) or self.has_new_losses

    @property
    def has_new_losses(self) -> bool:
        """Whether `take_changed_shards` has losses to return."""
        return any(store.index.lost_shards for store in self._stores())

    def check_index(self) -> bool:
        """See `BlockStore.check_index`. The check of a disk includes its index, but a sole disk has no such check."""
        return sole.check_index() if (sole := self._disks.sole) else True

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
        checked = {disk: as_checked(disk) for disk in disks if disk.may_sleep}
        return checked | on_each((disk for disk in disks if disk not in checked), call)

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


def _not_found(block: Multihash) -> errors.NotFound:
    return errors.NotFound(f"block {layout.block_name(block)} is on no available disk of this node")
