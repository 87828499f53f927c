"""Two files that have bytes in common take room for them once, where the file system can do that: XFS, Btrfs.

Whoever changes one of the files later gets room of its own for that part; the other one keeps what it had.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import time
from collections.abc import Callable

from p2pfs.core.protocol.wire import MAX_SMALL

_FICLONERANGE = 0x4020940D  # ioctl_ficlonerange(2)
_RANGE = struct.Struct("=qQQQ")
ALIGNED = 4096
"""Where a shared part may begin; what is smaller than MAX_SMALL is copied as fast."""
SETTLED_NS = 10**9
"""Two writes so soon after each other may leave a file with the same times."""


def may_share(offset: int, size: int) -> bool:
    """Is it worth a try?"""
    return size > MAX_SMALL and offset % ALIGNED == 0


def share(source: int, offset: int, size: int, target: int, at: int) -> bool:
    """Have a part of one open file in another one. False where that does not go: then nothing was changed."""
    try:
        fcntl.ioctl(target, _FICLONERANGE, _RANGE.pack(source, offset, size, at))
    except OSError:  # another file system, one that cannot, or a part that is not as it wants it
        return False
    return True


class Clone:
    """A new file that shares its bytes with a part of somebody's file. It stays as it is when he changes his."""

    def __init__(self, path: str, fd: int, source: int, offset: int) -> None:
        self.path = path
        self.fd = fd
        self._source = source
        self._offset = offset

    def read(self, view: memoryview, read: Callable[[int, int, memoryview], None]) -> None:
        """Its bytes, by a function that fills a view from a file's offset.

        They are read from the source, whose pages are mostly in memory: its own are on the disk. That is as good while
        the source has its times: each write sets them, and one by a mapping, too, for the clone made its pages clean.
        """
        before = os.fstat(self._source)
        if time.time_ns() - max(before.st_mtime_ns, before.st_ctime_ns) > SETTLED_NS:
            read(self._source, self._offset, view)
            after = os.fstat(self._source)
            if (before.st_mtime_ns, before.st_ctime_ns) == (after.st_mtime_ns, after.st_ctime_ns):
                return
        read(self.fd, 0, view)

    def drop(self) -> None:
        """Leave nothing of it, unless somebody has taken it over."""
        if self.fd >= 0:
            os.close(self.fd)
            with contextlib.suppress(OSError):
                os.unlink(self.path)

    def take_over(self) -> int:
        """Its descriptor, for who gives it a name."""
        fd, self.fd = self.fd, -1
        return fd


class Reflinks:
    """Makes clones below a folder, and remembers which disks share nothing with it. Safe to use from all threads."""

    def __init__(self) -> None:
        self._apart: set[int] = set()

    def clone(self, source: int, offset: int, size: int, path: str) -> Clone | None:
        """A part of an open file as a new read-only file; None where nothing can be shared. Raises OSError."""
        if not may_share(offset, size) or (disk := os.fstat(source).st_dev) in self._apart:
            return None
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o440)
        clone = Clone(path, fd, source, offset)
        if share(source, offset, size, clone.fd, 0):
            return clone
        clone.drop()
        if offset == 0:  # the end of a file may be refused for its length alone
            self._apart.add(disk)
        return None
