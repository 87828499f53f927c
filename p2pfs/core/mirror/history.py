"""Reconstructs the earlier states of a copy.

Each row has the epoch in which it `arrived`. When the source replaces or deletes it, it is retained with that epoch as
well. It belongs to the checkpoints from the first up to, but without, the second. No date of the source has a say.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from p2pfs.core.buckets import object_lock
from p2pfs.core.buckets.rows import OBJECT, dump_value
from p2pfs.core.meta.ledger import Row, RowKey, value_of
from p2pfs.core.mirror.records import RETAINED, Mirror, distinct


def retain(mirror: Mirror, row: Row, epoch: int) -> tuple[RowKey, str]:
    """Return the row that keeps a replaced one, and so its content."""
    kind, bucket, key, version = row.row_key
    row_key = RowKey(mirror.kind(RETAINED + kind), bucket, key, distinct(version, row.seq, epoch))
    return row_key, dump_value(value_of(row) | {"was": [version, epoch]})


def unwrap(retained: Row) -> tuple[Row, int]:
    """The inverse of `retain`: the row as it was, and the epoch in which it was replaced."""
    value = value_of(retained)
    version, epoch = value.pop("was")
    row_key = retained.row_key._replace(kind=retained.row_key.kind.rpartition(RETAINED)[2], version=version)
    return Row(row_key, retained.seq, dump_value(value)), epoch


def as_of(epoch: int, current: Iterable[Row], retained: Iterable[Row]) -> list[Row]:
    """Return those rows of one key that belong to a checkpoint."""
    later = (row for row, replaced in map(unwrap, retained) if replaced > epoch)
    return [row for row in (*current, *later) if value_of(row).get("arrived", 0) <= epoch]


def arranged(rows: Iterable[Row]) -> list[Row]:
    """Return a key's versions, newest first, in rows that fit together. Those of an incomplete copy may not.

    What S3 shows as the current version stays that, whatever other rows claim.
    """
    result: list[Row] = []
    last_id, has_null = math.inf, False
    for row in sorted(rows):
        value = value_of(row)
        if value["id"] < last_id:
            if has_null and value.pop("is_null", False):
                row = row._replace(value=dump_value(value))
            if not result and "cid" in value:
                row = row._replace(row_key=row.row_key._replace(kind=OBJECT, version=0))
            result.append(row)
            last_id, has_null = value["id"], has_null or value.get("is_null", False)
    return result


def is_bound(mirror: Mirror, row: Row, now_ms: int | None) -> bool:
    """Return whether a version is under a lock of this cluster, from before the mirror adopted its bucket."""
    value = value_of(row)
    is_own = "id" in value and value.get("arrived", 0) < mirror.created_ms
    return is_own and object_lock.is_locked(value.get("lock", {}), now_ms)


def joined(streams: Iterable[Iterable[Row]], by: Callable[[Row], Any]) -> Iterator[list[list[Row]]]:
    """Merge streams that are sorted `by` something. For each of its values, yield the rows of every stream."""
    numbered = [zip(itertools.repeat(number), rows) for number, rows in enumerate(streams)]
    for _, group in itertools.groupby(heapq.merge(*numbered, key=lambda it: by(it[1])), lambda it: by(it[1])):
        found: list[list[Row]] = [[] for _ in numbered]
        for number, row in group:
            found[number].append(row)
        yield found
