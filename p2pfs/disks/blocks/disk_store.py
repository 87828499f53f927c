"""Implements the block store on one disk: in packs, or in a file for each block (see `disks/layout.py`).

Large blocks get files in `data_dir`, and any block does while `PackStore.packing` keeps the way back to older versions.
Files and packs are the true state, and the index is a cache. Of a block that has both, the record counts.

Changes to one block are serialized (`block_locks`) and do not delay other blocks.
"""

import contextlib
import functools
import os
import stat
import time
from collections.abc import Callable, Iterator, Sequence

from p2pfs import errors
from p2pfs.disks import layout
from p2pfs.disks.blocks import blockfile
from p2pfs.disks.blocks.block_locks import BlockLocks
from p2pfs.disks.blocks.block_reader import BlockReader
from p2pfs.disks.blocks.block_writer import BlockWriter, FileLeases, FilePacker, IndexLeases, Leases
from p2pfs.disks.blocks.blockfile import NOT_FOUND_ERRORS
from p2pfs.disks.blocks.crash_recovery import Recovery
from p2pfs.disks.blocks.listing import Listing
from p2pfs.disks.blocks.mount_check import MountCheck
from p2pfs.disks.blocks.quarantine import Quarantine
from p2pfs.disks.blocks.reflink import Clone
from p2pfs.disks.blocks.space_accounting import Recount, Space, generation
from p2pfs.disks.blocks.store_interface import BlockStat, PutResult, Usage, check_buffer
from p2pfs.disks.datadir import disk_error, disk_errors, make_folder
from p2pfs.disks.fill_level import Inodes
from p2pfs.disks.index.pack_index import PackIndex
from p2pfs.disks.packs.pack_check import Checked
from p2pfs.disks.packs.pack_store import PackStore
from p2pfs.disks.packs.records import Check, Host
from p2pfs.formats.ipld.multihash import Multihash, shard_of

MAX_LISTED_BLOCKS = 4096
"""Up to this many blocks, a recount lists the disk. Beyond that it trusts a complete index, which the scrub verifies.
"""
INDEX_LAG_NS = 10**9
"""How long after its file a block usually reaches the index, at most. The scrub finds the exceptions."""
SAMPLE_INTERVAL_S = 30.0


