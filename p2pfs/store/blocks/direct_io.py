"""Large blocks go between buffer and disk past the page cache, until somebody reads one for the second time.

To fill the cache with a block costs more CPU time than its SHA-256, and pushes out what other programs need. Most
blocks are written once and read rarely. Direct I/O pays only with buffers that are one piece of physical memory: a
request for 256 scattered pages takes a virtual disk two to six times as long.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
from collections.abc import Callable

from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.protocol.wire import MAX_BLOCK

MIN_BYTES = 256 * 1024
SECTOR_BYTES = 4096
HUGE_PAGE_BYTES = 2 * 1024 * 1024
REMEMBERED = 4096
"""Blocks that were read: at least so many are known again, at most twice as many."""


def new_buffer() -> memoryview:
    """Room for the largest block, in a huge page where the kernel has one. Raises OSError."""
    # A mapping, not a bytearray: malloc would keep and fragment freed megabytes. What is never touched takes no memory.
    mapped = mmap.mmap(-1, MAX_BLOCK + HUGE_PAGE_BYTES, mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):
        mapped.madvise(mmap.MADV_HUGEPAGE)
    return buffer_in(mapped)


def buffer_in(mapped: mmap.mmap) -> memoryview:
    """Another view of the buffer whose `obj` this is."""
    begin = -ctypes.addressof(ctypes.c_char.from_buffer(mapped)) % HUGE_PAGE_BYTES
    return memoryview(mapped)[begin : begin + MAX_BLOCK]


def write(fd: int, data: memoryview) -> int:
    """The begin of a file; how many bytes. The caller writes the rest, which may be all, and syncs. Raises OSError."""
    return _move(os.writev, fd, data)


def read(fd: int, into: memoryview) -> int:
    """As `write`, the other way."""
    return _move(os.readv, fd, into)


def _move(call: Callable[[int, list[memoryview]], int], fd: int, view: memoryview) -> int:
    if len(view) < MIN_BYTES or len(view) % SECTOR_BYTES:
        return 0
    try:
        fcntl.fcntl(fd, fcntl.F_SETFL, os.O_DIRECT)
        return call(fd, [view])
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP, errno.EFAULT):  # not on this disk, or with this memory
            raise
        return 0
    finally:
        fcntl.fcntl(fd, fcntl.F_SETFL, 0)


class Rereads:
    """Which blocks were read lately. For all threads: what a race loses costs one more read of the disk."""

    def __init__(self) -> None:
        self._newer: set[int] = set()
        self._older: set[int] = set()

    def is_again(self, block: Multihash) -> bool:
        """This one is read now; was it before?"""
        key = hash(block)
        is_known = key in self._newer or key in self._older
        if len(self._newer) >= REMEMBERED:
            self._older, self._newer = self._newer, set()
        self._newer.add(key)
        return is_known
