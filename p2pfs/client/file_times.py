"""Says when a file's times prove that it has not changed. The caches of stores and of downloads both depend on this.

The proof needs three things:

1. The same file. An inode number is unique only within a file system or subvolume, and two of those can give equal
   times to files that are written within one tick of the clock. So a cache names the file system, by `trusted_id`.
2. A file system on which every write sets the ctime, which no user can set back. See `TRUSTED_TYPES`.
3. No write that shares the times of the last one. See `MIN_AGE_NS` in `user_cache.py`, and `expose_mapped_writes`.
"""

import contextlib
import fcntl
import os

from p2pfs.base import syncfs

TRUSTED_TYPES = frozenset({"ext4", "xfs", "btrfs", "f2fs", "zfs"})
"""The files of all other types are read each time. For example:

- tmpfs never notices most writes through a memory map, and an overlay may lie on a tmpfs.
- NFS, SMB and FUSE answer from cached attributes, and another machine may hold writes that the server has not seen.
- FAT has no ctime, and images such as SquashFS are often built with fixed times.
"""
_FS_IOC_GETFSUUID, _FSUUID_BYTES = 0x80111500, 17


def trusted_id(fd: int) -> bytes | None:
    """Return what identifies the file system or subvolume of an open file, or None if its times prove nothing.

    The device number would not do: a restart can change it, and the next disk that is mounted can get it.
    """
    try:
        kind = syncfs.full_sync_type(fd)
        if kind not in TRUSTED_TYPES:
            return None
        return f"{kind} {os.fstatvfs(fd).f_fsid:x} {_uuid(fd).hex()}".encode()
    except OSError:
        return None


def _uuid(fd: int) -> bytes:
    """On XFS and F2FS, `f_fsid` is only the device number. Linux 6.9 and later also tell their UUID."""
    with contextlib.suppress(OSError):
        return fcntl.ioctl(fd, _FS_IOC_GETFSUUID, bytes(_FSUUID_BYTES))
    return b""


def expose_mapped_writes(fd: int) -> bool:
    """Make the next write through any memory map of a file set its times. Return False if that has failed.

    Only the first write to a clean page sets them, so this writes the dirty pages back. Call it before reading.
    """
    try:
        syncfs.write_back(fd)
    except OSError:
        return False
    return True
