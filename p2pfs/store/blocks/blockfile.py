"""The file of one block: the system calls, and their order. Functions raise OSError, nothing of ours."""

from __future__ import annotations

import contextlib
import os
import resource
import time
from collections.abc import Callable, Sequence
from typing import TypeVar

from p2pfs.store.blocks import direct_io
from p2pfs.store.blocks.age_clock import stamp_ns
from p2pfs.store.blocks.folders import ShardFolders
from p2pfs.store.blocks.reflink import Clone
from p2pfs.store.datadir import sync_file, sync_folder, write_all

T = TypeVar("T")
_SECOND_NS = 1_000_000_000
_ROUNDED_NS = 2 * _SECOND_NS

SHARE = 32
"""One call may have one in so many of the files open that this process may: some eight threads call at once."""

ABSENT = (FileNotFoundError, NotADirectoryError)
"""There is nothing of that name."""


def look(path: str) -> os.stat_result | None:
    """What is at the path; None for nothing."""
    try:
        return os.stat(path)
    except ABSENT:
        return None


def renew(path: str) -> int:
    """Make the file as young as can be; its time of change in nanoseconds, before the file system rounds it."""
    # Not "now" as the kernel has it: its clock ticks in milliseconds, and `discard` must see a renewal.
    now = stamp_ns()
    os.utime(path, ns=(now, now))
    return now


def token(changed_ns: int) -> int:
    """The age token of a file of this time of change, read now. Equal to it, or one that no file ever has.

    A file system that keeps whole seconds (FAT: even ones) gives a renewal in the same second the same time. So only
    what is older than that when it is looked at gets a token that can match.
    """
    is_rounded = changed_ns % _SECOND_NS == 0
    return changed_ns + 1 if is_rounded and time.time_ns() - changed_ns < _ROUNDED_NS else changed_ns


def read(fd: int, into: memoryview, length: int = 0) -> int | None:
    """The whole file into the buffer, which has `length` bytes of it; its length, None when it does not fit."""
    while count := os.readv(fd, [into[length:]]) if length < len(into) else len(os.read(fd, 1)):
        length += count
        if length > len(into):
            return None
    return length


class NewFile:
    """A read-only file on its way to its name; each step may raise OSError (see `write_files`)."""

    def __init__(
        self, path: str, temp: str, data: memoryview, clone: Clone | None = None, is_direct: bool = False
    ) -> None:
        """`clone` has these bytes already. `is_direct`: a large one stays out of the page cache."""
        self.path = path
        self.folder = path.rpartition("/")[0]
        self.size = len(data)
        self.error: OSError | None = None
        self.token = 0
        """Its age token, once it is finished."""
        self._where = temp
        self._data = data
        self._clone = clone
        self._is_direct = is_direct
        self._fd = -1

    def write(self) -> None:
        """Its bytes, under the temporary name."""
        if self._clone is None:
            self._fd = os.open(self._where, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o440)
            done = direct_io.write(self._fd, self._data) if self._is_direct else 0
            if done < self.size:
                write_all(self._fd, self._data[done:])
        else:
            self._where, self._fd = self._clone.path, self._clone.take_over()
        now = stamp_ns()
        os.utime(self._fd, ns=(now, now))

    def hurry(self) -> None:
        """Have the kernel begin to write it: what the journal has to know of it is then part of the next commit."""
        with contextlib.suppress(OSError):  # an advice
            os.posix_fadvise(self._fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def sync(self) -> None:
        """Wait until its bytes are on the disk."""
        os.fdatasync(self._fd)
        self.finish()

    def finish(self) -> None:
        """Nothing more is written."""
        self.token = token(os.fstat(self._fd).st_mtime_ns)
        self._close()

    def rename(self, shards: ShardFolders) -> None:
        """Its final name, which is not durable yet."""
        try:
            os.rename(self._where, self.path)
        except FileNotFoundError:  # somebody has removed the folder
            shards.make(self.folder)
            os.rename(self._where, self.path)
        self._where = self.path

    def fail(self, error: OSError) -> None:
        """It could not be made."""
        self.error = error
        self.undo()

    def undo(self) -> None:
        """Leave nothing of it."""
        with contextlib.suppress(OSError):
            self._close()
        with contextlib.suppress(OSError):
            os.unlink(self._where)

    def _close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)


def write_files(files: Sequence[NewFile], shards: ShardFolders, is_durable: bool = False) -> None:
    """Make files durable, or set the `error` of those that could not be made; nothing is left of these.

    `is_durable`: their bytes are so already, elsewhere, and nobody has to wait for the disk.

    Each step is taken by all of them before the next: the commit of the file system's journal that the first one waits
    for carries what the others need, and a folder that got several names is synced once. Where few files may be open,
    it is some of them after the other, so that there is enough for other threads and for connections.
    """
    at_once = max(1, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // SHARE)
    try:
        for first in range(0, len(files), at_once):
            _write_together(files[first : first + at_once], shards, is_durable)
    except BaseException:
        for file in files:
            file.undo()
        raise


def _write_together(files: Sequence[NewFile], shards: ShardFolders, is_durable: bool) -> None:
    _step(files, NewFile.write)
    _step(files, lambda file: shards.expect(file.folder))
    if is_durable:
        _step(files, NewFile.finish)
        _step(files, lambda file: file.rename(shards))
        return
    if len(files) > 1:
        _step(files, NewFile.hurry)
    _step(files, NewFile.sync)
    _step(files, lambda file: file.rename(shards))
    if not shards.has_full_sync:
        _step(files, lambda file: sync_file(file.path))
    folders: dict[str, list[NewFile]] = {}
    for file in files:
        if file.error is None:
            folders.setdefault(file.folder, []).append(file)
    for folder, named in folders.items():
        _sync_names(sync_folder, folder, named)
    # After them: where the file system has a journal, their commit carries new folders, too.
    _sync_names(shards.sync, folders, files)


def _step(files: Sequence[NewFile], step: Callable[[NewFile], None]) -> None:
    for file in files:
        if file.error is None:
            try:
                step(file)
            except OSError as error:
                file.fail(error)


def _sync_names(sync: Callable[[T], None], what: T, files: Sequence[NewFile]) -> None:
    try:
        sync(what)
    except OSError as error:
        for file in files:
            if file.error is None:
                file.fail(error)
