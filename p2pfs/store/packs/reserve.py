"""The file whose space and inode a compaction borrows on a full disk."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Callable
from posix import close  # the patched os.close makes another system call

from p2pfs.store.datadir import is_copy_on_write, write_all

FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
RESERVE_BYTES = 512 * 1024
COPY_ON_WRITE_BYTES = 20 * 1024 * 1024
"""Btrfs frees an extent only when all of it is cut off, and a whole pack may be one."""
PIECE_BYTES = RESERVE_BYTES // 8


class Reserve:
    """`packs/reserve`."""

    def __init__(self, folder: str) -> None:
        self._path = os.path.join(folder, "reserve")

    def lend_to(self, write: Callable[[], None]) -> None:
        """Call `write`, and while the disk is full, again with more of the reserve. Raises OSError."""
        has_lent = False
        try:
            while True:
                try:
                    return write()
                except OSError as error:
                    if error.errno not in FULL_ERRNOS or not self._shrink():
                        raise
                    has_lent = True
        finally:
            if has_lent:
                self.fill()

    def _shrink(self) -> bool:
        try:
            size = os.stat(self._path).st_size
        except FileNotFoundError:
            return False
        os.truncate(self._path, size - RESERVE_BYTES) if size > RESERVE_BYTES else os.unlink(self._path)
        return True

    def fill(self) -> None:
        """Set aside as much of its size as the disk has. Never raises."""
        with contextlib.suppress(OSError):
            fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK, 0o600)
            try:
                is_cow = is_copy_on_write(self._path)
                end = COPY_ON_WRITE_BYTES if is_cow else RESERVE_BYTES
                for offset in range(os.lseek(fd, 0, os.SEEK_END), end, PIECE_BYTES):
                    os.posix_fallocate(fd, offset, PIECE_BYTES)  # on Btrfs, each piece is an extent
                    if is_cow:  # ZFS reserves nothing for that call, and would compress zeros
                        write_all(fd, os.urandom(PIECE_BYTES))
            finally:
                close(fd)
