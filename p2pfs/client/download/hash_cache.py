"""What files here were found to hold, so that an update need not read them all again.

A file has what it had then when its inode, size, time of change and `ctime` are the same: each write sets the last one,
and no user can set it back. Where that could be wrong, nothing is remembered, and the file is read. What is remembered
lies in the user's cache, one file for each folder; without it updates are slower, and no more.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import struct

from p2pfs.client.download import cache_dir
from p2pfs.core.ipld.cid import CID

TAG_BYTES = 36
"""A CID as it is, filled up with zeros; longer ones are hashed."""
UNTOLD = b"mode and time"
"""Marks what came from a node that may be too old to say what a file's mode and time are."""
SETTLED_NS = 60 * 10**9
"""A program that maps a file into its memory may write to it for half a minute before its times show that."""
_ROW = struct.Struct(f"<QQqq{TAG_BYTES}s")
_HEAD = b"p2pfs known files 1\n"


def tag_of(cid: CID, key: bytes = b"") -> bytes:
    """Stands for a content: that of a CID, or what a key makes of it."""
    name = cid.encode() + key
    if len(name) <= TAG_BYTES:
        return name.ljust(TAG_BYTES, b"\0")
    return hashlib.blake2b(name, digest_size=TAG_BYTES).digest()


class HashCache:
    """The files below one folder."""

    def __init__(self, folder: str) -> None:
        self._path = cache_dir.path_for(folder, "files")
        self._rows: dict[int, tuple[int, int, int, bytes]] = {}
        self._still: dict[int, tuple[int, int, int, bytes]] = {}
        """What is to be remembered from now on."""
        self._old_ns = 0
        self._device = -1

    def load(self, fd: int, may_learn: bool) -> None:
        """Read what is remembered. `fd`: the folder, whose own time is set to now: by the clock that its files have."""
        self._device = os.fstat(fd).st_dev
        if may_learn:
            self._old_ns = clock_ns(fd) - SETTLED_NS
        data = memoryview(cache_dir.read(self._path))
        if data[: len(_HEAD)] == _HEAD and not (len(data) - len(_HEAD)) % _ROW.size:
            self._rows = {inode: (*row,) for inode, *row in _ROW.iter_unpack(data[len(_HEAD) :])}

    def has(self, found: os.stat_result, tag: bytes) -> bool:
        """Is it sure to hold this content?"""
        row = found.st_size, found.st_mtime_ns, found.st_ctime_ns, tag
        if found.st_dev != self._device or self._rows.get(found.st_ino) != row:
            return False
        self._still[found.st_ino] = row
        return True

    def learn(self, found: os.stat_result, tag: bytes) -> None:
        """It was read, after `found` was asked for, and holds this."""
        if found.st_ctime_ns < self._old_ns and found.st_dev == self._device:
            self.add(found, tag)

    def add(self, found: os.stat_result, tag: bytes) -> None:
        """As `learn`, for a file that nobody else could write to."""
        self._still[found.st_ino] = found.st_size, found.st_mtime_ns, found.st_ctime_ns, tag

    def save(self, before_ns: int | None = None) -> None:
        """Remember; of files that changed from a time on nothing."""
        rows = (
            _ROW.pack(inode, *row) for inode, row in self._still.items() if before_ns is None or row[2] < before_ns
        )
        cache_dir.write(self._path, None if self._still == self._rows else _HEAD + b"".join(rows))


def clock_ns(fd: int) -> int:
    """Now, by the clock and in the steps that times of files have there; 0 where it may not be asked."""
    with contextlib.suppress(OSError):
        found = os.fstat(fd)
        os.utime(fd, ns=(found.st_atime_ns, found.st_mtime_ns))
        return os.fstat(fd).st_ctime_ns
    return 0
