"""Implements the block store with one file per block (see `store/layout.py` for the paths).

A block is durable after four steps: write, fsync of the file, rename, fsync of the directory. Small blocks go through
these steps together (`put_many`), and batches of them are made durable by a write-ahead log (`wal`). A crash leaves at
most files in `temp`, which the next start removes, and the log, which it replays. Nothing is cached: `ls` shows the
true state.

Changes to one block are serialized (`block_locks`) and do not delay other blocks.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

from p2pfs import errors
from p2pfs.core.ipld.multihash import Multihash, matches, shard_of
from p2pfs.core.protocol.wire import MAX_BLOCK, MAX_SMALL
from p2pfs.store import layout
from p2pfs.store.blocks import blockfile, direct_io, folders
from p2pfs.store.blocks.base import BlockStat, PutResult, Usage, check_block, check_buffer
from p2pfs.store.blocks.block_locks import BlockLocks
from p2pfs.store.blocks.blockfile import NOT_FOUND_ERRORS, NewFile
from p2pfs.store.blocks.mount_check import MountCheck
from p2pfs.store.blocks.quarantine import Quarantine
from p2pfs.store.blocks.recount import Recount
from p2pfs.store.blocks.reflink import Clone, Reflinks, can_reflink, reflink_range
from p2pfs.store.blocks.space_accounting import Space
from p2pfs.store.blocks.wal import MIN_BLOCKS, WriteAheadLog
from p2pfs.store.datadir import LIMIT_ADVICE, disk_error, sync_file

T = TypeVar("T")
_RESOURCE_ERRNOS = {errno.EMFILE, errno.ENFILE, errno.ENOMEM}


class DiskStore:
    """A `BlockStore` in a data directory whose lock this process holds."""

    def __init__(
        self, data_dir: str | os.PathLike[str], max_size: int | None = None, reserve_free: int = 0,
        is_direct: bool = True,
    ) -> None:
        """Open or create the store. Sizes are in bytes, and a `max_size` of None is unlimited.

        `is_direct` enables `direct_io`. Raises NoSpace, Busy, Refused.
        """
        self._data_dir = os.path.abspath(data_dir)
        self._blocks = os.path.join(self._data_dir, layout.BLOCKS)
        self._temp = os.path.join(self._data_dir, layout.TEMP)
        self._temp_ids = itertools.count()
        self._locks = BlockLocks()
        self._is_direct = is_direct
        self._recent_reads = direct_io.RecentReads()
        try:
            is_new = not os.path.exists(self._blocks)
            folders.prepare(self._data_dir)
            self._mount_check = MountCheck(self._data_dir)
            self._shards = folders.ShardFolders(self._blocks)
            self._space = Space(self._data_dir, max_size, reserve_free, is_new)
            self._quarantine = Quarantine(self._data_dir, self._space, self._locks)
            self._recount = Recount(self._space, self._locks, self._sizes, self._existing_shards)
            self._reflinks = Reflinks()
            self._wal = WriteAheadLog(os.path.join(self._data_dir, layout.WAL), self._blocks)
            if self._wal.needs_replay or (not is_new and not self._space.usage().is_exact):
                is_replayed = self._replay_wal()
                # After an unclean shutdown, a block may have been renamed without its directory being synced. `has`
                # will report it from now on, so it must be made durable.
                self._shards.sync_all()
                if is_replayed:
                    self._wal.clear()
        except OSError as error:
            raise disk_error(f"cannot open the block store {self._data_dir}", error) from error

    def _replay_wal(self) -> bool:
        """Replay the write-ahead log. Return False if some of its blocks could not be written."""
        is_replayed, scratch = True, memoryview(bytearray(MAX_SMALL))
        for block, data in self._wal.replay():
            info = blockfile.stat_or_none(path := self._path(block))
            if info is not None and stat.S_ISREG(info.st_mode):
                with open(path, "rb", buffering=0) as file:
                    length = blockfile.read(file.fileno(), scratch)
                if length == len(data) and scratch[:length] == data:
                    if not self._shards.has_full_sync:
                        sync_file(path)
                    continue
                os.unlink(path)
            new = NewFile(path, f"{self._temp}/0/{next(self._temp_ids)}", data)
            blockfile.write_files([new], self._shards, is_durable=self._shards.has_full_sync)  # `sync_all` follows
            is_replayed &= new.error is None
        return is_replayed

    def _path(self, block: Multihash) -> str:
        name = layout.block_name(block)
        return f"{self._blocks}/{name[:3]}/{name}"

    # --- reads ---------------------------------------------------------------------------------------

    def has(self, block: Multihash, renew: bool = False) -> bool:
        """See `BlockStore.has`. One system call."""
        return self._probe(block, blockfile.renew if renew else os.stat) is not None

    def stat_block(self, block: Multihash) -> BlockStat | None:
        """See `BlockStore.stat_block`. One system call. Only a regular file counts as a block."""
        info = self._probe(block, os.stat)
        if info is None or not stat.S_ISREG(info.st_mode):
            return None
        return BlockStat(info.st_size, blockfile.token(info.st_mtime_ns))

    def _probe(self, block: Multihash, probe: Callable[[str], T]) -> T | None:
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
            if self._locks.is_locked(block):
                return None
            if self._locks.version(shard) is version:
                return result

    def size(self, block: Multihash) -> int:
        """See `BlockStore.size`."""
        info = _stat_or_none(self._path(block))
        if info is None:
            raise _not_found(block)
        return info.st_size

    def read(self, block: Multihash, into: memoryview) -> int:
        """See `BlockStore.read`."""
        check_buffer(into)
        path = self._path(block)
        inode = None
        try:
            # O_NONBLOCK keeps a FIFO in place of a block from hanging the thread.
            fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            try:
                info = os.fstat(fd)
                length = self._read_file(block, fd, info.st_size, into[:MAX_BLOCK])
                # A FIFO yields no bytes, so it would pass for the empty block.
                if length is not None and stat.S_ISREG(info.st_mode) and matches(block, into[:length]):
                    return length
                inode, reason = info.st_ino, "its content does not match its hash"
            finally:
                os.close(fd)
        except NOT_FOUND_ERRORS:
            raise _not_found(block) from None
        except OSError as error:
            if error.errno in _RESOURCE_ERRNOS:
                raise disk_error(f"cannot read {path}", error) from error
            reason = f"it cannot be read: {error.strerror}"
        raise self._quarantine.add_corrupt(block, path, inode, reason)

    def read_unchecked(self, block: Multihash, into: memoryview) -> int:
        """See `BlockStore.read_unchecked`."""
        check_buffer(into)
        with contextlib.suppress(OSError):
            fd = os.open(self._path(block), os.O_RDONLY | os.O_NONBLOCK)
            try:
                length = self._read_file(block, fd, os.fstat(fd).st_size, into[:MAX_BLOCK])
            finally:
                os.close(fd)
            if length:
                return length
        return self.read(block, into)  # `read` diagnoses the problem, if there is one

    def _read_file(self, block: Multihash, fd: int, size: int, into: memoryview) -> int | None:
        is_direct = self._is_direct and size >= direct_io.MIN_BYTES and not self._recent_reads.is_reread(block)
        return blockfile.read(fd, into, direct_io.read(fd, into[:size]) if is_direct else 0)

    def iterate(self, shard: int) -> Iterator[Multihash]:
        """See `BlockStore.iterate`."""
        yield from filter(None, map(layout.parse_name, sorted(self._list(shard))))

    def _list(self, shard: int) -> list[str]:
        """Return the names in a shard's directory that may be blocks of that shard."""
        folder = layout.SHARD_FOLDERS[shard]
        path = os.path.join(self._blocks, folder)
        try:
            return [name for name in os.listdir(path) if name.startswith(folder)]
        except NOT_FOUND_ERRORS:
            return []
        except OSError as error:
            raise disk_error(f"cannot list {path}", error) from error

    def reflink_into(self, block: Multihash, fd: int, offset: int, scratch: memoryview | None = None) -> bool:
        """See `BlockStore.reflink_into`."""
        try:
            source = os.open(self._path(block), os.O_RDONLY | os.O_NONBLOCK)
        except OSError:
            return False
        try:
            size = os.fstat(source).st_size
            is_valid = scratch is None or (
                size == len(scratch) == self._read_file(block, source, size, scratch) and matches(block, scratch)
            )
            return is_valid and can_reflink(offset, size) and reflink_range(source, 0, size, fd, offset)
        except OSError:  # `read` will report the problem
            return False
        finally:
            os.close(source)

    # --- writes --------------------------------------------------------------------------------------

    def clone_range(self, fd: int, offset: int, size: int) -> Clone | None:
        """See `BlockStore.clone_range`."""
        number = next(self._temp_ids)
        try:
            return self._reflinks.clone(
                fd, offset, size, f"{self._temp}/{number % len(layout.TEMP_FOLDERS):x}/{number}"
            )
        except OSError:  # `put` will report the problem
            return None

    def put(
        self, block: Multihash, data: memoryview, is_verified: bool = False, clone: Clone | None = None
    ) -> int | None:
        """See `BlockStore.put`."""
        (outcome,) = self.put_many([(block, data)], is_verified, clone)
        if isinstance(outcome, errors.P2pfsError):
            raise outcome
        return outcome

    def put_many(
        self, blocks: Sequence[tuple[Multihash, memoryview]], is_verified: bool = False, clone: Clone | None = None
    ) -> list[PutResult]:
        """See `BlockStore.put_many`. `clone` is only valid with a single block."""
        if self._space.needs_recount:
            self._recount.run_if_needed()
        # Writing to an unmounted data directory could fill the disk that holds the mount point.
        mount_error = None if self._mount_check.is_mounted else errors.NoSpace(
            f"{self._data_dir} is not mounted any more"
        )
        outcomes: list[PutResult] = [_validate(block, data, is_verified) or mount_error for block, data in blocks]
        pending = [index for index, failure in enumerate(outcomes) if failure is None]
        while pending:
            # A block that is listed twice has two writers. The second put finds and renews it, so that neither writer
            # can discard it while the other depends on it.
            batch = {blocks[index][0]: index for index in reversed(pending)}
            with self._locks.lock_blocks(batch):
                written = self._write_absent({block: blocks[index][1] for block, index in batch.items()}, clone)
            for block, index in batch.items():
                outcomes[index] = written[block]
            pending = [index for index in pending if batch[blocks[index][0]] != index]
        return outcomes

    def _write_absent(self, blocks: dict[Multihash, memoryview], clone: Clone | None) -> dict[Multihash, PutResult]:
        """Write those blocks that are not stored yet. The caller must hold the locks of all of them."""
        outcomes: dict[Multihash, PutResult] = {}
        files: dict[Multihash, NewFile] = {}
        try:
            for block, data in blocks.items():
                outcome = self._new_file(block, data, clone)
                if isinstance(outcome, NewFile):
                    files[block] = outcome
                else:
                    outcomes[block] = outcome
            with self._log_ahead({block: blocks[block] for block in files}) as is_durable:
                blockfile.write_files(list(files.values()), self._shards, is_durable)
            for block in list(files):
                outcomes[block] = self._finish_write(block, files.pop(block))
            return outcomes
        finally:
            for file in files.values():
                self._space.release(file.size)

    def _log_ahead(self, blocks: dict[Multihash, memoryview]) -> contextlib.AbstractContextManager[bool]:
        """Log a batch of small blocks ahead. The context yields False if each block needs its own sync instead."""
        should_log = len(blocks) >= MIN_BLOCKS and max(map(len, blocks.values())) <= MAX_SMALL
        if should_log and self._shards.has_full_sync:  # only syncfs can make their files durable later
            return self._wal.logged(blocks.items())
        return contextlib.nullcontext(False)

    def _new_file(
        self, block: Multihash, data: memoryview, clone: Clone | None
    ) -> NewFile | errors.NoSpace | None:
        """Reserve space and return the file to write, None if the block exists (it is renewed), or the error."""
        path = self._path(block)
        try:
            if self._renew_if_present(path, shard_of(block), len(data)):
                return None
            self._space.reserve(len(data))
        except errors.NoSpace as failure:
            return failure
        except OSError as error:
            return self._write_error(path, error)
        temp = f"{self._temp}/{shard_of(block) >> 8:x}/{next(self._temp_ids)}"
        return NewFile(path, temp, data, clone, self._is_direct)

    def _finish_write(self, block: Multihash, file: NewFile) -> int | errors.NoSpace:
        if file.error is None:
            self._space.commit(shard_of(block), file.size)
            return file.token
        self._space.release(file.size)
        return self._write_error(file.path, file.error)

    def _write_error(self, path: str, error: OSError) -> errors.NoSpace:
        # Whatever the cause, this disk cannot take blocks now, and the writer must find another.
        self._mount_check.needs_probe = True
        is_limit = error.errno in (errno.EMFILE, errno.ENFILE)
        advice = LIMIT_ADVICE if is_limit else "check the disk, its permissions and the kernel's log"
        return errors.NoSpace(f"cannot write block {path}: {error.strerror}; {advice}")

    def _renew_if_present(self, path: str, shard: int, size: int) -> bool:
        """Renew the block and return True if it exists. A file of the wrong type or size is quarantined."""
        try:
            blockfile.renew(path)
            info = os.stat(path)
        except NOT_FOUND_ERRORS:
            return False
        if stat.S_ISREG(info.st_mode) and info.st_size == size:
            return True
        self._quarantine.add(path, shard)
        return False

    def discard(self, block: Multihash, token: int) -> bool:
        """See `BlockStore.discard`."""
        return self._remove(block, token)

    def delete(self, block: Multihash) -> bool:
        """See `BlockStore.delete`."""
        return self._remove(block, None)

    def _remove(self, block: Multihash, token: int | None) -> bool:
        path = self._path(block)
        try:
            with self._locks.lock_block(block) as shard:
                info = os.stat(path)
                if token is not None and info.st_mtime_ns != token:
                    return False
                if not stat.S_ISREG(info.st_mode):
                    self._quarantine.add(path, shard)
                    return True
                os.unlink(path)
                self._space.remove(shard, info.st_size)
                return True
        except NOT_FOUND_ERRORS:
            return False
        except OSError as error:
            raise disk_error(f"cannot remove {path}", error) from error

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
            return self._space.free_bytes()
        except OSError as error:
            raise disk_error(f"cannot stat the disk of {self._data_dir}", error) from error

    def fault(self) -> str:
        """See `BlockStore.fault`."""
        return self._mount_check.fault()

    def set_limits(self, max_size: int | None, reserve_free: int) -> None:
        """See `BlockStore.set_limits`."""
        self._space.set_limits(max_size, reserve_free)

    def recount(self) -> Usage:
        """See `BlockStore.recount`. Takes seconds for a million blocks; run it once after a start."""
        self._recount.run()
        return self._space.usage()

    def stop_recount(self) -> None:
        """See `BlockStore.stop_recount`."""
        self._recount.stop()

    def _existing_shards(self) -> set[int]:
        """Return the shards that have a directory."""
        try:
            names = set(os.listdir(self._blocks))
        except OSError as error:
            raise disk_error(f"cannot list {self._blocks}", error) from error
        return {shard for shard, name in enumerate(layout.SHARD_FOLDERS) if name in names}

    def _sizes(self, shard: int) -> Iterator[int]:
        """Yield the size in bytes of each block in a shard."""
        for block in self.iterate(shard):
            info = _stat_or_none(self._path(block))
            if info and stat.S_ISREG(info.st_mode):
                yield info.st_size

    def quarantined(self) -> int:
        """See `BlockStore.quarantined`."""
        return self._quarantine.count()

    def close(self) -> None:
        """See `BlockStore.close`. Saves the usage counters for the next start."""
        if self._mount_check.is_mounted:
            self._wal.close()
            self._space.save()


def _validate(block: Multihash, data: memoryview, is_verified: bool) -> errors.P2pfsError | None:
    try:
        layout.block_name(block)
        check_block(block, data, is_verified)
    except errors.P2pfsError as error:
        return error
    return None


def _stat_or_none(path: str) -> os.stat_result | None:
    try:
        return blockfile.stat_or_none(path)
    except OSError as error:
        raise disk_error(f"cannot stat {path}", error) from error


def _not_found(block: Multihash) -> errors.NotFound:
    return errors.NotFound(f"block {layout.block_name(block)} is not on this disk")
