"""Writes the new blocks of one disk, to packs or files, and renews those that it already has.

A file is durable after four steps: write, fsync of the file, rename, fsync of the directory.
"""

import contextlib
import errno
import itertools
import logging
import os
import stat
from collections.abc import Iterator, Sequence
from typing import Protocol

from p2pfs import errors, metrics
from p2pfs.disks import layout
from p2pfs.disks.age_clock import stamp_ns
from p2pfs.disks.blocks import blockfile, direct_io
from p2pfs.disks.blocks.block_locks import BlockLocks
from p2pfs.disks.blocks.block_reader import BlockReader
from p2pfs.disks.blocks.blockfile import NOT_FOUND_ERRORS, NewFile, ShardFolders
from p2pfs.disks.blocks.listing import Listing
from p2pfs.disks.blocks.mount_check import MountCheck
from p2pfs.disks.blocks.quarantine import Quarantine
from p2pfs.disks.blocks.reflink import Clone, Reflinks
from p2pfs.disks.blocks.space_accounting import Space
from p2pfs.disks.blocks.store_interface import PutResult, invalid_puts
from p2pfs.disks.datadir import LIMIT_ADVICE, disk_errors
from p2pfs.disks.index.block_index import BlockIndex
from p2pfs.disks.index.pack_index import PackIndex
from p2pfs.disks.index.pack_locations import MAX_SMALL_BYTES
from p2pfs.disks.packs.appender import NewRecord
from p2pfs.disks.packs.pack_store import PackStore
from p2pfs.disks.packs.records import Check
from p2pfs.formats.ipld.multihash import Multihash, shard_of

log = logging.getLogger(__name__)

PACKING_BATCH = 64
SEEK_BYTES = 64 * 1024
"""What a file counts for against the repair rate, besides its size."""


