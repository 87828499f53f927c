"""What the SQLite databases share: transactions, shrinking, and a base for the indexes.

An index can be rebuilt, so it is opened exclusively, and deleted after any error.
"""

import abc
import contextlib
import itertools
import logging
import os
import sqlite3
import threading
from collections.abc import Iterable, Iterator, Sequence
from typing import Any
from urllib.parse import quote

from p2pfs import errors

log = logging.getLogger(__name__)

_FAILURES = (sqlite3.Error, OSError, TypeError, ValueError, LookupError, EOFError, errors.BadCid)
"""Damage can also change the types of values, and keys."""

MAX_ROWS = 256


class SqliteCache(abc.ABC):
    """The base of the block, live and stripe indexes. `_db` is None while there is no usable index."""

    def __init__(self, path: str | os.PathLike[str], lost: type[OSError] | None = None) -> None:
        """`lost` is raised when an error has dropped the index. Without it, the caller goes on."""
        self._path, self._lost = os.fspath(path), lost
        self._lock = threading.RLock()
        self._db: sqlite3.Connection | None = None

    def _connect(self, pragmas: str, path: str = "") -> sqlite3.Connection:
        db = self._db = sqlite3.connect(path or self._path, timeout=0, isolation_level=None, check_same_thread=False)
        # Exclusive locking avoids the shared-memory file, which a full disk would turn into SIGBUS.
        db.execute("PRAGMA locking_mode = EXCLUSIVE")
        db.execute("PRAGMA temp_store = MEMORY")  # or a statement that changes many pages copies them to /var/tmp
        if not db.execute("PRAGMA page_count").fetchone()[0]:  # a new file is to shrink with its content
            db.executescript("PRAGMA synchronous = OFF; PRAGMA auto_vacuum = FULL")
        db.executescript(f"{pragmas}; PRAGMA journal_size_limit = 1048576")
        return db

    @contextlib.contextmanager
    def _guarded(self) -> Iterator[None]:
        with self._lock:
            try:
                yield
            except _FAILURES as error:
                log.warning("the index %s is dropped, and will be rebuilt: %s", self._path, error)
                self._drop()
                if self._lost:
                    raise self._lost(f"{self._path}: {error}") from error

    @abc.abstractmethod
    def _drop(self) -> None:
        """Remove the file after an error, and forget what was known of its content."""

    def _disconnect(self) -> None:
        with self._lock, contextlib.suppress(*_FAILURES):
            db, self._db = self._db, None
            if db is not None:
                db.close()

    def _remove(self) -> None:
        with self._lock:
            self._disconnect()
            for suffix in ("-wal", ""):
                with contextlib.suppress(OSError):
                    os.unlink(self._path + suffix)


def execute_rows(db: sqlite3.Connection, sql: str, rows: Iterable[Sequence[object]]) -> list[Any]:
    """Run `sql` with a VALUES clause for the rows in place of `{}`, in as many parts as it takes. Returns its rows.

    `executemany` gives up the interpreter's lock for each row. On a busy node, getting it back costs more than the row.
    """
    pending, first, results = list(rows), 0, []
    while left := len(pending) - first:
        count = min(MAX_ROWS, 1 << left.bit_length() - 1)  # few sizes, so that their statements stay compiled
        values = ",".join([f"({','.join('?' * len(pending[0]))})"] * count)
        arguments = list(itertools.chain.from_iterable(pending[first : first + count]))
        results += db.execute(sql.format(f"VALUES {values}"), arguments).fetchall()
        first += count
    return results


def select_keys(db: sqlite3.Connection, source: str, rows: Iterable[Sequence[object]], key: str = "key") -> list[bytes]:
    """Like `execute_rows` with "SELECT `key` FROM `source`", for blobs. Each part is fetched in one step."""
    parts = execute_rows(db, f"SELECT group_concat(hex({key})) FROM {source}", rows)  # noqa: S608  our own text
    return [it for (part,) in parts if part for it in map(bytes.fromhex, part.split(","))]


# --- writing -------------------------------------------------------------------------------------------
# Writes to a SQLite database: runs a transaction, and shrinks the file.

SHRINK_PAGES = 1000
"""The most pages that one call frees."""
MAX_REWRITTEN_BYTES = 64 * 1024**2
"""A file from before 0.9 shrinks only by a rewrite, which takes this much memory, and about a second."""


@contextlib.contextmanager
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


def database_uri(path: os.PathLike[str], query: str) -> str:
    """Return the URI by which SQLite opens a file. `Path.as_uri` would load an HTTP client into each node."""
    return f"file:{quote(os.fsencode(path), safe='')}?{query}"
