"""A file that is fetched goes to the disk as it grows: the client syncs it at the end, and need not wait for all."""

from __future__ import annotations

from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.blocks.jobs import flush

FLUSH_BYTES = 16 * 1024 * 1024
CACHED_BYTES = 256 * 1024 * 1024
"""A larger file leaves the page cache once it is on the disk. So it pushes out nothing else, and fills the same few
pages again and again: fresh ones cost more than its SHA-256. Direct I/O saves more CPU time, but little waiting."""


class WriteBehind:
    """One flush at a time: a slow disk gets fewer and larger ones, and holds up one thread only."""

    def __init__(self, local: LocalStore, fd: int, size: int) -> None:
        self._local = local
        self._fd = fd
        self._stays_cached = size <= CACHED_BYTES
        self._unflushed = 0
        self._is_flushing = False

    def wrote(self, count: int) -> None:
        """So many bytes more are in the page cache; the caller may have to wait for a flush. Raises NoSpace."""
        self._unflushed += count
        if self._unflushed >= FLUSH_BYTES and not self._is_flushing:
            self._unflushed, self._is_flushing = 0, True
            self._local.run(flush, self._fd, self._stays_cached)
            self._is_flushing = False