class BlockWriter:
    """The writing half of a `DiskStore`."""

    def __init__(
        self, data_dir: str, listing: Listing, index: PackIndex, packs: PackStore, shards: ShardFolders,
        locks: BlockLocks, leases: Leases, space: Space, quarantine: Quarantine, mount_check: MountCheck,
        is_direct: bool,
    ) -> None:
        self._data_dir, self._temp, self._path = data_dir, os.path.join(data_dir, layout.TEMP), listing.path
        self._index, self._packs, self._shards = index, packs, shards
        self._locks, self._leases, self._space = locks, leases, space
        self._quarantine, self._mount_check, self._is_direct = quarantine, mount_check, is_direct
        self._temp_ids = itertools.count()
        self._reflinks = Reflinks()

    def clone_range(self, fd: int, offset: int, size: int) -> Clone | None:
        """See `BlockStore.clone_range`."""
        number = next(self._temp_ids)
        try:
            return self._reflinks.clone(
                fd, offset, size, f"{self._temp}/{number % len(layout.TEMP_FOLDERS):x}/{number}"
            )
        except OSError:  # `put` will report the problem
            return None

    def put_many(
        self, blocks: Sequence[tuple[Multihash, memoryview]], is_verified: bool, clone: Clone | None,
        mtime_ns: int | None,
    ) -> list[PutResult]:
        """See `DiskStore.put_many`."""
        # Writing to an unmounted data directory could fill the disk that holds the mount point.
        mount_error = None if self._mount_check.is_mounted else errors.NoSpace(
            f"{self._data_dir} is not mounted any more"
        )
        outcomes: list[PutResult] = [it or mount_error for it in invalid_puts(blocks, is_verified)]
        pending = [index for index, failure in enumerate(outcomes) if failure is None]
        while pending:
            # A block that is listed twice has two writers. The second put finds and renews it, so that neither writer
            # can discard it while the other depends on it.
            batch = {blocks[index][0]: index for index in reversed(pending)}
            with self._locks.lock_blocks(batch):
                contents = dict(blocks[index] for index in sorted(batch.values()))
                written = self._write_absent(contents, clone, mtime_ns)
            for block, index in batch.items():
                outcomes[index] = written[block]
            pending = [index for index in pending if batch[blocks[index][0]] != index]
        return outcomes

    def _write_absent(
        self, blocks: dict[Multihash, memoryview], clone: Clone | None, mtime_ns: int | None
    ) -> dict[Multihash, PutResult]:
        """Write those blocks that are not stored yet. The caller must hold the locks of all of them."""
        outcomes: dict[Multihash, PutResult] = dict.fromkeys(blocks)
        absent: dict[Multihash, memoryview] = {}
        if self._packs.takes(0):
            self._index.prefetch(blocks)
        try:
            # To read a large block back would cost more than to write it again.
            large = {block for block, data in blocks.items() if len(data) > MAX_SMALL_BYTES}
            packed = self._packs.renew_intact([it for it in blocks if it not in large])
            packed |= self._packs.renew_intact(large, Check.HEADER) if large else set()
        except errors.P2pfsError as error:
            return dict.fromkeys(blocks, error)
        for block, data in blocks.items():
            try:
                if block not in packed and not self._renew_file(block, len(data)):
                    absent[block] = data
            except OSError as error:
                outcomes[block] = self._write_error(self._path(block), error)
            except errors.P2pfsError as error:
                outcomes[block] = error
        for block, refusal in self._reserve(absent).items():
            del absent[block]
            outcomes[block] = refusal
        try:
            if records := {block: data for block, data in absent.items() if self._packs.takes(len(data))}:
                outcomes |= dict.fromkeys(records, self._write_records(records, mtime_ns or stamp_ns()))
                absent = {block: data for block, data in absent.items() if block not in records}
            for block, file in self._write_files(absent, clone, mtime_ns).items():
                del absent[block]
                outcomes[block] = self._finish_write(block, file)
            return outcomes
        finally:
            for data in absent.values():
                self._space.release(len(data))

    def _write_records(self, blocks: dict[Multihash, memoryview], token: int) -> int | errors.NoSpace:
        try:
            self._packs.append([NewRecord(block, data, token) for block, data in blocks.items()])
        except OSError as error:
            for data in blocks.values():
                self._space.release(len(data))
            return self._write_error(f"to {os.path.join(self._data_dir, layout.PACKS)}", error)
        for block, data in blocks.items():
            self._space.commit(shard_of(block), len(data))
        return token

    def _write_files(
        self, blocks: dict[Multihash, memoryview], clone: Clone | None, mtime_ns: int | None
    ) -> dict[Multihash, NewFile]:
        files = {
            block: NewFile(self._path(block), self._temp_path(block), data, clone, self._is_direct, mtime_ns)
            for block, data in blocks.items()
        }
        blockfile.write_files(list(files.values()), self._shards)
        return files

    def _temp_path(self, block: Multihash) -> str:
        return f"{self._temp}/{shard_of(block) >> 8:x}/{next(self._temp_ids)}"

    def _reserve(self, blocks: dict[Multihash, memoryview]) -> dict[Multihash, errors.NoSpace]:
        """Reserve space for as many blocks as fit, and return the errors of the others."""
        if len(blocks) > 1:
            with contextlib.suppress(errors.NoSpace, OSError):
                self._space.reserve(*map(len, blocks.values()))  # one query of the disk for all
                return {}
        refusals: dict[Multihash, errors.NoSpace] = {}
        for block, data in blocks.items():
            try:
                self._reserve_one(len(data))
            except OSError as error:
                refusals[block] = self._write_error(self._path(block), error)
            except errors.NoSpace as error:
                refusals[block] = error
        return refusals

    def _reserve_one(self, size: int) -> None:
        """The holes of removed blocks count as free space, so a write that needs them punches them now."""
        with contextlib.suppress(errors.NoSpace):
            return self._space.reserve(size)
        for pack in self._packs.removals.packs():
            if not self._packs.removals.promised_bytes:
                break
            self._packs.removals.settle(pack)
            with contextlib.suppress(errors.NoSpace):
                return self._space.reserve(size)
        return self._space.reserve(size)

    def _finish_write(self, block: Multihash, file: NewFile) -> int | errors.NoSpace:
        if file.error is None:
            self._space.commit(shard_of(block), file.size)
            self._index.add(block, file.size)
            return file.token
        self._space.release(file.size)
        return self._write_error(file.path, file.error)

    def _write_error(self, path: str, error: OSError) -> errors.NoSpace:
        # Whatever the cause, this disk cannot take blocks now, and the writer must find another.
        self._mount_check.needs_probe = True
        is_limit = error.errno in (errno.EMFILE, errno.ENFILE)
        advice = LIMIT_ADVICE if is_limit else "check the disk, its permissions and the kernel's log"
        return errors.NoSpace(f"cannot write block {path}: {error.strerror}; {advice}")

    def _renew_file(self, block: Multihash, size: int) -> bool:
        """Renew the block's file and return True if it exists. One of the wrong type or size is quarantined."""
        if self._packs.takes(size) and self._index.is_complete and block not in self._index:
            return False  # to look for a file would cost a seek
        try:
            info = self._leases.renew(block, path := self._path(block))
        except NOT_FOUND_ERRORS:
            return False
        if stat.S_ISREG(info.st_mode) and info.st_size == size:
            self._index.add(block, size)
            return True
        self._quarantine.add(block, path)
        return False


