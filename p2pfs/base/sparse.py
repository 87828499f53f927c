"""Detects holes and zero runs, so that sparse files can be copied without reading or writing their holes."""

import errno
import os

_PROBE_BYTES = 4096


def is_hole(fd: int, offset: int, length: int) -> bool:
    """Return whether the range lies entirely within a hole of the file."""
    return 0 < length <= hole_bytes(fd, offset)


def hole_bytes(fd: int, offset: int) -> int:
    """Return the length of the hole at `offset`, or 0 if there is none or the file system cannot report it."""
    info = os.fstat(fd)
    if info.st_blocks * 512 >= info.st_size or offset >= info.st_size:
        return 0
    try:
        # Reopen the file: seeking would move the file position, which is shared with the descriptor's owner.
        private_fd = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return 0
    try:
        return os.lseek(private_fd, offset, os.SEEK_DATA) - offset
    except OSError as error:
        return info.st_size - offset if error.errno == errno.ENXIO else 0  # the hole extends to the end
    finally:
        os.close(private_fd)


def is_zero(data: bytes | memoryview) -> bool:
    """Return whether the data is all zeros. Checking the first bytes rejects most other data quickly."""
    head = bytes(data[:_PROBE_BYTES])
    return head == bytes(len(head)) and bytes(data) == bytes(len(data))
