"""Disk space that is set aside for the ledger, so that objects can be read and deleted when the disk is full."""

import contextlib
import os
from pathlib import Path

from p2pfs.disks.reserved_space import allocate

RESERVE_BYTES = 16 * 1024**2
SLICE_BYTES = 256 * 1024
"""The amount released at a time. Whatever filled the disk may take any space that is not used immediately."""
TERM_RESERVE_BYTES = 1024**2
"""Never used for changes, because a node must write a new term before it can serve reads."""
WAL_BYTES = 4 * 1024**2


class LedgerReserve:
    """A preallocated file next to the ledger. It holds no data, and `refill` recreates it."""

    def __init__(self, ledger: Path) -> None:
        self._path = ledger.with_name(f"{ledger.name}.reserve")
        self._wal = ledger.with_name(f"{ledger.name}-wal")

    def writable_bytes(self) -> int:
        """Return how much the ledger can still write: the reserve plus the disk's free space."""
        return _size(self._path) + self.free_bytes()

    def is_needed(self) -> bool:
        """Return whether the disk is so full that the ledger is using the reserve, or is about to."""
        return self.free_bytes() < SLICE_BYTES or self.writable_bytes() < RESERVE_BYTES

    def free_bytes(self) -> int:
        """Return the disk's free space, or 0 if it cannot be determined."""
        try:
            disk = os.statvfs(self._path.parent)
        except OSError:
            return 0
        return disk.f_bavail * disk.f_frsize

    def release(self) -> bool:
        """Free one slice of the reserve. Return False if none is left."""
        size = _size(self._path)
        try:
            os.truncate(self._path, max(0, size - SLICE_BYTES))
        except OSError:
            return False
        return size > 0

    def refill(self) -> None:
        """Top up the reserve if the disk has twice the missing amount free. Call this from the writer thread.

        SQLite's WAL is preallocated too, because on a disk that root has filled, other users cannot use freed blocks.
        """
        if self._can_grow(self._path, RESERVE_BYTES):
            with contextlib.suppress(OSError):
                allocate(str(self._path), RESERVE_BYTES)
        if self._can_grow(self._wal, WAL_BYTES):
            with contextlib.suppress(OSError), open(os.open(self._wal, os.O_WRONLY), "wb") as file:
                os.posix_fallocate(file.fileno(), 0, WAL_BYTES)

    def _can_grow(self, path: Path, target_bytes: int) -> bool:
        return 0 < 2 * (target_bytes - _size(path)) <= self.free_bytes()


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0
