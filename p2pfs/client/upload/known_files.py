"""Remembers the link of each file that was stored from a path, so that the next store need not read it.

**Invariant.** A link is used only for a file with the same path, file system, inode, size, mtime and ctime, and only
where those times are proof (`client/file_times.py`).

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

from xxhash import xxh3_64_intdigest, xxh3_128_digest

from p2pfs import errors
from p2pfs.client import file_times, user_cache
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.import_profile import Profile
from p2pfs.local.tree_walk import opened

_MEMORY_KIB = 4 * 1024
_SCHEMA = "CREATE TABLE links_2 (key INTEGER PRIMARY KEY, cid BLOB, tsize INTEGER, checksum BLOB)"
"""The table's name holds the format's version. A cache of another version is not read, and is replaced."""
_INSERT = "INSERT OR REPLACE INTO links_2 VALUES (?, ?, ?, ?)"


class FileState(NamedTuple):
    """What identifies the content of a file."""

    path: bytes
    file_system: bytes
    inode: int
    size: int
    mtime_ns: int
    ctime_ns: int

    @classmethod
    def of(cls, path: bytes, file_system: bytes, info: os.stat_result) -> FileState:
        """Take the fields."""
        return cls(path, file_system, info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns)

    @property
    def key(self) -> int:
        """The number of its row. The checksum covers the whole state, so a collision only costs a read."""
        # A scan visits one directory after another, so the rows of each stay together, on few pages.
        folder = self.path.rpartition(b"/")[0]
        return (xxh3_64_intdigest(folder) >> 33 << 32) | (self.inode & 0xFFFFFFFF)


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
        self._file_systems: dict[int, bytes | None] = {}
        """The `trusted_id` of each device number."""

    def link(self, path: bytes, info: os.stat_result) -> DagLink | None:
        """Return the link of a file that has not changed."""
        if self._old is None:
            return None
        if info.st_dev not in self._file_systems:
            with contextlib.suppress(errors.NotFound, errors.Refused), opened(path) as fd:
                self._file_system_of(fd, os.fstat(fd))
        file_system = self._file_systems.get(info.st_dev)
        if file_system is None:
            return None
        state = FileState.of(path, file_system, info)
        key = state.key
        with contextlib.suppress(sqlite3.Error, TypeError, ValueError):
            cid, tsize, checksum = self._old.execute(
                "SELECT cid, tsize, checksum FROM links_2 WHERE key = ?", (key,)
            ).fetchone()
            if checksum == self._checksum(state, cid, tsize):
                self._insert(key, cid, tsize, checksum)
                return DagLink(CID.decode(cid), info.st_size, tsize)
        return None

    def watch(self, path: bytes, fd: int, info: os.stat_result) -> FileState | None:
        """Return an open file's state if any write from now on will show in its times. Call it before reading."""
        is_recent = info.st_ctime_ns >= time.time_ns() - user_cache.MIN_AGE_NS
        if is_recent or not info.st_size:
            return None
        file_system = self._file_system_of(fd, info)
        if file_system is None or not file_times.expose_mapped_writes(fd):
            return None
        return FileState.of(path, file_system, info)

    def _file_system_of(self, fd: int, info: os.stat_result) -> bytes | None:
        if info.st_dev not in self._file_systems:
            self._file_systems[info.st_dev] = file_times.trusted_id(fd)
        return self._file_systems[info.st_dev]

    def add(self, state: FileState, link: DagLink) -> None:
        """Remember what was read of a file for which `watch` has returned this state."""
        if link.size == state.size:
            cid = link.cid.encode()
            self._insert(state.key, cid, link.tsize, self._checksum(state, cid, link.tsize))

    def _insert(self, *row: object) -> None:
        with contextlib.suppress(sqlite3.Error):
            self._new.execute(_INSERT, row)
            self._count += 1

    def _checksum(self, state: FileState, cid: bytes, tsize: int) -> bytes:
        return xxh3_128_digest(b"%s\0%s\0%s\0%d %d %d %d %d %s" % (self._options, *state, tsize, cid))

    def close(self, is_complete: bool) -> None:
        """Save the cache. Unless the scan `is_complete`, the files that it has not reached stay known."""
        with contextlib.suppress(sqlite3.Error), contextlib.closing(self._new):
            if self._old is not None:
                with contextlib.suppress(sqlite3.Error), contextlib.closing(self._old):
                    rest = () if is_complete else self._old.execute("SELECT * FROM links_2")
                    self._new.executemany("INSERT OR IGNORE INTO links_2 VALUES (?, ?, ?, ?)", rest)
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
