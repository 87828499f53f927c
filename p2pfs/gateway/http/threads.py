"""The gateway's native threads, which encrypt, decrypt and hash the large bodies that the node does not handle."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from p2pfs import green
from p2pfs.net.bulk_tls import TlsThreads

THREADS = min(16, max(4, os.cpu_count() or 1))
IN_THREAD_BYTES = 512 * 1024
P = ParamSpec("P")
T = TypeVar("T")


@functools.cache
def tls_threads() -> TlsThreads:
    """Return the threads that wait for clients, starting them on first use."""
    return TlsThreads(green.NativePool("tls", THREADS).run, THREADS)


@functools.cache
def hash_pool() -> green.NativePool:
    """Return the threads that only compute, starting them on first use."""
    return green.NativePool("hash", THREADS)


def compute(size: int, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function that processes `size` bytes, in a native thread if that is worth the switch."""
    return hash_pool().run(work, *args, **kwargs) if size >= IN_THREAD_BYTES else work(*args, **kwargs)
