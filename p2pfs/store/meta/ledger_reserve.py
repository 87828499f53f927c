"""Disk space that is set aside for the ledger, so that objects can be read and deleted when the disk is full."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

RESERVE_BYTES = 16 * 1024**2
SLICE_BYTES = 256 * 1024
"""Given up at a time: whatever filled the disk may take what is not used at once."""
LAST_BYTES = 1024**2
"""Never used for changes: a node has to write a new term before it can serve reads."""
WAL_BYTES = 4 * 1024**2


class Reserve:
    """A file beside the ledger. Losing it loses nothing: `refill` writes it again."""

    def __init__(self, ledger: Path) -> None:
        self._path = ledger.with_name(f"{ledger.name}.reserve")
        self._wal = ledger.with_name(f"{ledger.name}-wal")

    def room_bytes(self) -> int:
        """What the ledger can still write: the reserve, and what is free on the disk."""
        return _size(self._path) + self.free_bytes()

    def is_needed(self) -> bool:
        """Is the disk so full that the ledger draws on the reserve, or is about to?"""
        return self.free_bytes() < SLICE_BYTES or self.room_bytes() < RESERVE_BYTES

    def free_bytes(self) -> int:
        """Of the disk; 0 if it does not tell."""
        try:
            disk = os.statvfs(self._path.parent)
        except OSError:
            return 0
        return disk.f_bavail * disk.f_frsize

    def release(self) -> bool:
        """Give up a slice. False if there is none."""
        size = _size(self._path)
        try:
            os.truncate(self._path, max(0, size - SLICE_BYTES))
        except OSError:
            return False
        return size > 0

    def refill(self) -> None:
        """Take what is missing, if the disk has twice as much. In the thread that writes the ledger.

        SQLite's log gets its blocks in advance, too: where root has filled the disk, others get no freed block.
        """
        for path, wanted, flags in ((self._path, RESERVE_BYTES, os.O_CREAT), (self._wal, WAL_BYTES, 0)):
            if 0 < 2 * (wanted - _size(path)) <= self.free_bytes():
                with contextlib.suppress(OSError), open(os.open(path, os.O_WRONLY | flags, 0o600), "wb") as file:
                    os.posix_fallocate(file.fileno(), 0, wanted)


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0
