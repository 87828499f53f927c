"""The folders of a data directory: made when they are missing, and cleared of what a crash left half done."""

from __future__ import annotations

import os
from collections.abc import Iterable

from p2pfs.store import layout
from p2pfs.store.datadir import has_full_sync, make_folder, sync_file_system, sync_folder


def prepare(data_dir: str) -> None:
    """Make those that are missing, durably, and remove blocks that were on their way in. Raises OSError."""
    blocks, temp = os.path.join(data_dir, layout.BLOCKS), os.path.join(data_dir, layout.TEMP)
    for folder in (os.path.join(data_dir, layout.QUARANTINE), temp, blocks):
        make_folder(folder)
    for name in layout.TEMP_FOLDERS:
        make_folder(os.path.join(temp, name))
    sync_folder(data_dir)
    for name in layout.TEMP_FOLDERS:
        _clear(os.path.join(temp, name))


def _clear(folder: str) -> None:
    with os.scandir(folder) as entries:
        for entry in entries:
            os.unlink(entry.path)


class ShardFolders:
    """The folders of blocks, by path, each made for its first block: so a new node starts at once, also on a slow disk.

    That block counts only once its folder is durable.

    Threads share it: one may put a block into a folder that another has just made and not synced yet.
    """

    def __init__(self, blocks: str) -> None:
        """Raises OSError."""
        self._blocks = blocks
        self.has_full_sync = has_full_sync(blocks)
        sync_folder(blocks)  # a process that was killed may have made some
        self._durable = {os.path.join(blocks, name) for name in os.listdir(blocks)}
        self._made: set[str] = set()
        """And not synced yet."""

    def expect(self, folder: str) -> None:
        """A block is on its way there. A folder that is made now may be synced by another thread meanwhile."""
        if folder not in self._durable and folder not in self._made:
            self.make(folder)

    def make(self, folder: str) -> None:
        """Make one that is not there: new, or removed by somebody. Raises OSError."""
        self._durable.discard(folder)
        make_folder(folder)
        self._made.add(folder)

    def sync_all(self) -> None:
        """Make all names in them durable; with `has_full_sync`, all contents too. Raises OSError."""
        if self.has_full_sync:
            sync_file_system(self._blocks)
            return
        for folder in filter(os.path.isdir, self._durable):
            sync_folder(folder)

    def sync(self, folders: Iterable[str]) -> None:
        """See to it that they outlast a crash. Raises OSError."""
        new = set(folders) - self._durable
        if new:
            new |= self._made
            sync_folder(self._blocks)
            self._durable.update(new)
            self._made.difference_update(new)
