"""Lends the memory through which a body passes between a client and the node."""

from __future__ import annotations

import contextlib
import mmap
from collections.abc import Iterator

from p2pfs.protocol.wire import MAX_BLOCK

LARGE_BUFFERS = 12
SMALL_BYTES = 64 * 1024

# A mapping takes memory only where it was written. Using it again saves the page faults of a new one.
_free = [mmap.mmap(-1, MAX_BLOCK, mmap.MAP_PRIVATE) for _ in range(LARGE_BUFFERS)]


@contextlib.contextmanager
def scratch(size: int) -> Iterator[memoryview]:
    """Lend up to `size` bytes, which hold another request's data. The borrower must not wait for a client.

    This never waits. If all large buffers are in use, it lends a small one.
    """
    if size <= SMALL_BYTES or not _free:
        yield memoryview(bytearray(min(size, SMALL_BYTES)))
        return
    buffer = _free.pop()
    try:
        yield memoryview(buffer)[:size]
    finally:
        _free.append(buffer)
