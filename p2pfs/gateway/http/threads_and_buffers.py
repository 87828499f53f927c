"""The native threads and the memory through which the gateway passes the bodies that the node does not handle."""

import contextlib
import functools
import mmap
import os
from collections.abc import Callable, Iterator

from p2pfs import green
from p2pfs.net.bulk_tls import BodyThreads
from p2pfs.net.framed_socket import THREAD_BYTES
from p2pfs.net.pacing.spool import Spool, SpoolLimits
from p2pfs.protocol.wire import MAX_BLOCK

THREADS = min(16, max(4, os.cpu_count() or 1))
LARGE_BUFFERS = 12
SMALL_BYTES = 64 * 1024

# A mapping takes memory only where it was written. Using it again saves the page faults of a new one.
_free = [mmap.mmap(-1, MAX_BLOCK, mmap.MAP_PRIVATE) for _ in range(LARGE_BUFFERS)]


@functools.cache
def _pool(name: str) -> green.NativePool:
    return green.NativePool(name, THREADS)


BODY_THREADS = BodyThreads(lambda *job: _pool("body").run(*job), THREADS)
"""Copy large bodies to and from the node. Unlike the other threads, they may wait for it."""
SPOOL = Spool(SpoolLimits(), lambda *job: _pool("compute").run(*job))
"""Holds what waits for this process's slow clients."""


def compute[**P, T](size: int, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function that processes `size` bytes, in a native thread if that is worth the switch."""
    return _pool("compute").run(work, *args, **kwargs) if size >= THREAD_BYTES else work(*args, **kwargs)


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
