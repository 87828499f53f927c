"""Writes to a SQLite database: runs a transaction, and shrinks the file."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager

SHRINK_PAGES = 1000
"""The most pages that one call frees."""
MAX_REWRITTEN_BYTES = 64 * 1024**2
"""A file from before 0.9 shrinks only by a rewrite, which takes this much memory, and about a second."""


@contextmanager
def transaction(db: sqlite3.Connection) -> Iterator[None]:
    """Take the write lock, and commit when the block ends. Any exception, also one from COMMIT, rolls back."""
    db.execute("BEGIN IMMEDIATE")
    try:
        yield
        db.execute("COMMIT")
    except BaseException:
        if db.in_transaction:
            db.execute("ROLLBACK")
        raise


def shrink(db: sqlite3.Connection, free_bytes: int, spare_pages: int) -> bool:
    """Give unused pages of a database in WAL mode back to the file system, in a step that keeps no writer waiting.

    Does nothing unless `free_bytes` leave room for that. Returns whether it did.
    """
    pages, unused, page_bytes, is_incremental = (
        db.execute(f"PRAGMA {it}").fetchone()[0] for it in ("page_count", "freelist_count", "page_size", "auto_vacuum")
    )
    if unused <= max(spare_pages, pages // 10) or free_bytes < 8 * SHRINK_PAGES * page_bytes:
        return False
    _, logged, copied = db.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
    if copied < logged:  # a reader holds a snapshot, so the moved pages would pile up in the WAL
        return False
    if is_incremental:
        db.executescript(f"PRAGMA incremental_vacuum({min(SHRINK_PAGES, unused - spare_pages)})")
    elif 2 * unused > pages and (pages - unused) * page_bytes <= min(MAX_REWRITTEN_BYTES, free_bytes // 4):
        db.executescript("PRAGMA temp_store = MEMORY; PRAGMA auto_vacuum = INCREMENTAL; VACUUM")
    else:
        return False
    db.execute("PRAGMA wal_checkpoint(PASSIVE)")
    return True
