"""Shares data between files with reflinks, on file systems that support them (XFS, Btrfs).

Shared ranges are copy-on-write: a later change to one file does not affect the other.
"""

import contextlib
import fcntl
import os
import struct
import time
from collections.abc import Callable

from p2pfs.protocol.wire import MAX_SMALL

_FICLONERANGE = 0x4020940D  # ioctl_ficlonerange(2)
_RANGE = struct.Struct("=qQQQ")
ALIGNMENT = 4096
"""The required alignment of a shared range. Ranges up to MAX_SMALL are not shared, since copying is as fast."""
SAME_TIMESTAMP_NS = 10**9
"""Two writes within this interval may leave a file with the same timestamps."""


def can_reflink(offset: int, size: int) -> bool:
    """Return whether a range is aligned and large enough to try a reflink."""
    return size > MAX_SMALL and offset % ALIGNMENT == 0


def reflink_range(source: int, offset: int, size: int, target: int, target_offset: int) -> bool:
    """Reflink a range of one open file into another. Return False, with nothing changed, if that is not possible."""
    try:
        fcntl.ioctl(target, _FICLONERANGE, _RANGE.pack(source, offset, size, target_offset))
    except OSError:  # different file systems, no reflink support, or an unsuitable range
        return False
    return True


class Clone:
    """A new file that shares a range of a user's file. Later changes to that file do not affect it."""

    def __init__(self, path: str, fd: int, source: int, offset: int) -> None:
        self.path = path
        self.fd = fd
        self._source = source
        self._offset = offset

    def read(self, view: memoryview, read: Callable[[int, int, memoryview], None]) -> None:
        """Read the clone's data with `read`, a function that fills a view from an offset in a file.

        The source is preferred because its pages are usually cached, while the clone's are only on disk. This is safe
        while the source's timestamps are unchanged. Every write updates them, even through a mapping, because cloning
        left the pages clean.
        """
        before = os.fstat(self._source)
        if time.time_ns() - max(before.st_mtime_ns, before.st_ctime_ns) > SAME_TIMESTAMP_NS:
            read(self._source, self._offset, view)
            after = os.fstat(self._source)
            if (before.st_mtime_ns, before.st_ctime_ns) == (after.st_mtime_ns, after.st_ctime_ns):
                return
        read(self.fd, 0, view)

    def drop(self) -> None:
        """Close and delete the clone, unless `detach` was called."""
        if self.fd >= 0:
            os.close(self.fd)
            with contextlib.suppress(OSError):
                os.unlink(self.path)

    def detach(self) -> int:
        """Return the descriptor and pass ownership of the file to the caller."""
        fd, self.fd = self.fd, -1
        return fd


class Reflinks:
    """Creates clones, and remembers the devices from which the store cannot reflink. Thread-safe."""

    def __init__(self) -> None:
        self._unsupported_devices: set[int] = set()

    def clone(self, source: int, offset: int, size: int, path: str) -> Clone | None:
        """Clone a range of an open file into a new read-only file, or return None if not possible. Raises OSError."""
        if not can_reflink(offset, size) or (device := os.fstat(source).st_dev) in self._unsupported_devices:
            return None
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o440)
        clone = Clone(path, fd, source, offset)
        if reflink_range(source, offset, size, clone.fd, 0):
            return clone
        clone.drop()
        if offset == 0:  # a file's last range may be rejected only because of its length
            self._unsupported_devices.add(device)
        return None
