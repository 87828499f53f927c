"""Reads or writes several ranges of a file in one system call, with direct I/O. Functions raise OSError.

Direct I/O moves whole pages between aligned addresses. A large block in an aligned buffer is moved in place. All else
goes through a scratch buffer: headers, small blocks, and the end of each large one.
"""

import errno
import mmap
import os
from collections.abc import Callable, Sequence

from p2pfs.disks.device_reads import PAGE_BYTES, address_of, set_direct, whole_pages
from p2pfs.disks.packs.pack_format import LARGE_BYTES

Range = tuple[int, memoryview]
"""An offset in the file, and the memory for the bytes from there."""
_Transfer = Callable[[int, list[memoryview], int], int]
MAX_VECTORS = 1024
"""IOV_MAX."""
MAX_EXTENT_BYTES = 4 * 1024 * 1024
"""On a full Btrfs, compaction has to move all of an extent with the space of its reserve."""


class _Pages:
    """The pages from the first of some ascending ranges to the last."""

    def __init__(self, ranges: Sequence[Range]) -> None:
        self.start, self.end = ranges[0][0] // PAGE_BYTES * PAGE_BYTES, ranges[-1][0] + len(ranges[-1][1])
        # Untouched pages take no memory.
        scratch = memoryview(mmap.mmap(-1, whole_pages(self.end) - self.start, mmap.MAP_PRIVATE))
        self.vectors: list[memoryview] = []
        self.copies: list[tuple[memoryview, memoryview]] = []
        """Parts of the ranges, each with its place in the scratch buffer."""
        done = 0
        for offset, view in ranges:
            at = offset - self.start
            body = len(view) // PAGE_BYTES * PAGE_BYTES if len(view) >= LARGE_BYTES and not at % PAGE_BYTES else 0
            in_place = body if body and _is_aligned(view) else 0
            if body:
                self.vectors += scratch[done:at], view[:body] if in_place else scratch[at : at + body]
                done = at + body
            self.copies.append((view[in_place:], scratch[at + in_place : at + len(view)]))
        self.vectors = [it for it in (*self.vectors, scratch[done:]) if it]


def _transfer(call: _Transfer, fd: int, vectors: list[memoryview], span: range, most_vectors: int = MAX_VECTORS) -> int:
    """Move a span of the file, and return the offset at which the file has ended, or else the span's end or more."""
    at = span.start
    while at < span.stop and (count := _call_directly(call, fd, vectors[:most_vectors], at)):
        at += count
        while vectors and count >= len(vectors[0]):
            count -= len(vectors.pop(0))
        if count:
            vectors[0] = vectors[0][count:]
    return at


def _is_aligned(view: memoryview) -> bool:
    return not view.readonly and not address_of(view) % PAGE_BYTES


def _call_directly(call: _Transfer, fd: int, vectors: list[memoryview], at: int) -> int:
    try:
        return call(fd, vectors, at)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP, errno.EFAULT):
            raise
    set_direct(fd, False)  # the file system or the device has other rules
    return call(fd, vectors, at)


def _bypass_cache(fd: int) -> None:
    try:
        set_direct(fd, True)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP):
            raise


def read(fd: int, ranges: Sequence[Range], is_direct: bool) -> int:
    """Fill the ranges, and return the offset up to which they are valid."""
    if not is_direct:
        return _read_cached(fd, ranges)
    pages = _Pages(ranges)
    _bypass_cache(fd)
    end = _transfer(os.preadv, fd, pages.vectors, range(pages.start, pages.end))
    for view, scratch in pages.copies:
        view[:] = scratch
    return end


def _read_cached(fd: int, ranges: Sequence[Range]) -> int:
    """This needs no alignment, and so no scratch buffer, whose new pages would cost more than the read."""
    vectors, end = list[memoryview](), ranges[0][0]
    for offset, view in ranges:
        vectors += [memoryview(bytearray(offset - end)), view] if offset > end else [view]
        end = offset + len(view)
    return _transfer(os.preadv, fd, vectors, range(ranges[0][0], end))


def write(fd: int, ranges: Sequence[Range], separates_blocks: bool) -> None:
    """Write the pages of the ranges, with zeros between them.

    Btrfs makes an extent of each write, and frees only whole extents. There it `separates_blocks`.
    """
    pages = _Pages(ranges)
    for view, scratch in pages.copies:
        scratch[:] = view
    if separates_blocks:
        most = MAX_EXTENT_BYTES
        pages.vectors = [it[at : at + most] for it in pages.vectors for at in range(0, len(it), most)]
    _bypass_cache(fd)
    span, most_vectors = range(pages.start, pages.end), 1 if separates_blocks else MAX_VECTORS
    if _transfer(os.pwritev, fd, pages.vectors, span, most_vectors) < whole_pages(pages.end):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
