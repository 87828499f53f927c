"""The default cache of an open file. fsspec's own have one block size, which suits either parquet or CSV."""

import os
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial

from fsspec.caching import BaseCache

from p2pfs.base.thread_pool import ThreadPool

MIN_BYTES, MAX_BYTES = 256 << 10, 16 << 20


class ReadAhead(BaseCache):  # type: ignore[misc]
    """Holds one window. While the file is read in order, windows grow, and a thread fetches the next."""

    def __init__(self, fetcher: Callable[[int, int], bytes], size: int) -> None:
        super().__init__(MIN_BYTES, fetcher, size)
        self.blocksize: int = MIN_BYTES
        self.end = 0
        """That of the window."""
        self._data = b""
        self._next: Future[bytes] | None = None
        self._pool, self._pid = ThreadPool(1, "read-ahead"), os.getpid()

    def _fetch(self, start: int | None, stop: int | None) -> bytes:
        start, stop, _ = slice(start, stop).indices(self.size)
        pieces = []
        while start < stop:
            if not self.end - len(self._data) <= start < self.end:
                self._move(start, stop)
            pieces.append(self._data[(at := start - self.end + len(self._data)) : at + stop - start])
            start += len(pieces[-1])
        return b"".join(pieces)

    def _move(self, start: int, stop: int) -> None:
        if self._pid != os.getpid():  # the thread has stayed in the parent
            self._pool, self._pid, self._next = ThreadPool(1, "read-ahead"), os.getpid(), None
        is_in_order = bool(self._data) and start == self.end
        ahead, self._next, self._data = self._next, None, b""
        self.blocksize = min(4 * self.blocksize, MAX_BYTES) if is_in_order else MIN_BYTES
        if ahead is not None and is_in_order:
            self._data = ahead.result()
        else:
            self._data = self.fetcher(start, max(stop, start + self.blocksize))
        self.end = start + len(self._data)
        self.total_requested_bytes += len(self._data)
        if is_in_order and self.end < self.size:
            self._next = self._pool.submit(partial(self.fetcher, self.end, self.end + self.blocksize))
