"""Remembers the link of each file that was stored from a path, so that the next store need not read it.

**Invariant.** A link is used only for a file with the same inode, size, mtime and ctime. Every write sets the ctime,
and no user can set it back.

**Race.** A file is read, and then written within the same tick of the clock, so that its times stay. Therefore a file
is not remembered if it had changed shortly before it was read. git has the same rule.

Each row has a checksum, so a damaged cache only costs time. There is one SQLite file for each path in the user's cache.
"""

import contextlib
import os
import sqlite3
import time
from typing import NamedTuple
from urllib.parse import quote

from xxhash import xxh3_128_digest

from p2pfs.client import user_cache
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.import_profile import Profile

_INODE_MASK = (1 << 63) - 1
_MEMORY_KIB = 4 * 1024
_SCHEMA = "CREATE TABLE files (inode INTEGER PRIMARY KEY, cid BLOB, tsize INTEGER, checksum BLOB)"
_INSERT = "INSERT OR REPLACE INTO files VALUES (?, ?, ?, ?)"


class FileState(NamedTuple):
    """What identifies the content of a file. It takes a third of the memory of its `stat_result`."""

    inode: int
    size: int
    mtime_ns: int
    ctime_ns: int

    @classmethod
    def of(cls, info: os.stat_result) -> FileState:
        """Take the fields."""
        return cls(info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns)


def temporary_database() -> sqlite3.Connection:
    """Return a database that moves from memory to a nameless file as it grows."""
    database = sqlite3.connect("")
    database.executescript(f"PRAGMA journal_mode = OFF; PRAGMA cache_size = -{_MEMORY_KIB}")
    return database


class KnownFiles:
    """The cache of one path. Only what is looked up or added before `close` stays in it."""

    def __init__(self, path: bytes, profile: Profile, keeps_attributes: bool, is_ignored: bool) -> None:
        """If `is_ignored`, what is known is forgotten."""
        self._path = user_cache.path_for(os.fsdecode(path), "links")
        self._options = f"{profile.chunker} {profile.hash_code} {keeps_attributes}".encode()
        self._old: sqlite3.Connection | None = None
        if not is_ignored:
            with contextlib.suppress(sqlite3.Error):
                self._old = sqlite3.connect(f"file:{quote(os.fsencode(self._path))}?mode=ro&immutable=1", uri=True)
        self._new = temporary_database()
        self._new.execute(_SCHEMA)
        self._count = 0

    def link(self, info: os.stat_result) -> DagLink | None:
        """Return the link of a file that has not changed."""
        if self._old is None:
            return None
        inode = info.st_ino & _INODE_MASK
        with contextlib.suppress(sqlite3.Error, TypeError, ValueError):
            cid, tsize, checksum = self._old.execute(
                "SELECT cid, tsize, checksum FROM files WHERE inode = ?", (inode,)
            ).fetchone()
            if checksum == self._checksum(FileState.of(info), cid, tsize):
                self._insert(inode, cid, tsize, checksum)
                return DagLink(CID.decode(cid), info.st_size, tsize)
        return None

    @staticmethod
    def settled_state(info: os.stat_result) -> FileState | None:
        """Return a file's state if any write from now on will show in its times. Ask before reading it."""
        is_old = info.st_ctime_ns < time.time_ns() - user_cache.MIN_AGE_NS
        return FileState.of(info) if is_old and info.st_size > 0 and user_cache.has_ctime(info) else None

    def add(self, state: FileState, link: DagLink) -> None:
        """Remember what was read of a file with this `settled_state`."""
        if link.size == state.size:  # not so in /sys, whose files also change without a trace
            cid = link.cid.encode()
            self._insert(state.inode & _INODE_MASK, cid, link.tsize, self._checksum(state, cid, link.tsize))

    def _insert(self, *row: object) -> None:
        with contextlib.suppress(sqlite3.Error):
            self._new.execute(_INSERT, row)
            self._count += 1

    def _checksum(self, state: FileState, cid: bytes, tsize: int) -> bytes:
        return xxh3_128_digest(b"%s %d %d %d %d %d %s" % (self._options, *state, tsize, cid))

    def close(self, is_complete: bool) -> None:
        """Save the cache. Unless the scan `is_complete`, the files that it has not reached stay known."""
        with contextlib.suppress(sqlite3.Error), contextlib.closing(self._new):
            if self._old is not None:
                with contextlib.suppress(sqlite3.Error), contextlib.closing(self._old):
                    rest = () if is_complete else self._old.execute("SELECT * FROM files")
                    self._new.executemany("INSERT OR IGNORE INTO files VALUES (?, ?, ?, ?)", rest)
            self._new.commit()
            if self._count:
                user_cache.replace(self._path, self._copy_to)
            elif is_complete:
                with contextlib.suppress(OSError):
                    os.unlink(self._path)

    def _copy_to(self, path: str) -> None:
        with contextlib.closing(sqlite3.connect(path)) as copy:
            copy.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
            self._new.backup(copy)
