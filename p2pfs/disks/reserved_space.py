"""Files that hold space, and an inode, for the writes that make room on a full disk."""

import contextlib
import errno
import os
from collections.abc import Callable
from posix import close  # the patched os.close makes another system call

from p2pfs.disks.datadir import is_copy_on_write, write_all

FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
SLICE_BYTES = 512 * 1024
"""The amount lent at a time. Whatever filled the disk may take any space that is not used at once."""
PIECE_BYTES = 64 * 1024


def allocate(path: str, size: int) -> None:
    """Create or extend a file, so that cutting it frees space on any file system. Raises OSError when that is full."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK, 0o600)
    try:
        is_cow = is_copy_on_write(path)
        for offset in range(os.lseek(fd, 0, os.SEEK_END), size, PIECE_BYTES):
            os.posix_fallocate(fd, offset, length := min(PIECE_BYTES, size - offset))  # Btrfs frees whole extents
            if is_cow:  # ZFS reserves nothing for that call, and would compress zeros
                write_all(fd, os.urandom(length))
    finally:
        close(fd)


def _is_full(error: Exception) -> bool:
    return isinstance(error, OSError) and error.errno in FULL_ERRNOS


class Reserve:
    """A file without data. It is larger on a copy-on-write file system, where even an overwrite takes space."""

    def __init__(self, path: str, size_bytes: int, copy_on_write_bytes: int) -> None:
        self._path, self._size_bytes, self._copy_on_write_bytes = path, size_bytes, copy_on_write_bytes

    def lend_to[T](self, write: Callable[[], T], is_full: Callable[[Exception], bool] = _is_full) -> T:
        """Call `write`, and while its error says that the disk is full, again with more of the reserve."""
        has_lent = False
        try:
            while True:
                try:
                    return write()
                except Exception as error:
                    if not (is_full(error) and self._shrink()):
                        raise
                    has_lent = True
        finally:
            if has_lent:
                self.fill()

    def _shrink(self) -> bool:
        try:
            size = os.stat(self._path).st_size
            os.truncate(self._path, size - SLICE_BYTES) if size > SLICE_BYTES else os.unlink(self._path)
        except OSError:
            return False
        return True

    def fill(self) -> None:
        """Set aside as much of its size as the disk has. Never raises."""
        with contextlib.suppress(OSError):
            is_cow = is_copy_on_write(os.path.dirname(self._path))
            allocate(self._path, self._copy_on_write_bytes if is_cow else self._size_bytes)
