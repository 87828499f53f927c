"""The gateway's native threads, which decrypt and hash the large uploads that the node cannot read itself."""

from __future__ import annotations

import functools
import os

from p2pfs import green
from p2pfs.net.bulk_tls import TlsThreads

THREADS = min(16, max(4, os.cpu_count() or 1))


@functools.cache
def tls_threads() -> TlsThreads:
    """Return the threads that wait for clients, starting them on first use."""
    return TlsThreads(green.NativePool("tls", THREADS).run, THREADS)


@functools.cache
def hash_pool() -> green.NativePool:
    """Return the threads that only compute, starting them on first use."""
    return green.NativePool("hash", THREADS)
