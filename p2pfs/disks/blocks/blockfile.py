"""Reads and durably writes block files and their directories, with system calls in the right order.

Functions raise only OSError.
"""

import contextlib
import os
import resource
import time
from collections.abc import Callable, Iterable, Iterator, Sequence

from p2pfs.base.syncfs import sync_file_system_of
from p2pfs.disks import layout
from p2pfs.disks.age_clock import stamp_ns
from p2pfs.disks.blocks import direct_io
from p2pfs.disks.blocks.reflink import Clone
from p2pfs.disks.datadir import has_full_sync, make_folder, sync_file, sync_folder, write_all

_SECOND_NS = 1_000_000_000
_ROUNDED_NS = 2 * _SECOND_NS

FD_LIMIT_DIVISOR = 32
"""One call may use 1/FD_LIMIT_DIVISOR of the process's open-file limit, since about eight threads call concurrently."""

NOT_FOUND_ERRORS = (FileNotFoundError, NotADirectoryError)
"""The errors which mean that a path does not exist."""


def prepare_folders(data_dir: str) -> None:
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


def stat_or_none(path: str) -> os.stat_result | None:
    """Stat a path, or return None if it does not exist."""
    try:
        return os.stat(path)
    except NOT_FOUND_ERRORS:
        return None


def renew(path: str) -> int:
    """Reset the file's age and return its new mtime in nanoseconds, before any rounding by the file system."""
    # The kernel's own "now" ticks in milliseconds, which is too coarse: `discard` must see every renewal.
    now = stamp_ns()
    os.utime(path, ns=(now, now))
    return now


def token(mtime_ns: int) -> int:
    """Return the age token for an mtime that was just read: the mtime itself, or a value that no file ever has.

    On a file system with whole-second timestamps (two seconds on FAT), a renewal within the same tick leaves the mtime
    unchanged. So only a file that is already older than that gets a token that can match.
    """
    is_rounded = mtime_ns % _SECOND_NS == 0
    return mtime_ns + 1 if is_rounded and time.time_ns() - mtime_ns < _ROUNDED_NS else mtime_ns


def read(fd: int, into: memoryview, length: int = 0) -> int | None:
    """Read the rest of a file into a buffer that has its first `length` bytes. Return its size, or None if too big."""
    while count := os.readv(fd, [into[length:]]) if length < len(into) else len(os.read(fd, 1)):
        length += count
        if length > len(into):
            return None
    return length


def start_writeback(fd: int) -> None:
    """Start writing a file to the disk, so that its metadata becomes part of the next journal commit."""
    with contextlib.suppress(OSError):  # only a hint
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


class NewFile:
    """A read-only block file that is being written. Each step may raise OSError (see `write_files`)."""

    def __init__(
        self, path: str, temp: str, data: memoryview, clone: Clone | None = None, is_direct: bool = False,
        mtime_ns: int | None = None,
    ) -> None:
        """`clone` already contains `data`. With `is_direct`, a large file bypasses the page cache."""
        self.path = path
        self.folder = path.rpartition("/")[0]
        self.size = len(data)
        self.error: OSError | None = None
        self.token = 0
        """The age token, set by `finish`."""
        self._current_path = temp
        self._data = data
        self._clone = clone
        self._is_direct = is_direct
        self._mtime_ns = mtime_ns
        self._fd = -1

    def write(self) -> None:
        """Write the data under the temporary name."""
        if self._clone is None:
            self._fd = os.open(self._current_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o440)
            done = direct_io.write(self._fd, self._data) if self._is_direct else 0
            if done < self.size:
                write_all(self._fd, self._data[done:])
        else:
            self._current_path, self._fd = self._clone.path, self._clone.detach()
        now = self._mtime_ns or stamp_ns()
        os.utime(self._fd, ns=(now, now))

    def start_writeback(self) -> None:
        """See `start_writeback`."""
        start_writeback(self._fd)

    def sync(self) -> None:
        """Wait until the data is on disk, then `finish`."""
        os.fdatasync(self._fd)
        self.finish()

    def finish(self) -> None:
        """Record the age token and close the file."""
        self.token = token(os.fstat(self._fd).st_mtime_ns)
        self._close()

    def rename(self, shards: ShardFolders) -> None:
        """Move the file to its final name, which is not yet durable."""
        try:
            os.rename(self._current_path, self.path)
        except FileNotFoundError:  # the shard directory was removed
            shards.make(self.folder)
            os.rename(self._current_path, self.path)
        self._current_path = self.path

    def fail(self, error: OSError) -> None:
        """Record the error and remove the file."""
        self.error = error
        self.undo()

    def undo(self) -> None:
        """Close and remove the file, ignoring errors."""
        with contextlib.suppress(OSError):
            self._close()
        with contextlib.suppress(OSError):
            os.unlink(self._current_path)

    def _close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)


def write_files(files: Sequence[NewFile], shards: ShardFolders, is_durable: bool = False) -> None:
    """Write files durably. A file that fails has its `error` set and is removed.

    `is_durable` means that the data is already durable elsewhere, so no sync is needed.

    All files complete each step before the next begins. The journal commit that the first file waits for then covers
    the others, and each directory is synced once. Under a low open-file limit the files are written in batches, to
    leave descriptors for other threads and for connections.
    """
    batch_size = max(1, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // FD_LIMIT_DIVISOR)
    try:
        for first in range(0, len(files), batch_size):
            _write_batch(files[first : first + batch_size], shards, is_durable)
    except BaseException:
        for file in files:
            file.undo()
        raise


def _write_batch(files: Sequence[NewFile], shards: ShardFolders, is_durable: bool) -> None:
    _step(files, NewFile.write)
    _step(files, lambda file: shards.ensure(file.folder))
    if is_durable:
        _step(files, NewFile.finish)
        _step(files, lambda file: file.rename(shards))
        return
    if len(files) > 1:
        _step(files, NewFile.start_writeback)
    _step(files, NewFile.sync)
    _step(files, lambda file: file.rename(shards))
    if not shards.has_full_sync:
        _step(files, lambda file: sync_file(file.path))
    folders: dict[str, list[NewFile]] = {}
    for file in files:
        if file.error is None:
            folders.setdefault(file.folder, []).append(file)
    for folder, folder_files in folders.items():
        _sync_or_fail(sync_folder, folder, folder_files)
    # This comes last: on a journaling file system, the commits above already cover new directories.
    _sync_or_fail(shards.sync, folders, files)


def _step(files: Sequence[NewFile], step: Callable[[NewFile], None]) -> None:
    for file in files:
        if file.error is None:
            try:
                step(file)
            except OSError as error:
                file.fail(error)


def _sync_or_fail[T](sync: Callable[[T], None], target: T, files: Sequence[NewFile]) -> None:
    try:
        sync(target)
    except OSError as error:
        for file in files:
            if file.error is None:
                file.fail(error)
