"""Flushes a downloaded file to disk as it grows, so that the client's final sync has little left to wait for."""

from __future__ import annotations

from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.blocks.io_jobs import flush

FLUSH_BYTES = 16 * 1024 * 1024
CACHED_BYTES = 256 * 1024 * 1024
"""Larger files are dropped from the page cache once flushed, so they evict nothing else and reuse the same few pages.
Fresh pages cost more than the file's SHA-256. Direct I/O would save more CPU time, but little elapsed time.
"""


class WriteBehind:
    """Runs one flush at a time, so that a slow disk gets fewer, larger flushes and blocks only one thread."""

    def __init__(self, local: LocalStore, fd: int, size: int) -> None:
        self._local = local
        self._fd = fd
        self._stays_cached = size <= CACHED_BYTES
        self._unflushed = 0
        self._is_flushing = False

    def wrote(self, count: int) -> None:
        """Record `count` more bytes in the page cache. May block for a flush. Raises NoSpace."""
        self._unflushed += count
        if self._unflushed >= FLUSH_BYTES and not self._is_flushing:
            self._unflushed, self._is_flushing = 0, True
            self._local.run(flush, self._fd, self._stays_cached)
            self._is_flushing = False
