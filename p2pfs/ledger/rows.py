"""Rows and transactions of the ledger, the strongly consistent table that holds buckets and objects.

Pins are merged without coordination. Buckets and objects cannot be: a read on any node must see every completed write,
and only one of two competing conditional writes may succeed. So Raft orders all changes
(`ledger/raft/state_machine.py`). A `Txn` is an atomic transaction that names the rows that must be unchanged since its
writer read them.
"""

import json
from collections.abc import Callable, Iterable, Mapping
from json.encoder import encode_basestring_ascii
from typing import Any, NamedTuple

from p2pfs import errors

MAX_ROWS = 1100
"""Limit for one transaction: a page of 1,000 rows plus related rows."""
MAX_KEY_BYTES = 1024
MAX_VALUE_BYTES = 16 * 1024
MAX_ORIGIN_CHARS = 128
MAX_SEQ = 2**63 - 1
"""The largest sequence number."""
MIN_VERSION = -(2**63)
"""The smallest row version."""
EXISTS = -1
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
GAP = f"{INCIDENT}-gap"
"""Like INCIDENT, but buckets stay available (`ledger/ledger_gaps.py`)."""
MIRROR = "mirror"
"""The kind of a mirror's settings, and the start of all its other kinds (`mirror/records.py`)."""
MIRRORED = f"{MIRROR}-bucket"
"""The kind of the row that makes a bucket read-only, and of the outcome of a write to it."""


class RowKey(NamedTuple):
    """A row's primary key. Rows of the same kind and bucket are sorted by the UTF-8 bytes of `key`."""

    kind: str
    bucket: str = ""
    key: str = ""
    version: int = 0


Outcome = int | RowKey
"""The sequence number of an applied change, or the key of the row whose precondition failed."""
CLAIMED = RowKey("claimed")
"""The outcome of a transaction that must let an older writer go first (`ledger/storage/writer.py`)."""
TOO_LARGE = RowKey("event")
"""The outcome of a transaction that fits in no Raft entry with the rows that it causes, which are mostly events."""


class Row(NamedTuple):
    """A ledger row, or a tombstone if it has no value."""

    row_key: RowKey
    seq: int
    """The sequence number of the transaction that last wrote it."""
    value: str | None
    """A JSON object. Its `cid`, `blocks`, `replicas` and `coding` keep content alive, and `size` counts toward the
    bucket's usage.
    """

    def to_wire(self) -> list[Any]:
        """Encode as a JSON array."""
        return [*self.row_key, self.seq, self.value]

    @classmethod
    def from_wire(cls, value: object) -> Row:
        """Validate and decode a parsed JSON array. Raises ProtocolError."""
        if not isinstance(value, list) or len(value) != 6:
            raise errors.ProtocolError("a ledger row must have six fields")
        return cls(_row_key(value[:4]), _number(value[4]), _row_value(value[5]))


class Origin(NamedTuple):
    """Who asked for a transaction, for the events that it causes (`buckets/events/events.py`)."""

    operation: str
    access_key: str = ""
    address: str = ""
    request: str = ""
    user: str = ""


class Turn(NamedTuple):
    """The place of a transaction among those that compete for a row."""

    writer: int
    """A random number that its attempts share, or 0 if it wants no claim."""
    waited_ms: int


NEWCOMER = Turn(0, 0)
"""The turn of a first attempt."""


class SourceRow(NamedTuple):
    """The row whose content a copy shares, as it was read."""

    row_key: RowKey
    seq: int
    cid: str


class Txn(NamedTuple):
    """A transaction: rows to write or delete if all preconditions hold."""

    rows: tuple[tuple[RowKey, str | None], ...]
    seen: tuple[tuple[RowKey, int], ...] = ()
    """Preconditions: the expected `seq` of each row, or ABSENT, or THERE."""
    empty: tuple[tuple[str, str], ...] = ()
    """Preconditions: pairs of kind and bucket that must have no rows."""
    origin: Origin | None = None
    first: tuple[RowKey, ...] = ()
    """Preconditions: no row with the same kind, bucket and key has a lower `version`."""
    turn: Turn | None = None
    source: SourceRow | None = None
    """Only the node that receives CHANGE acts on it (`buckets/handlers/ledger_rows.py`)."""

    @property
    def weight(self) -> int:
        """The larger of the encoded sizes of the rows and of the preconditions. A message needs at most twice this."""
        rows = sum(weight(*row) for row in self.rows)
        seen = sum(weight(row_key, None) for row_key, _ in self.seen) + sum(weight(it, None) for it in self.first)
        return max(rows, seen + (weight(RowKey(""), "".join(self.origin)) if self.origin else 0))

    def to_wire(self) -> dict[str, object]:
        """Encode as a JSON object."""
        fields: dict[str, object] = {
            "rows": [[*row_key, value] for row_key, value in self.rows],
            "seen": [[*row_key, seq] for row_key, seq in self.seen], "empty": [list(pair) for pair in self.empty],
        }
        if self.origin:
            *fields["origin"], user = self.origin  # the user has a field of its own
            if user:
                fields["user"] = user
        if self.first:
            fields["first"] = list(map(list, self.first))
        if self.turn:
            fields["turn"] = list(self.turn)
        if self.source:
            fields["source"] = [*self.source.row_key, self.source.seq, self.source.cid]
        return fields

    @classmethod
    def from_wire(cls, value: object) -> Txn:
        """Validate and decode a parsed JSON object. Raises ProtocolError, or TooBig for too many rows."""
        fields = value if isinstance(value, dict) else {}
        rows, seen, empty, origin, turn = map(fields.get, ("rows", "seen", "empty", "origin", "turn"))
        first = fields.get("first", [])
        if not (isinstance(rows, list) and isinstance(seen, list) and isinstance(empty, list) and type(first) is list):
            raise errors.ProtocolError("a ledger transaction must have lists of rows, seen, empty")
        if max(len(rows), len(seen), len(empty), len(first)) > MAX_ROWS:
            raise errors.TooBig(f"a transaction cannot have more than {MAX_ROWS} rows")
        return cls(
            tuple((row_key, _row_value(text)) for row_key, text in map(_keyed_item, rows)),
            tuple((row_key, _number(seq, EXISTS)) for row_key, seq in map(_keyed_item, seen)),
            tuple((row_key.kind, row_key.bucket) for row_key in map(_row_key, empty)),
            None if origin is None else _origin(origin, fields.get("user", "")), tuple(map(_row_key, first)),
            None if turn is None else _turn(turn), _source(fields["source"]) if "source" in fields else None,
        )


