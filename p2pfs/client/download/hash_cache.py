"""Caches the content hashes of local files, so that an update need not reread them all.

A file counts as unchanged if its inode, size, mtime and ctime are the same: every write sets ctime, and users cannot
set it back. Where this could be wrong, nothing is cached and the file is read. There is one file per directory in the
user's cache; losing it only slows down the next update.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import struct

from p2pfs.client.download import cache_dir
from p2pfs.core.ipld.cid import CID

TAG_BYTES = 36
"""Length of a tag, which is a zero-padded binary CID. Longer values are hashed."""
UNTOLD = b"mode and time"
"""Marks files from a node that may be too old to report modes and times."""
SETTLED_NS = 60 * 10**9
"""Writes through a memory mapping can take half a minute to show in a file's timestamps."""
_ROW = struct.Struct(f"<QQqq{TAG_BYTES}s")
_HEAD = b"p2pfs known files 1\n"


def tag_of(cid: CID, key: bytes = b"") -> bytes:
    """Return a tag that identifies the content of a CID, or its plaintext under a key."""
    name = cid.encode() + key
    if len(name) <= TAG_BYTES:
        return name.ljust(TAG_BYTES, b"\0")
    return hashlib.blake2b(name, digest_size=TAG_BYTES).digest()


class HashCache:
    """The cached hashes of the files below one directory."""

    def __init__(self, folder: str) -> None:
        self._path = cache_dir.path_for(folder, "files")
        self._rows: dict[int, tuple[int, int, int, bytes]] = {}
        self._still: dict[int, tuple[int, int, int, bytes]] = {}
        """The rows to save for the next run."""
        self._old_ns = 0
        self._device = -1

    def load(self, fd: int, may_learn: bool) -> None:
        """Load the cache. `fd` is the directory; with `may_learn`, it is touched to read the file system's clock."""
        self._device = os.fstat(fd).st_dev
        if may_learn:
            self._old_ns = clock_ns(fd) - SETTLED_NS
        data = memoryview(cache_dir.read(self._path))
        if data[: len(_HEAD)] == _HEAD and not (len(data) - len(_HEAD)) % _ROW.size:
            self._rows = {inode: (*row,) for inode, *row in _ROW.iter_unpack(data[len(_HEAD) :])}

    def has(self, found: os.stat_result, tag: bytes) -> bool:
        """Return whether the file is known to have this content."""
        row = found.st_size, found.st_mtime_ns, found.st_ctime_ns, tag
        if found.st_dev != self._device or self._rows.get(found.st_ino) != row:
            return False
        self._still[found.st_ino] = row
        return True

    def learn(self, found: os.stat_result, tag: bytes) -> None:
        """Record the content of a file that was read after `found` was taken, unless it changed recently."""
        if found.st_ctime_ns < self._old_ns and found.st_dev == self._device:
            self.add(found, tag)

    def add(self, found: os.stat_result, tag: bytes) -> None:
        """Like `learn`, but unconditional, for a file that no other process could write to."""
        self._still[found.st_ino] = found.st_size, found.st_mtime_ns, found.st_ctime_ns, tag

    def save(self, before_ns: int | None = None) -> None:
        """Write the cache, omitting files that changed at or after `before_ns`."""
        rows = (
            _ROW.pack(inode, *row) for inode, row in self._still.items() if before_ns is None or row[2] < before_ns
        )
        cache_dir.write(self._path, None if self._still == self._rows else _HEAD + b"".join(rows))


def clock_ns(fd: int) -> int:
    """Return the current time at the file system's clock and granularity, or 0 if `fd` cannot be touched."""
    with contextlib.suppress(OSError):
        found = os.fstat(fd)
        os.utime(fd, ns=(found.st_atime_ns, found.st_mtime_ns))
        return os.fstat(fd).st_ctime_ns
    return 0
