"""Rows and transactions of the ledger, the strongly consistent table that holds buckets and objects.

Pins are merged without coordination. Buckets and objects cannot be: a read on any node must see every completed write,
and only one of two competing conditional writes may succeed. So Raft orders all changes (`core/raft/state_machine.py`).
A `Change` is an atomic transaction that names the rows that must be unchanged since its writer read them.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from p2pfs import errors

MAX_ROWS = 1100
"""Limit for one transaction: a page of 1,000 rows plus related rows."""
MAX_KEY_BYTES = 1024
MAX_VALUE_BYTES = 16 * 1024
LAST = 2**63 - 1
"""The largest sequence number."""
FIRST_VERSION = -(2**63)
"""The smallest row version."""
THERE = -1
"""In a precondition, matches an existing row with any sequence number."""
ABSENT = 0
FULL = "full"
"""The kind of the row key reported when a transaction would exceed its bucket's quota. Without a bucket it means that
the leader's disk is full.
"""
INCIDENT = "incident"
"""The kind of a row recording that acknowledged changes may be lost. While one exists, buckets are unavailable and no
node collects garbage.
"""


class RowKey(NamedTuple):
    """A row's primary key. Rows of the same kind and bucket are sorted by the UTF-8 bytes of `key`."""

    kind: str
    bucket: str = ""
    key: str = ""
    version: int = 0


class Row(NamedTuple):
    """A ledger row, or a tombstone if it has no value."""

    place: RowKey
    seq: int
    """The sequence number of the transaction that last wrote it."""
    value: str | None
    """A JSON object. Its `cid`, `blocks` and `replicas` keep content alive, and `size` counts toward the bucket's
    usage.
    """

    def to_wire(self) -> list[Any]:
        """Encode as a JSON array."""
        return [*self.place, self.seq, self.value]

    @classmethod
    def from_wire(cls, value: object) -> Row:
        """Validate and decode a parsed JSON array. Raises ProtocolError."""
        if not isinstance(value, list) or len(value) != 6:
            raise errors.ProtocolError("a row of the ledger has six fields")
        return cls(_place(value[:4]), _number(value[4]), _text(value[5]))


class Change(NamedTuple):
    """A transaction: rows to write or delete if all preconditions hold."""

    rows: tuple[tuple[RowKey, str | None], ...]
    seen: tuple[tuple[RowKey, int], ...] = ()
    """Preconditions: the expected `seq` of each row, or ABSENT, or THERE."""
    empty: tuple[tuple[str, str], ...] = ()
    """Preconditions: pairs of kind and bucket that must have no rows."""

    @property
    def weight(self) -> int:
        """The larger of the encoded sizes of the rows and of the preconditions. A message needs at most twice this."""
        rows = sum(weight(*row) for row in self.rows)
        return max(rows, sum(weight(place, None) for place, _ in self.seen))

    def to_wire(self) -> dict[str, Any]:
        """Encode as a JSON object."""
        return {
            "rows": [[*place, value] for place, value in self.rows],
            "seen": [[*place, seq] for place, seq in self.seen], "empty": [list(them) for them in self.empty],
        }

    @classmethod
    def from_wire(cls, value: object) -> Change:
        """Validate and decode a parsed JSON object. Raises ProtocolError, or TooBig for too many rows."""
        rows, seen, empty = map(value.get, cls._fields) if isinstance(value, dict) else (None, None, None)
        if not (isinstance(rows, list) and isinstance(seen, list) and isinstance(empty, list)):
            raise errors.ProtocolError(f"a change of the ledger has lists of {', '.join(cls._fields)}")
        if max(len(rows), len(seen), len(empty)) > MAX_ROWS:
            raise errors.TooBig(f"a change of more than {MAX_ROWS} rows")
        return cls(
            tuple((place, _text(text)) for place, text in map(_five, rows)),
            tuple((place, _number(seq, THERE)) for place, seq in map(_five, seen)),
            tuple((place.kind, place.bucket) for place in map(_place, empty)),
        )


def weight(place: RowKey, value: str | None) -> int:
    """Return an upper bound on a row's size in a message, where an escaped character may take six bytes."""
    return 64 + len(json.dumps(f"{place.kind}{place.bucket}{place.key}{value}"))


def _five(value: object) -> tuple[RowKey, object]:
    if not isinstance(value, list) or len(value) != 5:
        raise errors.ProtocolError("a row in a change has a place of four fields, and one more")
    return _place(value[:4]), value[4]


def _place(value: object) -> RowKey:
    if not isinstance(value, list) or not 1 <= len(value) <= 4:
        raise errors.ProtocolError("a place in the ledger has a kind, a bucket, a key and a version")
    place = RowKey(*value)
    try:
        is_good = max(map(len, map(str.encode, place[:3]))) <= MAX_KEY_BYTES
    except (TypeError, UnicodeEncodeError):
        is_good = False
    if not is_good or type(place.version) is not int or not -(2**63) <= place.version < 2**63:
        raise errors.ProtocolError(f"{ascii(value)[:80]} is not a valid ledger key")
    return place


def _number(value: object, least: int = 0) -> int:
    if type(value) is not int or not least <= value <= LAST:
        raise errors.ProtocolError(f"{ascii(value)[:60]} is not a valid change number")
    return value


def _text(value: object) -> str | None:
    if value is None:
        return None
    if not isinstance(value, str) or len(value) > MAX_VALUE_BYTES or not value.startswith("{"):
        raise errors.ProtocolError(f"{ascii(value)[:60]} is not a valid row value")
    return value


class Overlay:
    """Evaluates a batch of transactions in order, each as if the earlier ones had been applied."""

    def __init__(self, before: Mapping[RowKey, int], seq: int) -> None:
        """`before` has the `seq` of each existing row. All transactions of the batch get the sequence number `seq`."""
        self._before = before
        self._seq = seq
        self._now: dict[RowKey, str | None] = {}

    @property
    def rows(self) -> list[Row]:
        """The rows to write for the accepted transactions."""
        return [Row(place, self._seq, value) for place, value in self._now.items()]

    def is_there(self, place: RowKey) -> int:
        """Return the row's `seq`, or ABSENT."""
        if place in self._now:
            return ABSENT if self._now[place] is None else self._seq
        return self._before.get(place, ABSENT)

    def take(self, change: Change, full: Iterable[tuple[str, str]] = ()) -> RowKey | None:
        """Apply a transaction and return None, or change nothing and return the key of a failed precondition.

        `full` lists the members of `change.empty` that had rows before the batch.
        """
        for place, seq in change.seen:
            found = self.is_there(place)
            if found != seq and not (seq == THERE and found):
                return place
        for kind, bucket in change.empty:
            is_filled = any(
                value is not None for place, value in self._now.items() if place[:2] == (kind, bucket)
            )
            if (kind, bucket) in full or is_filled:
                return RowKey(kind, bucket)
        self._now.update(change.rows)
        return None
