"""Reconstructs the earlier states of a copy.

Each row has the epoch in which it `arrived`. When the source replaces or deletes it, it is retained with that epoch as
well. It belongs to the checkpoints from the first up to, but without, the second. No date of the source has a say.
"""

import heapq
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from p2pfs.buckets import object_lock
from p2pfs.buckets.rows import OBJECT, dump_value
from p2pfs.ledger.rows import Row, RowKey, value_of
from p2pfs.mirror.records import EVERYWHERE, RETAINED, Checkpoint, Mirror
from p2pfs.restore.pin_rows import distinct


class Span(NamedTuple):
    """A row, and the epochs in which the copy had it."""

    row: Row
    value: dict[str, Any]
    start: int
    end: float

    def includes(self, epoch: int) -> bool:
        """Return whether the row belongs to a checkpoint."""
        return self.start <= epoch < self.end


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


def spans(current: Iterable[Row], retained: Iterable[Row]) -> list[Span]:
    """Return the spans of retained rows, and then those of current ones."""
    ended = itertools.chain(map(unwrap, retained), zip(current, itertools.repeat(math.inf)))
    return [Span(row, value := value_of(row), value.get("arrived", 0), end) for row, end in ended]


def as_of(epoch: int, current: Iterable[Row], retained: Iterable[Row]) -> list[Row]:
    """Return those rows of one key that belong to a checkpoint."""
    return list({it.row.row_key: it.row for it in spans(current, retained) if it.includes(epoch)}.values())


def changes(life: Sequence[Span], aspect: Callable[[dict[str, Any]], object]) -> list[int]:
    """Return the epochs in which an aspect of one thing changed. While there is no such thing, that is None."""
    seen = [it for it in life if it.start < it.end]
    values: dict[int, object] = {-1: None} | {int(it.end): None for it in seen if it.end < math.inf}
    values |= {it.start: aspect(it.value) or None for it in seen}
    return [epoch for before, epoch in itertools.pairwise(sorted(values)) if values[before] != values[epoch]]


def still_needed(overdue: Iterable[Checkpoint]) -> Iterator[Checkpoint]:
    """Of the checkpoints that are older than the retention, newest first, yield those that must stay.

    These are the first, each that is the last without a gap in some group, and the last without any.
    """
    always_lacking: set[str] | None = None
    for index, it in enumerate(overdue):
        lacking = always_lacking if EVERYWHERE in it.gaps else {
            gap for gap in it.gaps if always_lacking is None or gap in always_lacking
        }
        if not index or not it.gaps or lacking != always_lacking:
            yield it
        if not it.gaps:
            return
        always_lacking = lacking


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


def without_lock(row: Row) -> Row:
    """Return a version that `is_bound` no longer."""
    return row._replace(value=dump_value({name: it for name, it in value_of(row).items() if name != "lock"}))


def joined(streams: Iterable[Iterable[Row]], by: Callable[[Row], Any]) -> Iterator[list[list[Row]]]:
    """Merge streams that are sorted `by` something. For each of its values, yield the rows of every stream."""
    numbered = [zip(itertools.repeat(number), rows) for number, rows in enumerate(streams)]
    for _, group in itertools.groupby(heapq.merge(*numbered, key=lambda it: by(it[1])), lambda it: by(it[1])):
        found: list[list[Row]] = [[] for _ in numbered]
        for number, row in group:
            found[number].append(row)
        yield found