def weight(row_key: RowKey, value: str | None) -> int:
    """Return an upper bound on a row's size in a message, where an escaped character may take six bytes."""
    return 64 + len(encode_basestring_ascii(f"{row_key.kind}{row_key.bucket}{row_key.key}{value}"))


def _origin(value: object, user: object) -> Origin:
    texts: list[Any] = [*value, user] if isinstance(value, list) else []
    if len(texts) != len(Origin._fields) or not all(type(it) is str and len(it) <= MAX_ORIGIN_CHARS for it in texts):
        raise errors.ProtocolError("a transaction's origin must be an operation, access key, address and request ID")
    return Origin(*texts)


def _turn(value: object) -> Turn:
    if not isinstance(value, list) or len(value) != len(Turn._fields):
        raise errors.ProtocolError("a transaction's turn must be a writer and a waiting time")
    return Turn(*map(_number, value))


def _source(value: object) -> SourceRow:
    if not isinstance(value, list) or len(value) != 6 or not isinstance(value[5], str):
        raise errors.ProtocolError("a transaction's source must be four key fields, a sequence number and a CID")
    return SourceRow(_row_key(value[:4]), _number(value[4]), value[5])


def _keyed_item(value: object) -> tuple[RowKey, object]:
    if not isinstance(value, list) or len(value) != 5:
        raise errors.ProtocolError("a transaction's row must have four key fields and a value")
    return _row_key(value[:4]), value[4]


def _row_key(value: object) -> RowKey:
    if not isinstance(value, list) or not 1 <= len(value) <= 4:
        raise errors.ProtocolError("a ledger key must be a list of kind, bucket, key and version")
    row_key = RowKey(*value)
    try:
        is_valid = max(map(len, map(str.encode, row_key[:3]))) <= MAX_KEY_BYTES
    except (TypeError, UnicodeEncodeError):
        is_valid = False
    if not is_valid or type(row_key.version) is not int or not -(2**63) <= row_key.version < 2**63:
        raise errors.ProtocolError(f"{ascii(value)[:80]} is not a valid ledger key")
    return row_key


def _number(value: object, minimum: int = 0) -> int:
    if type(value) is not int or not minimum <= value <= MAX_SEQ:
        raise errors.ProtocolError(f"{ascii(value)[:60]} is not a valid change number")
    return value


def _row_value(value: object) -> str | None:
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
        self._pending: dict[RowKey, str | None] = {}
        self._lowest: dict[tuple[str, str, str], int] = {}
        """The lowest `version` that was written for each kind, bucket and key."""

    @property
    def rows(self) -> list[Row]:
        """The rows to write for the accepted transactions."""
        return [Row(row_key, self._seq, value) for row_key, value in self._pending.items()]

    def current_seq(self, row_key: RowKey) -> int:
        """Return the row's `seq`, or ABSENT."""
        if row_key in self._pending:
            return ABSENT if self._pending[row_key] is None else self._seq
        return self._before.get(row_key, ABSENT)

    def current_value(self, row_key: RowKey, stored: Callable[[RowKey], Row | None]) -> str | None:
        """Return the row's value, or None. `stored` looks a row up as it was before the batch."""
        if row_key in self._pending:
            return self._pending[row_key]
        row = stored(row_key)
        return None if row is None else row.value

    def try_apply(
        self, change: Txn, non_empty: Iterable[tuple[str, str]] = (), preceded: Iterable[RowKey] = ()
    ) -> RowKey | None:
        """Apply a transaction and return None, or change nothing and return the key of a failed precondition.

        `non_empty` lists the members of `change.empty` that had rows before the batch, and `preceded` those of
        `change.first` that were not first then.
        """
        for row_key, seq in change.seen:
            actual = self.current_seq(row_key)
            if actual != seq and not (seq == EXISTS and actual):
                return row_key
        for kind, bucket in change.empty:
            has_rows = any(
                value is not None for row_key, value in self._pending.items() if row_key[:2] == (kind, bucket)
            )
            if (kind, bucket) in non_empty or has_rows:
                return RowKey(kind, bucket)
        for row_key in change.first:
            if row_key in preceded or self._lowest.get(row_key[:3], MAX_SEQ) < row_key.version:
                return row_key
        self._pending.update(change.rows)
        for row_key, value in change.rows:
            if value is not None:
                self._lowest[row_key[:3]] = min(row_key.version, self._lowest.get(row_key[:3], MAX_SEQ))
        return None


def prefix_end(prefix: str) -> str | None:
    """Return the first string after all strings with this prefix in UTF-8 byte order, or None if there is none."""
    while prefix:
        last, prefix = ord(prefix[-1]), prefix[:-1]
        if last < 0x10FFFF:
            return prefix + chr(0xE000 if last == 0xD7FF else last + 1)
    return None


def value_of(row: Row) -> dict[str, Any]:
    """Parse a row's JSON value. A tombstone gives an empty dict."""
    value: dict[str, Any] = json.loads(row.value or "{}")
    return value
