"""Preallocates space for the catalog, so that pins can be removed to free space on a completely full disk.

A change is written to SQLite's WAL and from there to the database file. Reusing preallocated pages in both allows
thousands of changes. A clean shutdown deletes the WAL, so there is also a reserve file, which the next start deletes.
A copy-on-write file system reuses no page, so there removals draw on that file.
"""

import contextlib
import os
import sqlite3
from collections.abc import Callable
from pathlib import Path

from p2pfs.disks.reserved_space import Reserve
from p2pfs.disks.sqlite_files import shrink

RESERVE_PAGES = 128
"""The number of free pages to keep in the database, and of WAL pages to fill before the WAL is reused."""
RESERVE_BYTES = 2 * 1024 * 1024
COPY_ON_WRITE_BYTES = 8 * 1024 * 1024
_PAGE_BYTES = 4096
_SPARE_PAGES = 16
"""The overhead of preallocation itself, in the WAL and its index."""
_MIN_PAGES = 16
"""Removing one pin needs at least this many pages."""


def reserve_space(db: sqlite3.Connection, path: Path) -> None:
    """Preallocate space in the database and its WAL, then for the reserve file, as far as the disk allows."""
    db.execute(f"PRAGMA wal_autocheckpoint = {RESERVE_PAGES}")
    with contextlib.suppress(sqlite3.OperationalError):  # the disk is already full
        db.execute("DROP TABLE IF EXISTS room")  # left over if a node was killed in `_preallocate`
        if _has_space(db, path) or _preallocate(db, _affordable_pages(db, path)):
            _reserve(path).fill()


def with_reserve[T](path: Path, write: Callable[[], T]) -> T:
    """Call `write`, and while SQLite finds the disk full, again with more of the reserve file."""
    return _reserve(path).lend_to(write, lambda it: getattr(it.__cause__, "sqlite_errorcode", 0) == sqlite3.SQLITE_FULL)


def _reserve(path: Path) -> Reserve:
    return Reserve(str(reserve_of(path)), RESERVE_BYTES, COPY_ON_WRITE_BYTES)


def release_unused(db: sqlite3.Connection, path: Path) -> bool:
    """Take a step of `shrink` that keeps the reserve."""
    with contextlib.suppress(OSError):
        disk = os.statvfs(path.parent)
        if shrink(db, disk.f_bavail * disk.f_frsize, 4 * RESERVE_PAGES):
            reserve_space(db, path)
            return True
    return False


def reserve_of(path: Path) -> Path:
    """Return the path of the database's reserve file, which is deleted at startup to free space."""
    return path.with_name(path.name + ".reserve")


def _free_pages(db: sqlite3.Connection) -> int:
    count: int = db.execute("PRAGMA freelist_count").fetchone()[0]
    return count


def _has_space(db: sqlite3.Connection, path: Path) -> bool:
    wal = path.with_name(path.name + "-wal")
    return _free_pages(db) >= RESERVE_PAGES and wal.exists() and wal.stat().st_size >= 2 * RESERVE_PAGES * _PAGE_BYTES


def _affordable_pages(db: sqlite3.Connection, path: Path) -> int:
    """Return how many pages can be preallocated. Each needs a WAL page, and a database page unless one is free."""
    disk = os.statvfs(path.parent)
    available = disk.f_bavail * disk.f_frsize // _PAGE_BYTES - _SPARE_PAGES
    return min(2 * RESERVE_PAGES, available, (available + _free_pages(db)) // 2)


def _preallocate(db: sqlite3.Connection, pages: int) -> bool:
    """Fill and then free pages of the WAL and the database. Return False if `pages` is too few to be useful.

    This takes two transactions, because SQLite does not write pages that are allocated and freed in the same one.
    """
    if pages < _MIN_PAGES:
        db.execute("PRAGMA wal_autocheckpoint = 1")
        return False
    db.execute(f"PRAGMA wal_autocheckpoint = {pages // 2}")
    db.execute("CREATE TABLE room AS SELECT zeroblob(?) AS x", ((pages - 2) * _PAGE_BYTES,))
    db.execute("DROP TABLE room")
    db.execute("PRAGMA wal_checkpoint(RESTART)")
    return True
