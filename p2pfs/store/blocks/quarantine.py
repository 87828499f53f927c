"""Moves corrupt replicas out of the block store and keeps them for inspection."""

from __future__ import annotations

import itertools
import os
import stat
import time

from p2pfs import errors
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.store import layout
from p2pfs.store.blocks.block_index import BlockIndex
from p2pfs.store.blocks.block_locks import BlockLocks
from p2pfs.store.blocks.blockfile import NOT_FOUND_ERRORS
from p2pfs.store.blocks.space_accounting import Space
from p2pfs.store.datadir import disk_error, make_folder


class Quarantine:
    """The quarantine directory. Blocks that are moved here are subtracted from the store's usage."""

    def __init__(self, data_dir: str, space: Space, locks: BlockLocks, index: BlockIndex) -> None:
        self._folder = os.path.join(data_dir, layout.QUARANTINE)
        self._space = space
        self._locks = locks
        self._index = index

    def add(self, block: Multihash, path: str) -> str:
        """Quarantine whatever is at a block's path and return its new path. Raises OSError.

        The caller must hold the block's lock.
        """
        info = os.lstat(path)
        target = move(path, self._folder)
        if stat.S_ISREG(info.st_mode):
            self._space.remove(shard_of(block), info.st_size)
        self._index.remove(block, is_lost=True)
        return target

    def add_corrupt(self, block: Multihash, path: str, inode: int | None, reason: str) -> errors.Corrupt:
        """Quarantine the file that was read, unless it has been replaced, and return the error to raise."""
        is_in_place = False
        try:
            with self._locks.lock_block(block):
                if inode is not None and os.stat(path).st_ino != inode:
                    outcome = "it was replaced meanwhile"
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

    def count(self) -> int:
        """Return the number of quarantined replicas. Raises NoSpace, Busy, Refused."""
        try:
            return len(os.listdir(self._folder))
        except FileNotFoundError:  # the directory was removed
            return 0
        except OSError as error:
            raise disk_error(f"cannot list {self._folder}", error) from error


def move(path: str, folder: str) -> str:
    """Move a file of any type to `<name>.<Unix time>` in `folder` and return the new path. Raises OSError.

    Only one thread at a time may move a given name. Existing files are never replaced.
    """
    base = os.path.join(folder, f"{os.path.basename(path)}.{int(time.time())}")
    target = base
    for number in itertools.count(1):
        if not os.path.lexists(target):
            break
        target = f"{base}-{number}"
    try:
        os.rename(path, target)
    except FileNotFoundError:
        if not os.path.lexists(path):
            raise
        make_folder(folder)  # the directory was removed
        os.rename(path, target)
    return target
