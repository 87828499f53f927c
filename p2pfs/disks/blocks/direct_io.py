"""Reads and writes large blocks with direct I/O, bypassing the page cache until a block is read a second time.

Caching a block costs more CPU time than its SHA-256 and evicts other programs' data, and most blocks are written once
and rarely read. Direct I/O only pays off with physically contiguous buffers: a request for 256 scattered pages takes
two to six times as long on a virtual disk.
"""

import contextlib
import errno
import fcntl
import mmap
import os
from collections.abc import Callable, Iterable, Iterator

from p2pfs.base.buffer_reuse import Spares
from p2pfs.disks.device_reads import address_of
from p2pfs.protocol.wire import MAX_BLOCK

MIN_BYTES = 256 * 1024
SECTOR_BYTES = 4096
HUGE_PAGE_BYTES = 2 * 1024 * 1024


def new_buffer(is_huge: bool = True) -> memoryview:
    """Allocate a buffer for the largest block, with `is_huge` in a huge page if one is available. Raises OSError."""
    # Use mmap, not a bytearray: malloc would retain and fragment freed megabytes. Untouched pages take no memory.
    mapped = mmap.mmap(-1, MAX_BLOCK + HUGE_PAGE_BYTES, mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):
        mapped.madvise(mmap.MADV_HUGEPAGE if is_huge else mmap.MADV_NOHUGEPAGE)
    return buffer_in(mapped)


def buffer_in(mapped: mmap.mmap) -> memoryview:
    """Return a new view of the buffer whose `obj` is `mapped`."""
    begin = -address_of(mapped) % HUGE_PAGE_BYTES
    return memoryview(mapped)[begin : begin + MAX_BLOCK]


class SpareBuffers:
    """Lends buffers, and keeps a few for reuse. Thread-safe."""

    def __init__(self, most: int, is_huge: bool = True) -> None:
        self._spare = Spares[memoryview](most)
        self._is_huge = is_huge

    @contextlib.contextmanager
    def borrowed(self) -> Iterator[memoryview]:
        """Yield a buffer. After an error it is not used again: a stalled job may still write to it."""
        buffer = self._spare.take() or new_buffer(self._is_huge)
        yield buffer
        self._spare.add(buffer)


class AlignedCopies:
    """Copies blocks into memory that allows direct I/O, and keeps some of it for reuse. Thread-safe."""

    SLOT_BYTES = MAX_BLOCK // 2
    """The size of a default leaf."""

    def __init__(self, most: int) -> None:
        self._spare = Spares[memoryview](most)

    def copy(self, data: memoryview) -> memoryview:
        """Return a copy of a block. One that is small, or larger than a default leaf, gets ordinary memory."""
        if not MIN_BYTES <= len(data) <= self.SLOT_BYTES:
            return memoryview(bytes(data))
        if (slot := self._spare.take()) is None:
            slot = (buffer := new_buffer())[: self.SLOT_BYTES]
            self._spare.add(buffer[self.SLOT_BYTES :])
        slot[: len(data)] = data
        return slot[: len(data)]

    def recycle(self, copies: Iterable[memoryview]) -> None:
        """Take back copies that nothing reads any more."""
        for copy in copies:
            if isinstance(copy.obj, mmap.mmap):
                start = address_of(copy) - address_of(copy.obj)
                self._spare.add(memoryview(copy.obj)[start : start + self.SLOT_BYTES])


def align(buffer: memoryview, used_bytes: int, blocks: list[memoryview]) -> list[memoryview]:
    """Move blocks within their buffer to addresses that allow direct I/O, if that helps, and return their new views.

    The blocks must lie in order in the first `used_bytes`. Everything else in the buffer is overwritten.
    """
    if not any(map(_is_eligible, blocks)) or used_bytes + SECTOR_BYTES * len(blocks) > len(buffer):
        return blocks
    moved, start = [], len(buffer)
    for block in reversed(blocks):  # each moves toward the end, and so overwrites none that has yet to move
        start = (start - len(block)) // SECTOR_BYTES * SECTOR_BYTES
        moved.append(buffer[start : start + len(block)])
        moved[-1][:] = block
    return moved[::-1]


def _is_eligible(view: memoryview) -> bool:
    return len(view) >= MIN_BYTES and not len(view) % SECTOR_BYTES


def write(fd: int, data: memoryview) -> int:
    """Write the start of a file with direct I/O and return the byte count, which may be 0. Raises OSError.

    The caller writes the rest and syncs.
    """
    return _transfer(os.writev, fd, data)


def read(fd: int, into: memoryview) -> int:
    """Read the start of a file with direct I/O and return the byte count, which may be 0. Raises OSError."""
    return _transfer(os.readv, fd, into)


def _transfer(call: Callable[[int, list[memoryview]], int], fd: int, view: memoryview) -> int:
    if not _is_eligible(view):
        return 0
    try:
        fcntl.fcntl(fd, fcntl.F_SETFL, os.O_DIRECT)
        return call(fd, [view])
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP, errno.EFAULT):  # unsupported disk or buffer
            raise
        return 0
    finally:
        fcntl.fcntl(fd, fcntl.F_SETFL, 0)
