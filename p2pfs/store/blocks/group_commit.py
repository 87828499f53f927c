"""Group commit: concurrent writers to one disk share a single sync.

A block is written to `incoming/` under its own name. One `syncfs` then makes all waiting files durable, and each is
renamed into its shard without a further sync. After a power loss, the file system's journal leaves such a file under
one of its two names. The next start therefore verifies the files in `incoming/`, and keeps the intact ones.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field

from p2pfs.core.ipld.multihash import Multihash, matches
from p2pfs.core.protocol.wire import MAX_BLOCK
from p2pfs.store import layout
from p2pfs.store.datadir import has_full_sync, make_folder, sync_file_system_of

MAX_GROUP = 32
MAX_LINGER_S = 0.01
"""How long a sync waits for one more writer. It never waits longer than a quarter of the previous sync's duration."""


def is_supported(path: str) -> bool:
    """Return whether `syncfs` reaches the disk at `path` and reports write errors, as from Linux 5.8. Raises OSError.
    """
    return has_full_sync(path) and [*map(int, re.findall(r"\d+", os.uname().release)[:2])] >= [5, 8]


@dataclass
class _Group:
    """The writers that one sync covers."""

    fds: dict[int, int] = field(default_factory=dict)
    """Each writer's descriptor of the directory, by the order in which they were opened."""
    is_done: bool = False
    error: OSError | None = None


class GroupCommit:
    """The `incoming` directory of one disk, and its syncs. Thread-safe."""

    def __init__(self, folder: str) -> None:
        """Raises OSError."""
        self.folder = folder
        self.syncs = 0
        self._changed = threading.Condition()
        self._group = _Group()
        self._writers = 0
        self._is_syncing = False
        self._linger_s = 0.0
        make_folder(folder)

    @contextlib.contextmanager
    def durably(self) -> Iterator[None]:
        """Return from the `with` block only when all that it wrote to this disk is durable. Raises OSError."""
        make_folder(self.folder)
        with self._changed:
            # `syncfs` reports the errors since its descriptor was opened, so open it before writing.
            fd = os.open(self.folder, os.O_RDONLY | os.O_DIRECTORY)
            number = self._writers = self._writers + 1
        try:
            yield
            self._await_sync(number, fd)
        finally:
            os.close(fd)

    def _await_sync(self, number: int, fd: int) -> None:
        with self._changed:
            group = self._group
            group.fds[number] = fd
            self._changed.wait_for(lambda: group.is_done or not self._is_syncing)
            is_leader = not group.is_done
            self._is_syncing |= is_leader
        if is_leader:
            self._sync(group)
        if group.error is not None:
            raise group.error

    def _sync(self, group: _Group) -> None:
        with self._changed:
            size = 0
            while self._linger_s and size < len(group.fds) < MAX_GROUP:
                size = len(group.fds)
                self._changed.wait(self._linger_s)
            self._group = _Group()
        begin = time.monotonic()
        try:
            sync_file_system_of(group.fds[min(group.fds)])
        except OSError as error:
            group.error = error
        with self._changed:
            # A lone writer gains nothing by waiting for others.
            is_busy = len(group.fds) + len(self._group.fds) > 1
            self._linger_s = min(MAX_LINGER_S, (time.monotonic() - begin) / 4) if is_busy else 0.0
            self.syncs += 1
            group.is_done, self._is_syncing = True, False
            self._changed.notify_all()


def intact_files(folder: str) -> Iterator[tuple[Multihash, str]]:
    """Yield the intact blocks that a crash left in `incoming`, with their paths; delete the rest. Raises OSError."""
    for name in os.listdir(folder) if os.path.isdir(folder) else ():
        path = os.path.join(folder, name)
        if (block := layout.parse_name(name)) is not None and os.path.isfile(path):
            with open(path, "rb") as file:
                data = file.read(MAX_BLOCK + 1)
            if matches(block, memoryview(data)):
                yield block, path
            else:
                os.unlink(path)
