"""Moves corrupt replicas out of the block store and keeps them for inspection."""

from __future__ import annotations

import itertools
import os
import stat
import time

from p2pfs import errors
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.store import layout
from p2pfs.store.blocks.block_locks import BlockLocks
from p2pfs.store.blocks.blockfile import ABSENT
from p2pfs.store.blocks.space import Space
from p2pfs.store.datadir import disk_error, make_folder


class Quarantine:
    """The quarantine directory. Blocks that are moved here are subtracted from the store's usage."""

    def __init__(self, data_dir: str, space: Space, changes: BlockLocks) -> None:
        self._folder = os.path.join(data_dir, layout.QUARANTINE)
        self._space = space
        self._changes = changes

    def take(self, path: str, shard: int) -> str:
        """Quarantine whatever is at a block's path and return its new path. Raises OSError.

        The caller must hold the block's lock.
        """
        found = os.lstat(path)
        target = move(path, self._folder)
        if stat.S_ISREG(found.st_mode):
            self._space.remove(shard, found.st_size)
        return target

    def condemn(self, block: Multihash, path: str, inode: int | None, why: str) -> errors.Corrupt:
        """Quarantine the file that was read, unless it has been replaced, and return the error to raise."""
        is_in_place = False
        try:
            with self._changes.of(block) as shard:
                if inode is not None and os.stat(path).st_ino != inode:
                    done = "it was replaced meanwhile"
                else:
                    done = f"moved to {self.take(path, shard)}"
        except OSError as error:
            # The missing path may be the destination rather than the block.
            if isinstance(error, ABSENT) and not os.path.lexists(path):
                done = "it was removed meanwhile"
            else:
                is_in_place = True
                done = f"it could not be moved to quarantine ({error.strerror}), move it out of the way by hand"
        found = errors.Corrupt(f"block {path}: {why}; {done}")
        found.is_in_place = is_in_place
        return found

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
