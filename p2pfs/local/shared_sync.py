"""Lets the many small files of a download share one sync."""

import contextlib
import itertools
import os
import threading

lazy from p2pfs.base import syncfs

SINGLE_SYNCS = 128
"""So many are synced one by one, because `syncfs` also waits for all that other programs have written."""
MAX_SHARED_BYTES = 4 << 20
"""A larger file is synced at once, so that the disk works while the download goes on."""


class SharedSync:
    """Makes files and directories durable: at once, or with the next `flush`. Any thread may use it."""

    def __init__(self, folder: int) -> None:
        """`folder` must be open from before the first write to the last flush, which reports the errors in between."""
        self._folder = folder
        self._count = itertools.count(1)
        self._device: int | None = None
        """That of the folder, once syncs are shared."""
        self._is_due = False
        self._error: OSError | None = None
        self._lock = threading.Lock()

    def start(self, fd: int) -> None:
        """Start the write-back of a small file that will be synced on its own, so that a batch waits only once."""
        if self._device is None:
            with contextlib.suppress(OSError):
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def add(self, fd: int) -> bool:
        """Take a complete file or directory, and return whether it is durable already. Raises OSError."""
        if next(self._count) == SINGLE_SYNCS:
            with contextlib.suppress(OSError):
                if syncfs.is_supported(f"/proc/self/fd/{self._folder}"):
                    self._device = os.fstat(self._folder).st_dev
        if (st := os.fstat(fd)).st_dev == self._device and st.st_size <= MAX_SHARED_BYTES:
            self._is_due = True
            return False
        os.fsync(fd)
        return True

    def flush(self) -> None:
        """Make all that was added durable. Raises OSError, also ever after: the kernel reports a loss only once."""
        with self._lock:
            if self._is_due and self._error is None:
                self._is_due = False
                try:
                    syncfs.sync_file_system_of(self._folder)
                except OSError as error:
                    self._error = error
            if self._error is not None:
                raise self._error
