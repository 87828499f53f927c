"""The life cycle of an index in SQLite that can be rebuilt: it is opened exclusively, and deleted after any error."""

from __future__ import annotations

import abc
import contextlib
import logging
import os
import sqlite3
import threading
from collections.abc import Iterator

from p2pfs import errors

log = logging.getLogger(__name__)

_FAILURES = (sqlite3.Error, OSError, TypeError, ValueError, LookupError, EOFError, errors.BadCid)
"""Damage can also change the types of values, and keys."""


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
