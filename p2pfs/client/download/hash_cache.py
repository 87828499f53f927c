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
MIN_AGE_NS = 60 * 10**9
"""Writes through a memory mapping can take half a minute to show in a file's timestamps."""
_ROW = struct.Struct(f"<QQqq{TAG_BYTES}s")
_MAGIC = b"p2pfs known files 1\n"


def content_tag(cid: CID, key: bytes = b"") -> bytes:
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
        self._next_rows: dict[int, tuple[int, int, int, bytes]] = {}
        """The rows to save for the next run."""
        self._cutoff_ns = 0
        self._device = -1

    def load(self, fd: int, may_record: bool) -> None:
        """Load the cache. `fd` is the directory; with `may_record`, it is touched to read the file system's clock."""
        self._device = os.fstat(fd).st_dev
        if may_record:
            self._cutoff_ns = clock_ns(fd) - MIN_AGE_NS
        data = memoryview(cache_dir.read(self._path))
        if data[: len(_MAGIC)] == _MAGIC and not (len(data) - len(_MAGIC)) % _ROW.size:
            self._rows = {inode: (*row,) for inode, *row in _ROW.iter_unpack(data[len(_MAGIC) :])}

    def has(self, st: os.stat_result, tag: bytes) -> bool:
        """Return whether the file is known to have this content."""
        row = st.st_size, st.st_mtime_ns, st.st_ctime_ns, tag
        if st.st_dev != self._device or self._rows.get(st.st_ino) != row:
            return False
        self._next_rows[st.st_ino] = row
        return True

    def add_if_stable(self, st: os.stat_result, tag: bytes) -> None:
        """Record the content of a file that was read after `st` was taken, unless it changed recently."""
        if st.st_ctime_ns < self._cutoff_ns and st.st_dev == self._device:
            self.add(st, tag)

    def add(self, st: os.stat_result, tag: bytes) -> None:
        """Like `add_if_stable`, but unconditional, for a file that no other process could write to."""
        if max(abs(st.st_mtime_ns), abs(st.st_ctime_ns)) < 1 << 63:  # a row holds the years 1678 to 2262
            self._next_rows[st.st_ino] = st.st_size, st.st_mtime_ns, st.st_ctime_ns, tag

    def save(self, before_ns: int | None = None) -> None:
        """Write the cache, omitting files that changed at or after `before_ns`."""
        rows = (
            _ROW.pack(inode, *row) for inode, row in self._next_rows.items() if before_ns is None or row[2] < before_ns
        )
        cache_dir.write(self._path, None if self._next_rows == self._rows else _MAGIC + b"".join(rows))


def clock_ns(fd: int) -> int:
    """Return the current time at the file system's clock and granularity, or 0 if `fd` does not show it."""
    with contextlib.suppress(OSError):
        st = os.fstat(fd)
        os.utime(fd, ns=(st.st_atime_ns, st.st_mtime_ns))
        st = os.fstat(fd)
        # FAT and exFAT have no ctime and repeat the mtime, in steps of 10 ms or more, so a write can go unnoticed.
        if st.st_ctime_ns != st.st_mtime_ns or st.st_ctime_ns % 10_000_000:
            return st.st_ctime_ns
    return 0
