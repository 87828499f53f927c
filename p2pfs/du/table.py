"""One count of which names use which blocks, in a temporary SQLite database. Methods block, and raise NoSpace.

A folder is a range of the sorted names. So each use of a block needs only two more names: that of the block's
*previous* use, and that of its *last*. A folder has a block once, at the use whose previous one lies outside it. It has
the block alone if that is the first use of all, and the last lies inside too. Uses with the same three names are added
up, which leaves little more than a row for each name.
"""

import contextlib
import sqlite3
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from p2pfs import errors

_SCHEMA = """
PRAGMA journal_mode = OFF;
CREATE TABLE versions (id INTEGER PRIMARY KEY, name BLOB, size INTEGER);
CREATE TABLE uses (version INTEGER, block INTEGER, space INTEGER);
CREATE TABLE sums (name BLOB, previous BLOB, last BLOB, size REAL, space REAL);
"""
_SUM_UP = """
INSERT INTO sums
SELECT name, previous, last, total(size), total(space) FROM (
    SELECT name, NULL AS previous, name AS last, size, 0 AS space FROM versions
    UNION ALL
    SELECT name, lag(name) OVER in_order, max(name) OVER of_block, 0, space
    FROM uses JOIN versions ON id = version
    WINDOW in_order AS (PARTITION BY block ORDER BY name, space DESC),
        of_block AS (in_order ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING)
) GROUP BY name, previous, last;
DROP TABLE uses;
DROP TABLE versions;
CREATE INDEX by_name ON sums (name);
"""
_SELECT = """
SELECT entry, total(size),
    total(space) FILTER (WHERE previous IS NULL OR previous < entry) AS taken,
    total(space) FILTER (WHERE previous IS NULL AND iif(is_folder, substr(last, 1, length(entry)), last) = entry),
    count(*) OVER ()
FROM (
    SELECT *, iif(length, substr(name, 1, length), name) AS entry, length > 0 AS is_folder
    FROM (SELECT *, {length} AS length FROM sums WHERE name BETWEEN :first AND :last)
) GROUP BY entry ORDER BY taken DESC, entry LIMIT :limit
"""
_ENTRY_LENGTH = "coalesce(nullif(instr(substr(name, length(:first) + 1), x'2f'), 0) + length(:first), 0)"
"""Up to the next slash, or 0 for a name that has none."""
_AFTER_ALL = b"\xff"
"""No UTF-8 has this byte."""


class Sums(NamedTuple):
    """See `Space`."""

    name: bytes
    size: int
    space: int
    frees: int


class UsageTable:
    """Call `add` and then `sum_up` before any query."""

    def __init__(self, max_bytes: int) -> None:
        with _errors():
            self._db = sqlite3.connect("", check_same_thread=False, autocommit=True)
            self._db.executescript(f"PRAGMA max_page_count = {max(16, max_bytes // 4096):d}; {_SCHEMA}")

    def add(self, versions: Sequence[tuple[int, bytes, int]], uses: Sequence[tuple[int, int, int]]) -> None:
        """Record versions as (number, name, size), and their blocks as (number of the version, block, space)."""
        with _errors():
            self._db.execute("BEGIN")
            self._db.executemany("INSERT INTO versions VALUES (?, ?, ?)", versions)
            self._db.executemany("INSERT INTO uses VALUES (?, ?, ?)", uses)
            self._db.execute("COMMIT")

    def sum_up(self) -> None:
        """This sorts all uses, on disk."""
        with _errors():
            self._db.executescript(_SUM_UP)

    def of_name(self, name: bytes) -> Sums | None:
        """Return the sums of exactly this name, if it exists."""
        return next(iter(self._select("0", name, name, 1)[0]), None)

    def of_folder(self, folder: bytes) -> Sums | None:
        """Return the sums of the names that begin so, if there are any."""
        if folder:
            return next(iter(self._select("length(:first)", folder, folder + _AFTER_ALL, 1)[0]), None)
        with _errors():
            query = "SELECT total(size), total(space) FROM sums WHERE previous IS NULL"
            size, space = map(int, self._db.execute(query).fetchone())
        return Sums(b"", size, space, space)

    def entries(self, folder: bytes, limit: int) -> tuple[list[Sums], int]:
        """Return the names and folders in a folder that take most space, and how many there are in all."""
        return self._select(_ENTRY_LENGTH, folder, folder + _AFTER_ALL, limit)

    def _select(self, length: str, first: bytes, last: bytes, limit: int) -> tuple[list[Sums], int]:
        with _errors():
            arguments = {"first": first, "last": last, "limit": max(1, limit)}
            rows = self._db.execute(_SELECT.format(length=length), arguments).fetchall()
        return [Sums(name, *map(int, sums)) for name, *sums, _ in rows[:limit]], rows[0][-1] if rows else 0

    def interrupt(self) -> None:
        """Make a call fail that runs in another thread. This does not block."""
        self._db.interrupt()

    def close(self) -> None:
        """Delete the database."""
        self._db.close()


@contextlib.contextmanager
def _errors() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        raise errors.NoSpace(f"cannot count in the node's temporary directory: {error}") from error
