"""Sparse files: what a file system keeps nothing for is neither read nor written."""

from __future__ import annotations

import errno
import os

_HEAD = 4096


def is_hole(fd: int, offset: int, length: int) -> bool:
    """True when the file has this range, all zeros, and the file system keeps nothing for it."""
    return 0 < length <= hole_bytes(fd, offset)


def hole_bytes(fd: int, offset: int) -> int:
    """For how many bytes of the file from there on the file system keeps nothing. What it cannot tell is no hole."""
    found = os.fstat(fd)
    if found.st_blocks * 512 >= found.st_size or offset >= found.st_size:
        return 0
    try:
        # Opened anew, as a search moves the position, and the descriptor's is that of whoever gave it to us.
        own = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return 0
    try:
        return os.lseek(own, offset, os.SEEK_DATA) - offset
    except OSError as error:
        return found.st_size - offset if error.errno == errno.ENXIO else 0  # no data from there to the end
    finally:
        os.close(own)


def is_zero(data: bytes | memoryview) -> bool:
    """True for zeros alone; others are mostly told by their first bytes."""
    head = bytes(data[:_HEAD])
    return head == bytes(len(head)) and bytes(data) == bytes(len(data))