class DiskStore:
    """A `BlockStore` in a data directory whose lock this process holds."""

    def __init__(
        self, data_dir: str | os.PathLike[str], max_size: int | None = None, reserve_free: int = 0,
        is_direct: bool = True, index_path: str | None = None, is_read_only: bool = False, scratch: str | None = None,
        on_indexing: Callable[[bool], None] = lambda goes_on: None,
    ) -> None:
        """Open or create the store. Sizes are in bytes, and a `max_size` of None is unlimited.

        `is_direct` enables `direct_io`. An `index_path` elsewhere is for a disk of `[storage] disks`, which packs large
        blocks too, and keeps all leases in that index. A store with `is_read_only` is only for reading; its crash
        recovery writes to `scratch`, a directory on another disk. Raises NoSpace, Busy, Refused.
        """
        self._data_dir = os.path.abspath(data_dir)
        self._blocks = os.path.join(self._data_dir, layout.BLOCKS)
        own_index = os.path.join(self._data_dir, layout.INDEX, "data_dir.sqlite")
        self._sampled_at = time.monotonic()
        self._locks = BlockLocks()
        self._is_read_only = is_read_only
        with disk_errors(f"cannot open the block store {self._data_dir}"):
            is_new = not any(os.path.exists(os.path.join(self._data_dir, it)) for it in (layout.BLOCKS, layout.PACKS))
            if not is_read_only:
                blockfile.prepare_folders(self._data_dir)
            self._mount_check = MountCheck(self._data_dir)
            self._shards = blockfile.ShardFolders(self._blocks)
            if index_path is None:
                with contextlib.suppress(OSError):  # the index is then kept in memory
                    make_folder(os.path.dirname(own_index))
            self.index = PackIndex(index_path or own_index, generation(self._data_dir), is_new)
            self._leases: Leases = FileLeases() if index_path is None else IndexLeases(self.index)
            self._space = Space(self._data_dir, max_size, reserve_free, is_new)
            self._quarantine = Quarantine(self._data_dir, self._space, self._locks, self.index, self._mount_check)
            self.packs = PackStore(self._data_dir, self.index, Host(
                is_read_only, lambda: self.is_mounted, self._locks.lock_blocks, self._on_record_gone,
                self._quarantine.save, self._quarantine.move, self._quarantine.note_damage,
            ), is_for_large=index_path is not None, is_direct=is_direct)
            self.packs.on_indexing = on_indexing
            self._listing = Listing(self._blocks, self.index, self._locks, self.packs)
            self._path = self._listing.path
            self._reader = BlockReader(self._listing, self._quarantine, is_direct)
            self._recount = Recount(self._space, self._locks, self._listing.sizes, self._listing.shards)
            self._writer = BlockWriter(
                self._data_dir, self._listing, self.index, self.packs, self._shards, self._locks, self._leases,
                self._space, self._quarantine, self._mount_check, is_direct,
            )
            self.packer = FilePacker(self.packs, self.index, self._listing, self._reader, self._leases, self._locks)
            self._recovery = Recovery(self._data_dir, self._listing, self._shards)
            self.packs.await_index()
            if is_read_only:
                self._recovery.run_read_only(scratch)
                return
            if self._recovery.run(is_unclean=not is_new and not self._space.usage().is_exact):
                self._count_from_index()

    # --- reads ---------------------------------------------------------------------------------------

    def has(self, block: Multihash, renew: bool = False) -> bool:
        """See `BlockStore.has`."""
        if self.packs.stat(block, renew=renew):
            return True
        info = self._probe(block, functools.partial(self._leases.renew, block) if renew else os.stat)
        self._listing.note(block, info is not None)
        # Here and below: the file may have been packed since the first look.
        return bool(self.packs.stat(block, is_final=info is None and not renew, renew=renew) or info)

    def have(self, blocks: Sequence[Multihash], renew: bool = False) -> list[bool]:
        """See `BlockStore.have`."""
        self.index.prefetch(blocks)
        packed = (self.packs.renew_intact if renew else self.packs.intact)(blocks, Check.HEADER)
        return [block in packed or self.has(block, renew) for block in blocks]

    def stat_block(self, block: Multihash) -> BlockStat | None:
        """See `BlockStore.stat_block`. Only a regular file counts as a block."""
        if packed := self.packs.stat(block):
            return BlockStat(*packed)
        info = self._probe(block, os.stat)
        if info is None or not stat.S_ISREG(info.st_mode):
            self._listing.note(block, False)
            return BlockStat(*packed) if (packed := self.packs.stat(block, is_final=True)) else None
        return BlockStat(info.st_size, blockfile.token(self._leases.renewed_ns(block, info)))

    def _probe(self, block: Multihash, probe: Callable[[str], os.stat_result]) -> os.stat_result | None:
        path, shard = self._path(block), shard_of(block)
        while True:
            version = self._locks.version(shard)
            try:
                result = probe(path)
            except NOT_FOUND_ERRORS:
                return None
            except OSError as error:
                raise disk_error(f"cannot stat {path}", error) from error
            # A file whose directory is not yet synced is not durable, and a file that a removal checked before this
            # renewal is about to be deleted. In both cases the block is still locked, or the mark has changed.
            # A lock does not mean that the block is absent: renewals and corrections of the index take it too.
            if not self._locks.wait_for_block(block) and self._locks.version(shard) is version:
                return result

    def read(self, block: Multihash, into: memoryview) -> int:
        """See `BlockStore.read`."""
        check_buffer(into)
        lengths = self.packs.read_quickly([(block, into)], is_checked=True)
        return lengths[0] if lengths else self._read(self._reader.read, block, into)

    def read_unchecked(self, block: Multihash, into: memoryview) -> int:
        """See `BlockStore.read_unchecked`."""
        check_buffer(into)
        lengths = self.packs.read_quickly([(block, into)])
        return lengths[0] if lengths else self._read(self._reader.read_unchecked, block, into)

    def prefetch(self, blocks: Sequence[Multihash], is_final: bool = False) -> None:
        """See `BlockStore.prefetch`."""
        self.index.prefetch(blocks)
        if is_final and self.index.packs.states:
            self.index.verify_absent(it for it in blocks if it not in self.index)

    def read_packed(self, blocks: Sequence[Multihash]) -> dict[Multihash, bytes]:
        """See `BlockStore.read_packed`."""
        return self.packs.read_small(blocks)

    def read_many(self, slots: Sequence[tuple[Multihash, memoryview]]) -> list[int | errors.P2pfsError]:
        """See `BlockStore.read_many`."""
        outcomes: list[int | errors.P2pfsError] = []
        lengths = self.packs.read_quickly(slots)
        for number, (block, into) in enumerate(slots):
            try:
                outcomes.append(lengths.get(number) or self._read(self._reader.read_quickly, block, into))
            except errors.P2pfsError as error:
                outcomes.append(error.with_traceback(None))  # it would form a reference cycle with this frame
        return outcomes

    def _read(
        self, read_file: Callable[[Multihash, memoryview], int], block: Multihash, into: memoryview,
        check: Check = Check.HASH,
    ) -> int:
        if (data := self.packs.read(block, check=check)) is None:
            try:
                return read_file(block, into)
            except errors.NotFound:
                if (data := self.packs.read(block, is_final=True, check=check)) is None:
                    raise
        if len(data) > len(into):
            raise errors.TooBig(f"block {layout.block_name(block)} has over {len(into)} bytes")
        into[: len(data)] = data
        return len(data)

    def verify(self, block: Multihash, into: memoryview) -> int:
        """See `BlockStore.verify`."""
        check_buffer(into)
        return self._read(functools.partial(self._reader.read, from_device=True), block, into, Check.DEVICE)

    def iterate(self, shard: int) -> Iterator[Multihash]:
        """See `BlockStore.iterate`."""
        return iter(sorted(self._listing.blocks(shard), key=layout.block_name))

    def in_disk_order(self, shard: int) -> list[Multihash]:
        """See `BlockStore.in_disk_order`."""
        return self._listing.files(shard)

    def verify_packs(self, shard: int) -> Iterator[Checked]:
        """See `BlockStore.verify_packs`."""
        return self.packs.verify(self.packs.ids(shard))

    def indexed(self, shard: int) -> set[Multihash]:
        """See `BlockStore.indexed`."""
        blocks = self.index.blocks(shard) if self.index.is_complete else None
        return self._listing.blocks(shard) if blocks is None else blocks

    def occupied_shards(self, is_listing: bool = False) -> set[int]:
        """See `BlockStore.occupied_shards`."""
        self.packs.await_index()
        shards = self.index.shards()
        return self._listing.shards() if is_listing or not self.index.is_complete else shards

    def reflink_into(self, block: Multihash, fd: int, offset: int) -> bool:
        """See `BlockStore.reflink_into`."""
        return self._reader.reflink_into(block, fd, offset)

    # --- writes --------------------------------------------------------------------------------------

    def clone_range(self, fd: int, offset: int, size: int) -> Clone | None:
        """See `BlockStore.clone_range`."""
        return self._writer.clone_range(fd, offset, size)

    def put(
        self, block: Multihash, data: memoryview, is_verified: bool = False, clone: Clone | None = None
    ) -> int | None:
        """See `BlockStore.put`."""
        (outcome,) = self.put_many([(block, data)], is_verified, clone)
        if isinstance(outcome, errors.P2pfsError):
            raise outcome
        return outcome

    def put_many(
        self, blocks: Sequence[tuple[Multihash, memoryview]], is_verified: bool = False, clone: Clone | None = None,
        mtime_ns: int | None = None,
    ) -> list[PutResult]:
        """See `BlockStore.put_many`. `clone` is only valid with a single block. New blocks get the lease `mtime_ns`."""
        if self._space.needs_recount:
            self._recount.run_if_needed()
        return self._writer.put_many(blocks, is_verified, clone, mtime_ns)

    def discard(self, block: Multihash, token: int) -> bool:
        """See `BlockStore.discard`."""
        path = self._path(block)
        try:
            with self._locks.lock_block(block) as shard:
                if (is_removed := self.packs.remove(block, token)) is not None:
                    return is_removed
                info = os.stat(path)
                if self._leases.renewed_ns(block, info) != token:
                    return False
                if not stat.S_ISREG(info.st_mode):
                    self._quarantine.add(block, path)
                    return True
                os.unlink(path)
                self._space.remove(shard, info.st_size)
                self.index.remove(block)
                return True
        except NOT_FOUND_ERRORS:
            self._listing.note(block, False)
            return False
        except OSError as error:
            raise disk_error(f"cannot remove {path}", error) from error

    def _on_record_gone(self, block: Multihash, size: int, is_lost: bool) -> None:
        self._space.remove(shard_of(block), size)
        if is_lost and self.index.has_had_files(shard_of(block)):
            with contextlib.suppress(OSError):  # if it still has a file, that has missed the record's renewals
                self._leases.renew(block, self._path(block))

    # --- usage ---------------------------------------------------------------------------------------

    @property
    def needs_recount(self) -> bool:
        """See `BlockStore.needs_recount`. True after an unclean shutdown if `max_size` is set."""
        return self._space.needs_recount

    def usage(self) -> Usage:
        """See `BlockStore.usage`."""
        return self._space.usage()

    def free_bytes(self) -> int:
        """See `BlockStore.free_bytes`."""
        try:
            return self._space.free_bytes(self.packs.removals.promised_bytes)
        except OSError as error:
            raise disk_error(f"cannot stat the disk of {self._data_dir}", error) from error

    def maintain_packs(self, are_clients_busy: bool = False) -> Iterator[int]:
        """See `PackStore.maintain`."""
        with disk_errors(f"cannot stat the disk of {self._data_dir}"):
            is_nearly_full = self._space.is_disk_nearly_full()
        yield from self.packs.maintain(is_nearly_full, are_clients_busy)

    @property
    def inodes(self) -> Inodes:
        """See `Space.inodes`."""
        return self._space.inodes

    @property
    def is_mounted(self) -> bool:
        """Whether the directory that the store opened is still at its path."""
        return self._mount_check.is_mounted

    def fault(self) -> str:
        """See `BlockStore.fault`."""
        return self._mount_check.fault()

    def set_limits(self, max_size: int | None, reserve_free: int) -> None:
        """See `BlockStore.set_limits`."""
        self._space.set_limits(max_size, reserve_free)

    def recount(self) -> Usage:
        """See `BlockStore.recount`."""
        drops = self.packs.await_index()
        self.packs.survey(True, (since_ns := self.index.unlisted_since_ns) and since_ns - INDEX_LAG_NS)
        self.packs.resolve_doubts()
        if self._count_from_index():
            self._list_modified()
        else:
            self._recount.run()
            self.index.set_complete(True, drops)
        self.index.unlisted_since_ns = None
        return self._space.usage()

    def _list_modified(self) -> None:
        """Once after opening, correct the index for the last moments before a crash, and for changes by others."""
        if (since_ns := self.index.unlisted_since_ns) is not None:
            for shard in self._listing.modified_shards(since_ns - INDEX_LAG_NS):
                self._recount.check_running()
                with contextlib.suppress(errors.NoSpace, errors.Refused):  # the scrub reports a damaged directory
                    self._listing.files(shard)

    @property
    def is_small(self) -> bool:
        """Whether a recount lists the whole disk."""
        return (self.index.totals() or (0, 0))[0] <= MAX_LISTED_BLOCKS

    def _count_from_index(self) -> bool:
        totals = self.index.totals()
        if totals is None or totals[0] <= MAX_LISTED_BLOCKS:
            return False
        self._space.adopt(*totals)
        return True

    def take_changed_shards(self, only_losses: bool = False) -> set[int]:
        """See `BlockStore.take_changed_shards`."""
        shards = self.index.lost_shards if only_losses else self.index.changed_shards
        return {shards.pop() for _ in range(len(shards))}

    @property
    def is_check_due(self) -> bool:
        """Whether `fault` or `check_index` has more to do than to find nothing. Does no I/O."""
        is_counted = self.index.is_complete and not self.index.has_corrected and self.usage().is_exact
        return self._mount_check.is_probe_due or self._is_sample_due or not is_counted

    @property
    def _is_sample_due(self) -> bool:
        return time.monotonic() - self._sampled_at > SAMPLE_INTERVAL_S

    def check_index(self) -> bool:
        """See `BlockStore.check_index`."""
        self.index.flush()
        if self._is_sample_due and self._mount_check.is_mounted:
            self._sampled_at = time.monotonic()
            self.packs.survey()
            if self._listing.has_lost_many():
                self.index.set_complete(False)
        if self.index.has_corrected:
            self._correct_usage()
        return self.index.is_complete

    def _correct_usage(self) -> None:
        """Take the usage from the index, at a moment when no change has reached only one of the two."""
        usage, totals = self._space.usage(), self.index.totals()
        if totals is not None and usage.is_exact and self._locks.is_idle and usage == self._space.usage():
            self.index.has_corrected = False
            self._space.adopt(*totals)

    def stop_recount(self) -> None:
        """See `BlockStore.stop_recount`."""
        self._recount.stop()
        self.packs.stop()

    def quarantined(self) -> int:
        """See `BlockStore.quarantined`."""
        return self._quarantine.count()

    def take_damaged(self) -> tuple[int, int]:
        """Return the blocks found corrupt or unreadable since the last call, and before the opening. Does no I/O."""
        return self._quarantine.take_damaged(), self._quarantine.earlier_blocks

    def close(self) -> None:
        """See `BlockStore.close`. Saves the usage counters for the next start."""
        try:
            if self._mount_check.is_mounted and not self._is_read_only:
                self.packs.close()
            # Otherwise the next start is to recover as after a crash, which costs less than a new index.
            if self._mount_check.is_mounted and not self._is_read_only and self.index.flush():
                self._space.save()
                self.index.close(generation(self._data_dir))
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Release the open files of a disk that has failed or is gone. It is opened again as after a crash."""
        self.index.close(None)
        self._recovery.remove_extracted()
