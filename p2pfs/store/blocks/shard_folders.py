"""Creates the block store's directories and removes the temporary files that a crash left in them."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator

from p2pfs.store import layout
from p2pfs.store.datadir import has_full_sync, make_folder, sync_file_system_of, sync_folder


def prepare(data_dir: str) -> None:
    """Durably create missing directories and delete partly written blocks. Raises OSError."""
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
    """The shard directories, by path. Each is created for its first block, so a new node starts fast on a slow disk.

    That block is durable only once its directory is. Threads share this object, so one may put a block into a directory
    that another has created but not yet synced.
    """

    def __init__(self, blocks: str) -> None:
        """Raises OSError."""
        self._blocks = blocks
        self.has_full_sync = has_full_sync(blocks)
        sync_folder(blocks)  # a killed process may have left unsynced directories
        self._durable = {os.path.join(blocks, name) for name in os.listdir(blocks)}
        self._unsynced: set[str] = set()
        """Directories that were created but not yet synced."""

    def ensure(self, folder: str) -> None:
        """Create the directory for an incoming block if needed. Doing so early lets another thread's sync cover it."""
        if folder not in self._durable and folder not in self._unsynced:
            self.make(folder)

    def make(self, folder: str) -> None:
        """Create a directory that is new or was removed. Raises OSError."""
        self._durable.discard(folder)
        make_folder(folder)
        self._unsynced.add(folder)

    @contextlib.contextmanager
    def syncing_all(self) -> Iterator[None]:
        """Afterwards, make all directory entries durable, and with `has_full_sync` all contents too. Raises OSError."""
        fd = os.open(self._blocks, os.O_RDONLY | os.O_DIRECTORY)  # before the writes, whose errors it is to report
        try:
            yield
            if self.has_full_sync:
                sync_file_system_of(fd)
            else:
                for folder in filter(os.path.isdir, self._durable):
                    sync_folder(folder)
        finally:
            os.close(fd)

    def sync(self, folders: Iterable[str]) -> None:
        """Make sure that these directories survive a crash. Raises OSError."""
        new = set(folders) - self._durable
        if new:
            new |= self._unsynced
            sync_folder(self._blocks)
            self._durable.update(new)
            self._unsynced.difference_update(new)
