"""The gateway's native threads, which encrypt, decrypt and hash the large bodies that the node does not handle."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from p2pfs import green
from p2pfs.net.bulk_tls import BodyThreads
from p2pfs.net.framed_socket import THREAD_BYTES
from p2pfs.net.pacing.spool import Spool, SpoolLimits

THREADS = min(16, max(4, os.cpu_count() or 1))
P = ParamSpec("P")
T = TypeVar("T")


@functools.cache
def _pool(name: str) -> green.NativePool:
    return green.NativePool(name, THREADS)


BODY_THREADS = BodyThreads(lambda *job: _pool("body").run(*job), THREADS)
"""Copy large bodies to and from the node. Unlike the other threads, they may wait for it."""
SPOOL = Spool(SpoolLimits(), lambda *job: _pool("compute").run(*job))
"""Holds what waits for this process's slow clients."""


def compute(size: int, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function that processes `size` bytes, in a native thread if that is worth the switch."""
    return _pool("compute").run(work, *args, **kwargs) if size >= THREAD_BYTES else work(*args, **kwargs)
