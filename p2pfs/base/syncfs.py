"""Syncs a whole file system with one call, and knows where that works. Also writes back the pages of one file."""

import ctypes
import os
import re

_LIBC = ctypes.CDLL(None, use_errno=True)
_FULL_SYNC = {
    0xEF53: "ext4", 0x58465342: "xfs", 0x9123683E: "btrfs", 0xF2F52010: "f2fs", 0x2FC12FC1: "zfs",
    0xCA451A4E: "bcachefs", 0x794C7630: "overlay", 0x01021994: "tmpfs",
}
"""File systems with a working syncfs, by `f_type` of statfs(2). Overlay forwards each sync to its upper layer."""
_WAIT_WRITE_AND_WAIT = 7
"""All three flags of sync_file_range(2)."""


def full_sync_type(path: str | int) -> str | None:
    """Return the file system type of a path or descriptor, if `syncfs` is known to reach its disk. Raises OSError."""
    statfs = (ctypes.c_ulong * 32)()  # larger than struct statfs, whose first field is f_type
    has_failed = _LIBC.fstatfs(path, statfs) if isinstance(path, int) else _LIBC.statfs(os.fsencode(path), statfs)
    if has_failed:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)
    return _FULL_SYNC.get(statfs[0] & 0xFFFFFFFF)


def is_supported(path: str) -> bool:
    """Return whether `syncfs` reaches the disk at `path` and reports write errors, as from Linux 5.8. Raises OSError.
    """
    return full_sync_type(path) is not None and [*map(int, re.findall(r"\d+", os.uname().release)[:2])] >= [5, 8]


def sync_file_system_of(fd: int) -> None:
    """Make all writes to a file system durable, and report the write errors since `fd` was opened. Raises OSError."""
    if _LIBC.syncfs(fd):  # `os.sync` waits for every disk of the machine and reports no errors
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def write_back(fd: int) -> None:
    """Write a file's dirty pages. Unlike fsync, it makes nothing durable, and is free without any. Raises OSError."""
    if _LIBC.sync_file_range(fd, ctypes.c_int64(0), ctypes.c_int64(0), _WAIT_WRITE_AND_WAIT):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