class FilePacker:
    """Moves small blocks from files of their own into packs: those of older versions, and those added by hand.

    A file is deleted only when its record is intact on the device, and the block keeps its lease.
    """

    def __init__(
        self, packs: PackStore, index: PackIndex, listing: Listing, reader: BlockReader, leases: Leases,
        locks: BlockLocks,
    ) -> None:
        self._packs, self._index, self._listing = packs, index, listing
        self._reader, self._leases, self._locks = reader, leases, locks

    def steps(self) -> Iterator[int]:
        """Pack the next few shards, and yield the cost in bytes of each step. Raises NoSpace, Busy, Refused."""
        index, shards, blocks = self._index, list[int](), list[Multihash]()
        index.unpacked_shards &= index.shards()
        for shard in sorted(index.unpacked_shards)[:PACKING_BATCH]:
            if len(blocks) < PACKING_BATCH:
                shards.append(shard)
                with contextlib.suppress(errors.NoSpace, errors.Refused):  # the scrub reports a damaged directory
                    files, small = self._listing.files(shard), index.files(shard)
                    blocks += (it for it in files if it in small or index.place(it))
        buffer = direct_io.new_buffer()
        for first in range(0, len(blocks), PACKING_BATCH):
            contents = dict(self._read(blocks[first : first + PACKING_BATCH], buffer))
            self._pack(contents)
            yield sum(SEEK_BYTES + len(it) for it in contents.values())
        index.unpacked_shards.difference_update(shards)

    def _read(self, blocks: list[Multihash], buffer: memoryview) -> Iterator[tuple[Multihash, memoryview]]:
        for block in blocks:
            try:
                if (length := self._reader.read(block, buffer)) <= MAX_SMALL_BYTES:
                    yield block, memoryview(bytes(buffer[:length]))
            except errors.Corrupt as error:
                metrics.BLOCKS_CORRUPT.inc()
                log.warning("%s", error)
                self._index.note_loss(block)
            except errors.NotFound:  # removed meanwhile
                pass

    def _pack(self, contents: dict[Multihash, memoryview]) -> None:
        with self._locks.lock_blocks(contents), disk_errors("cannot pack small blocks"):
            files = {block: info for block in contents if (info := self._listing.stat(block))}
            # A record that exists already is renewed, or the rollback of its write would take the last copy.
            packed = self._packs.renew_intact(files)
            if records := [
                NewRecord(block, contents[block], self._leases.renewed_ns(block, info))
                for block, info in files.items() if block not in packed
            ]:
                self._packs.append(records)
            for block in sorted(self._packs.intact(files)):
                try:
                    os.unlink(self._listing.path(block))
                except OSError as error:  # the next listing brings it up again
                    log.warning("%s is packed, but cannot be deleted: %s", error.filename, error.strerror)


# --- leases --------------------------------------------------------------------------------------------
# Records when a block was last stored or renewed, which is the age that garbage collection goes by.

class Leases(Protocol):
    """The place where renewals are recorded."""

    def renew(self, block: Multihash, path: str) -> os.stat_result:
        """Reset the age of the block's file, and return its status. Raises OSError, also if there is no such file."""

    def renewed_ns(self, block: Multihash, info: os.stat_result) -> int:
        """Return when the block was last stored or renewed. Every renewal changes this value."""


class FileLeases:
    """Leases in the files' modification times, which every version reads. `data_dir` uses these."""

    def renew(self, block: Multihash, path: str) -> os.stat_result:
        """See `Leases.renew`."""
        blockfile.renew(path)
        return os.stat(path)

    def renewed_ns(self, block: Multihash, info: os.stat_result) -> int:
        """See `Leases.renewed_ns`."""
        return info.st_mtime_ns


class IndexLeases:
    """Leases in the block index, so that a renewal writes nothing to the block's disk."""

    def __init__(self, index: BlockIndex) -> None:
        self._index = index

    def renew(self, block: Multihash, path: str) -> os.stat_result:
        """See `Leases.renew`."""
        info = os.stat(path)
        self._index.add(block, info.st_size, max(stamp_ns(), self.renewed_ns(block, info) + 2))
        return info

    def renewed_ns(self, block: Multihash, info: os.stat_result) -> int:
        """See `Leases.renewed_ns`."""
        return self._index.renewed_ns(block, info.st_mtime_ns)
