"""The ledger: rows that are the same for everybody at once, and how they change.

Pins are merged without asking anybody. Buckets and what is in them cannot be: who asks any node after a change must
see it, and of two who want to be first only one may be. So changes have one order for all nodes (`core/raft/state_machine.py`).
Each says which rows must still be as its writer saw them, and is done as a whole or not at all.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from p2pfs import errors

MAX_ROWS = 1100
"""Of one change: a page of a thousand, and what goes with it."""
MAX_KEY_BYTES = 1024
MAX_VALUE_BYTES = 16 * 1024
LAST = 2**63 - 1
"""No change has a larger number."""
FIRST_VERSION = -(2**63)
"""No row has a smaller version."""
THERE = -1
"""In a condition, for the number of the change that made a row: any."""
ABSENT = 0
FULL = "full"
"""The kind of the place that a change is refused for when its bucket may not hold so much; without a bucket:
when the leader's disk is full."""
INCIDENT = "incident"
"""The kind of a row that says that acknowledged changes may be lost. While there is one, buckets are closed and no
node collects garbage."""


class RowKey(NamedTuple):
    """Where a row is. Rows of one kind and bucket are in the order of their keys' UTF-8 bytes."""

    kind: str
    bucket: str = ""
    key: str = ""
    version: int = 0


class Row(NamedTuple):
    """What is there, or, without a value, that it was removed."""

    place: RowKey
    seq: int
    """The number of the change that made it so."""
    value: str | None
    """A JSON object. `cid`, `blocks` and `replicas` of one are kept; `size` counts for its bucket."""

    def to_wire(self) -> list[Any]:
        """A JSON array."""
        return [*self.place, self.seq, self.value]

    @classmethod
    def from_wire(cls, value: object) -> Row:
        """Raises ProtocolError."""
        if not isinstance(value, list) or len(value) != 6:
            raise errors.ProtocolError("a row of the ledger has six fields")
        return cls(_place(value[:4]), _number(value[4]), _text(value[5]))


class Change(NamedTuple):
    """Rows that become something else if all that was seen still holds."""

    rows: tuple[tuple[RowKey, str | None], ...]
    seen: tuple[tuple[RowKey, int], ...] = ()
    """By place the row's `seq`, or ABSENT, or THERE."""
    empty: tuple[tuple[str, str], ...] = ()
    """Kinds and buckets of which there may be no row."""

    @property
    def weight(self) -> int:
        """Of its rows together, or of its conditions if those weigh more: a message takes at most twice as much."""
        rows = sum(weight(*row) for row in self.rows)
        return max(rows, sum(weight(place, None) for place, _ in self.seen))

    def to_wire(self) -> dict[str, Any]:
        """A JSON object."""
        return {
            "rows": [[*place, value] for place, value in self.rows],
            "seen": [[*place, seq] for place, seq in self.seen], "empty": [list(them) for them in self.empty],
        }

    @classmethod
    def from_wire(cls, value: object) -> Change:
        """Raises ProtocolError, and TooBig for a change of too many rows."""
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
    """No fewer bytes than a row takes in a message, where a letter may take six."""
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
        raise errors.ProtocolError(f"{ascii(value)[:80]} is no place in the ledger")
    return place


def _number(value: object, least: int = 0) -> int:
    if type(value) is not int or not least <= value <= LAST:
        raise errors.ProtocolError(f"{ascii(value)[:60]} is no number of a change")
    return value


def _text(value: object) -> str | None:
    if value is None:
        return None
    if not isinstance(value, str) or len(value) > MAX_VALUE_BYTES or not value.startswith("{"):
        raise errors.ProtocolError(f"{ascii(value)[:60]} is no value of a row")
    return value


class Overlay:
    """Decides one change after the other, each as if those before it had been made already."""

    def __init__(self, before: Mapping[RowKey, int], seq: int) -> None:
        """`before`: by place the `seq` of rows that are there; `seq`: the number that all of these changes get."""
        self._before = before
        self._seq = seq
        self._now: dict[RowKey, str | None] = {}

    @property
    def rows(self) -> list[Row]:
        """What is to be written."""
        return [Row(place, self._seq, value) for place, value in self._now.items()]

    def is_there(self, place: RowKey) -> int:
        """The row's `seq`, or ABSENT."""
        if place in self._now:
            return ABSENT if self._now[place] is None else self._seq
        return self._before.get(place, ABSENT)

    def take(self, change: Change, full: Iterable[tuple[str, str]] = ()) -> RowKey | None:
        """Make a change; the place that is not as it was seen if there is one, and then nothing is changed.

        `full`: those of `change.empty` of which there were rows.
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
