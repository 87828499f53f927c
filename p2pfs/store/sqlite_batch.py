"""Runs one SQL statement for many rows.

`executemany` gives up the interpreter's lock for each row. On a busy node, getting it back costs more than the row.
"""

from __future__ import annotations

import itertools
import sqlite3
from collections.abc import Iterable, Sequence
from typing import Any

MAX_ROWS = 256


def execute_rows(db: sqlite3.Connection, sql: str, rows: Iterable[Sequence[object]]) -> list[Any]:
    """Run `sql` with a VALUES clause for the rows in place of `{}`, in as many parts as it takes. Returns its rows."""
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
