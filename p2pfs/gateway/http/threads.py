"""The gateway's native threads, which encrypt, decrypt and hash the large bodies that the node does not handle."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from p2pfs import green
from p2pfs.pacing.spool import Spool, SpoolLimits

THREADS = min(16, max(4, os.cpu_count() or 1))
IN_THREAD_BYTES = 512 * 1024
P = ParamSpec("P")
T = TypeVar("T")


@functools.cache
def hash_pool() -> green.NativePool:
    """Return the threads, starting them on first use. They never wait for a client."""
    return green.NativePool("hash", THREADS)


SPOOL = Spool(SpoolLimits(), lambda *job: hash_pool().run(*job))
"""Holds what waits for this process's slow clients."""


def compute(size: int, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function that processes `size` bytes, in a native thread if that is worth the switch."""
    return hash_pool().run(work, *args, **kwargs) if size >= IN_THREAD_BYTES else work(*args, **kwargs)
