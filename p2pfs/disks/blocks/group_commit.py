"""Group commit: concurrent writers to one disk share a single sync.

A block is written to `incoming/` under its own name. One writer then makes all waiting files durable, and each is
renamed into its shard without a further sync. After a power loss, the file system's journal leaves such a file under
one of its two names. The next start therefore verifies the files in `incoming/`, and keeps the intact ones.

On XFS and on ext4 with a journal, each file is synced, which takes one commit of the journal for all. Other file
systems get a `syncfs`. That also writes every changed directory and inode to its place, at up to two seeks a block.

Without a journal, ext4 writes the two directories of a rename separately, and a power loss between them leaves the file
with neither name. There, the writers share a second sync after their renames.
"""

from __future__ import annotations

import collections
import contextlib
import errno
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from p2pfs.disks import layout
from p2pfs.disks.datadir import has_atomic_renames, has_full_sync, make_folder, sync_file_system_of
from p2pfs.formats.ipld.multihash import Multihash, matches
from p2pfs.protocol.wire import MAX_BLOCK

FULL_GROUP = 32
"""A group with this many files waits for no more."""
MAX_LINGER_S = 0.02
"""How long a sync waits for one more writer. It never waits longer than half of the previous sync's duration."""
MAX_EXPECTED_WAIT_S = 0.1
"""How long a sync waits for writers while its group is much smaller than recent ones. It never waits longer than four
times the previous sync's duration.
"""
QUICK_SYNC_S = 0.005
"""A hard disk needs longer to commit the journal."""
SYNC_SAMPLES = 16


def is_supported(path: str) -> bool:
    """Return whether `syncfs` reaches the disk at `path` and reports write errors, as from Linux 5.8. Raises OSError.
    """
    return has_full_sync(path) and [*map(int, re.findall(r"\d+", os.uname().release)[:2])] >= [5, 8]


def has_journal(path: str) -> bool:
    """Return whether `path` is known to be on XFS, or on ext4 with a journal. Raises OSError."""
    device = os.stat(path).st_dev
    name = os.path.basename(os.path.realpath(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}"))
    with contextlib.suppress(OSError), open(f"/sys/fs/ext4/{name}/journal_task") as task:
        return task.read().strip() != "<none>"
    return os.path.isdir(f"/sys/fs/xfs/{name}")


@dataclass
class _Group:
    """The writers that one sync covers."""

    folders: dict[int, int] = field(default_factory=dict)
    """Each writer's descriptor of the directory, by the order in which they were opened."""
    files: list[int] = field(default_factory=list)
    turn: threading.Lock = field(default_factory=threading.Lock)
    """The writer that takes this first syncs for all. The others wait for it here, and so wake one at a time."""
    is_done: bool = False
    error: OSError | None = None


class GroupCommit:
    """The `incoming` directory of one disk, and its syncs. Thread-safe."""

    def __init__(self, folder: str) -> None:
        """Raises OSError."""
        self.folder = folder
        self.syncs = 0
        self._joined = threading.Condition()
        self._syncing = threading.Lock()
        self._group = _Group()
        self._writers = 0
        self._linger_s = self._sync_s = 0.0
        self._were_quick = collections.deque[bool](maxlen=SYNC_SAMPLES)
        self._expected = 0
        """Three quarters of the most writers that recently waited at one time. It is halved when they do not come."""
        make_folder(folder)
        self._has_journal = has_journal(folder)
        self.has_atomic_renames = self._has_journal or has_atomic_renames(folder)
        """If not, a rename out of `folder` must happen within `durably` too."""

    @property
    def is_quick(self) -> bool:
        """Whether a quarter of the recent syncs were quick, so that files may be written at once with direct I/O.

        On a hard disk, that would come between the writes of a running sync, and make the groups smaller.
        """
        return self._were_quick.count(True) >= SYNC_SAMPLES // 4

    @contextlib.contextmanager
    def durably(self) -> Iterator[list[int]]:
        """Yield a list for the descriptors of new files in `folder`. Leave the `with` block when they are durable.

        They must stay open until then. Raises OSError, in every writer of a group whose sync has failed.
        """
        make_folder(self.folder)
        with self._joined:
            # `syncfs` reports the errors since its descriptor was opened, so open it before writing.
            folder = os.open(self.folder, os.O_RDONLY | os.O_DIRECTORY)
            number = self._writers = self._writers + 1
        try:
            files: list[int] = []
            yield files
            self._await_sync(number, folder, files)
        finally:
            os.close(folder)

    def _await_sync(self, number: int, folder: int, files: list[int]) -> None:
        with self._joined:
            group = self._group
            group.folders[number] = folder
            group.files += files
            self._joined.notify()
        with group.turn:
            if not group.is_done:
                with self._syncing:
                    self._commit(group)
        if group.error is not None:
            raise group.error

    def _commit(self, group: _Group) -> None:
        self._gather(group)
        begin = time.monotonic()
        try:
            self._sync(group.files, group.folders[min(group.folders)])
        except OSError as error:
            group.error = error
        # A lone writer gains nothing by waiting for others.
        writers, self._sync_s = len(group.folders) + len(self._group.folders), time.monotonic() - begin
        self._linger_s = min(MAX_LINGER_S, self._sync_s / 2) if writers > 1 else 0.0
        self._expected = min(FULL_GROUP, max(self._expected, writers * 3 // 4))
        self._were_quick.append(self._sync_s < QUICK_SYNC_S)
        self.syncs += 1
        group.is_done = True

    def _gather(self, group: _Group) -> None:
        """Send the group's files to the disk for as long as more writers arrive, then close the group.

        Unless the disk `is_quick`, files wait in the page cache until now, so that their data does not come between the
        writes of the last sync.
        """
        started = 0
        while group is self._group:
            with self._joined:
                if len(group.files) == started:
                    self._await_writer(group)
                if not started < len(group.files) < FULL_GROUP:
                    self._group = _Group()
                files = group.files[started:]
            for fd in files:
                start_writeback(fd)
            started += len(files)

    def _await_writer(self, group: _Group) -> None:
        if len(group.folders) >= self._expected:
            self._joined.wait(self._linger_s)
        elif not self._joined.wait(min(MAX_EXPECTED_WAIT_S, 4 * self._sync_s)):
            self._expected //= 2

    def _sync(self, files: list[int], folder: int) -> None:
        if not self._has_journal:
            sync_file_system_of(folder)
            return
        # The last file reaches the disk last, so the journal commit that it waits for usually covers all the others.
        # It also covers their names. A sync of the directory would force a second commit, for the next group's names.
        for fd in reversed(files):
            os.fsync(fd)


def start_writeback(fd: int) -> None:
    """Start writing a file to the disk, so that its metadata becomes part of the next journal commit."""
    with contextlib.suppress(OSError):  # only a hint
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def intact_files(
    folder: str, on_unreadable: Callable[[Multihash, OSError], None], delete_torn: bool = True
) -> Iterator[tuple[Multihash, str]]:
    """Yield the intact blocks that a crash left in `incoming`, with their paths. Raises OSError."""
    for name in os.listdir(folder) if os.path.isdir(folder) else ():
        path = os.path.join(folder, name)
        if (block := layout.parse_name(name)) is not None and os.path.isfile(path):
            try:
                with open(path, "rb") as file:
                    data = file.read(MAX_BLOCK + 1)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                on_unreadable(block, error)
                continue
            if matches(block, memoryview(data)):
                yield block, path
            elif delete_torn:
                os.unlink(path)
