"""Reads the versions of a bucket's keys as one sequence, although they are rows of two kinds."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any

from p2pfs.buckets.rows import OBJECT, VERSION, WireRow
from p2pfs.ledger.rows import MIN_VERSION, RowKey

RowsAfter = Callable[[RowKey, int, str | None], Sequence[Sequence[Any]]]
"""`read(after, limit, until)` returns the next rows of a kind and bucket in wire format, up to the key `until`."""


def read_versions(read: RowsAfter, bucket: str, key: str, before: int, limit: int, until: str | None) -> list[WireRow]:
    """Return `limit` versions, by key and newest first: those of `key` with an ID below `before`, then later keys'.

    Each row has one more field, which says whether it is its key's latest. `read` should see one snapshot, or it may
    miss a version that moves between the kinds, or see it twice.
    """
    current = read(RowKey(OBJECT, bucket, key, MIN_VERSION), limit + 1, until)
    older = read(RowKey(VERSION, bucket, key, -before), limit, until)
    if current and current[0][2] == key:
        has_latest = json.loads(current[0][5]).get("id", 0) < before
        current = current if has_latest else current[1:]
    else:
        has_latest = all(-row[3] < before for row in read(RowKey(VERSION, bucket, key, MIN_VERSION), 1, key + "\0"))
    page, previous = [], None if has_latest else key
    for row in sorted([*current, *older], key=lambda row: row[2])[:limit]:  # the sort is stable
        page.append([*row, row[2] != previous])
        previous = row[2]
    return page
