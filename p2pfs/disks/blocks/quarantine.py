"""Moves corrupt replicas out of the block store and keeps them for inspection."""

import contextlib
import itertools
import os
import stat
import threading
import time

from p2pfs import errors
from p2pfs.disks import layout
from p2pfs.disks.blocks.block_locks import BlockLocks
from p2pfs.disks.blocks.blockfile import NOT_FOUND_ERRORS
from p2pfs.disks.blocks.mount_check import MountCheck
from p2pfs.disks.blocks.space_accounting import Space
from p2pfs.disks.datadir import disk_error, make_folder, sync_folder, write_all
from p2pfs.disks.index.pack_index import PackIndex
from p2pfs.formats.ipld.multihash import Multihash, shard_of


class Quarantine:
    """The quarantine directory. Blocks that are moved here are subtracted from the store's usage."""

    def __init__(self, data_dir: str, space: Space, locks: BlockLocks, index: PackIndex, mount: MountCheck) -> None:
        self._folder = os.path.join(data_dir, layout.QUARANTINE)
        self._space = space
        self._locks = locks
        self._index = index
        self._mount = mount
        self._damaged = 0
        self._counting = threading.Lock()
        self.earlier_blocks = 0
        """How many blocks it had when the disk was opened. In `data_dir`, it also has old metadata."""
        with contextlib.suppress(OSError):
            names = (it.rpartition(".")[0] for it in os.listdir(self._folder))
            self.earlier_blocks = sum(layout.parse_name(it) is not None for it in names)

    def note_damage(self, is_unreadable: bool = False) -> None:
        """Count a block that the disk has corrupted, or cannot read.

        A disk that has dropped out fails every read. That says nothing of its blocks, and is reported as a fault.
        """
        if not is_unreadable or self._mount.takes_writes():
            with self._counting:
                self._damaged += 1

    def take_damaged(self) -> int:
        """Return that count since the last call."""
        with self._counting:
            count, self._damaged = self._damaged, 0
            return count

    def add(self, block: Multihash, path: str) -> str:
        """Quarantine whatever is at a block's path and return its new path. Raises OSError.

        The caller must hold the block's lock.
        """
        info = os.lstat(path)
        target = move(path, self._folder)
        self.note_damage()
        if stat.S_ISREG(info.st_mode) and not self._index.place(block):
            self._space.remove(shard_of(block), info.st_size)
        self._index.remove(block, is_lost=True)
        return target

    def add_corrupt(self, block: Multihash, path: str, inode: int | None, read_error: str | None) -> errors.Corrupt:
        """Quarantine the file that was read, unless it has been replaced, and return the error to raise."""
        reason = f"it cannot be read: {read_error}" if read_error else "its content does not match its hash"
        is_in_place = False
        try:
            with self._locks.lock_block(block):
                if inode is not None and os.stat(path).st_ino != inode:
                    outcome = "it was replaced meanwhile"
                elif read_error and not self._mount.takes_writes():
                    is_in_place, outcome = True, "it stays, since the disk takes no writes either"
                else:
                    outcome = f"moved to {self.add(block, path)}"
        except OSError as error:
            # The missing path may be the destination rather than the block.
            if isinstance(error, NOT_FOUND_ERRORS) and not os.path.lexists(path):
                outcome = "it was removed meanwhile"
            else:
                is_in_place = True
                outcome = f"it could not be moved to quarantine ({error.strerror}), move it out of the way by hand"
        corrupt = errors.Corrupt(f"block {path}: {reason}; {outcome}")
        corrupt.is_in_place = is_in_place
        return corrupt

    def move(self, path: str) -> str:
        """Quarantine a file that is not counted, and return its new path. Raises OSError."""
        return move(path, self._folder)

    def save(self, name: str, data: bytes) -> str:
        """Durably keep damaged bytes of a pack, and return their path. Raises OSError."""
        make_folder(self._folder)
        fd = os.open(path := _unused_path(self._folder, name), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o440)
        try:
            write_all(fd, data)
            os.fsync(fd)
            sync_folder(self._folder)
        except OSError:
            os.unlink(path)
            raise
        finally:
            os.close(fd)
        return path

    def count(self) -> int:
        """Return the number of quarantined replicas. Raises NoSpace, Busy, Refused."""
        try:
            return sum(".pack-" not in it for it in os.listdir(self._folder))  # those may be the end of a torn write
        except FileNotFoundError:  # the directory was removed
            return 0
        except OSError as error:
            raise disk_error(f"cannot list {self._folder}", error) from error


def move(path: str, folder: str) -> str:
    """Move a file of any type to `<name>.<Unix time>` in `folder` and return the new path. Raises OSError.

    Only one thread at a time may move a given name. Existing files are never replaced.
    """
    target = _unused_path(folder, os.path.basename(path))
    try:
        os.rename(path, target)
    except FileNotFoundError:
        if not os.path.lexists(path):
            raise
        make_folder(folder)  # the directory was removed
        os.rename(path, target)
    return target


def _unused_path(folder: str, name: str) -> str:
    base = os.path.join(folder, f"{name}.{int(time.time())}")
    paths = itertools.chain([base], (f"{base}-{number}" for number in itertools.count(1)))
    return next(it for it in paths if not os.path.lexists(it))
