"""Raft messages and their wire format.

A message is a JSON object on one line of ASCII, followed by the concatenated command bodies, whose sizes are in the
object. It has at most 1 MiB and may be lost, delayed, duplicated or reordered.
"""

import json
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.formats.json_records import Check
from p2pfs.ledger.raft.log import MAX_TERMS, AppliedState, LogEntry, Position, TermStart
from p2pfs.protocol.hello import ID

MAX_BYTES = 1024**2
"""Size limit of a message."""
MAX_BODY_BYTES = 512 * 1024
"""Size limit of a command."""
MAX_ENTRIES = 1024
"""Limit on the entries in one message."""
BATCH_BYTES = 768 * 1024
"""Limit on the command bytes in one message. The first command is always included."""
MAX_VOTERS = 9
MAX_SEQ = 2**53 - 1


class RequestVote(NamedTuple):
    """A candidate's request for a vote or a pre-vote."""

    term: int
    """The term that the candidate wants to lead."""
    last: Position
    """The candidate's last log entry."""
    is_trial: bool = False
    """This is a pre-vote, which changes no term or vote."""
    is_bidden: bool = False
    """This is a leadership transfer: vote even if the leader was heard from recently."""


class VoteResponse(NamedTuple):
    """The response to `RequestVote`."""

    term: int
    """The requested term if the vote is granted, otherwise the voter's term."""
    is_given: bool
    is_trial: bool = False
    is_partial: bool = False
    """The sender was a voter, and its table may lack entries that it acknowledged."""


class AppendEntries(NamedTuple):
    """Log entries from the leader, or a heartbeat if there are none."""

    term: int
    before: Position
    """The entry that precedes `entries` (prevLogIndex and prevLogTerm)."""
    entries: tuple[LogEntry, ...]
    committed: int
    sent_s: float
    """Send time on the leader's clock, echoed in the response."""
    is_far: bool = False
    """The leader's log begins here, so a follower that lacks `before` needs a snapshot."""
    before_hash: int = 0
    first: int = 0
    """The index of the leader's first entry in this term; 0 if the sender is not a leader."""
    is_sole_voter: bool = False
    """The sender is the only voter."""


class AppendResponse(NamedTuple):
    """The response to `AppendEntries`."""

    term: int
    is_taken: bool
    seq: int
    """If accepted, the index up to which the follower's log matches and is synced. If rejected, the index to resume
    after.
    """
    sent_s: float
    applied: int = 0
    """The last index applied to the follower's table."""
    flush_ms: int = 0
    """The follower's disk write latency; 0 if unknown."""
    is_stopping: bool = False
    """The follower is about to stop, and should not become the leader."""


class TimeoutNow(NamedTuple):
    """A departing leader's request that the receiver start an election at once."""

    term: int


type Message = RequestVote | VoteResponse | AppendEntries | AppendResponse | TimeoutNow
_KINDS: dict[str, type[Message]] = {
    "ask": RequestVote, "vote": VoteResponse, "append": AppendEntries, "answer": AppendResponse, "stand": TimeoutNow,
}
_OPTIONAL = {
    "before_hash": 0, "first": 0, "applied": 0, "flush_ms": 0, "is_partial": False, "is_sole_voter": False,
    "is_stopping": False,
}
"""These fields are omitted when they have these values."""
_NAMES = {kind: name for name, kind in _KINDS.items()}


def to_wire(message: Message) -> bytes:
    """Encode a message for sending."""
    fields: dict[str, object] = {"kind": _NAMES[type(message)]}
    fields.update((name, value) for name, value in message._asdict().items() if value or name not in _OPTIONAL)
    bodies: tuple[bytes, ...] = ()
    if isinstance(message, AppendEntries):
        bodies = tuple(entry.body for entry in message.entries)
        fields["entries"] = [
            [entry.term, len(entry.body), *([entry.voters] if entry.voters is not None else [])]
            for entry in message.entries
        ]
        if any(entry.hash for entry in message.entries):
            fields["hashes"] = [entry.hash for entry in message.entries]
    return b"".join([json.dumps(fields, separators=(",", ":")).encode("ascii"), b"\n", *bodies])


def from_wire(data: bytes) -> Message:
    """Validate and decode a message, ignoring unknown fields. Raises ProtocolError."""
    head, _, rest = data.partition(b"\n")
    try:
        if len(data) > MAX_BYTES:
            raise ValueError("too long")
        fields = _OPTIONAL | json.loads(head)
        kind = _KINDS[fields["kind"]]
        values = {name: _CHECKS[name](fields[name]) for name in kind._fields if name != "entries"}
        if kind is AppendEntries:
            values["entries"] = _entries(fields["entries"], fields.get("hashes"), values["before"], rest)
        elif rest:
            raise ValueError("bytes after the message")
        return kind(**values)
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        raise errors.ProtocolError(f"invalid Raft message: {ascii(str(error))[:80]}") from None


def applied_from_wire(value: Any) -> AppliedState:
    """Validate an `AppliedState` in a JSON array; older versions send its first five fields. Raises ProtocolError."""
    try:
        seq, term, voters, snapshot_seq, snapshot_end, *history = value
        hash, terms = history or (0, [])
        if len(terms) > MAX_TERMS:
            raise ValueError("too many terms")
        return AppliedState(
            _number(seq), _number(term), () if voters == [] else _voters(voters),
            -1 if snapshot_seq == -1 else _number(snapshot_seq), _number(snapshot_end), _number(hash),
            tuple(TermStart(*map(_number, start)) for start in terms),
        )
    except (ValueError, TypeError, AttributeError) as error:
        raise errors.ProtocolError(f"invalid state of a ledger: {ascii(str(error))[:80]}") from None


def _entries(rows: Any, hashes: Any, before: Position, bodies: bytes) -> tuple[LogEntry, ...]:
    entries, start, term = [], 0, before.term
    if type(rows) is not list or len(rows) > MAX_ENTRIES:
        raise ValueError("the entries are not a list, or too many")
    hashed = zip(rows, [0] * len(rows) if hashes is None else map(_number, hashes), strict=True)
    for seq, ((entry_term, size, *voters), hash) in enumerate(hashed, before.seq + 1):
        if _number(entry_term) < term or _number(size) > MAX_BODY_BYTES or len(voters) > 1:
            raise ValueError("invalid entry")
        term = entry_term
        entries.append(LogEntry(seq, term, bodies[start : start + size], _voters(voters[0]) if voters else None, hash))
        start += size
    if start != len(bodies):
        raise ValueError("the bodies have the wrong size")
    return tuple(entries)


def _number(value: Any) -> int:
    if type(value) is not int or not 0 <= value <= MAX_SEQ:
        raise ValueError("a number is invalid or too large")
    return value


def _position(value: Any) -> Position:
    seq, term = value
    return Position(_number(seq), _number(term))


def _boolean(value: Any) -> bool:
    if type(value) is not bool:
        raise ValueError("neither true nor false")
    return value


def _time(value: Any) -> float:
    if type(value) not in (int, float) or not 0 <= value <= MAX_SEQ:
        raise ValueError("invalid time")
    return float(value)


def _voters(value: Any) -> tuple[str, ...]:
    if type(value) is not list or not 1 <= len(value) <= MAX_VOTERS or len(set(value)) < len(value):
        raise ValueError("invalid voter list")
    if not all(is_raft_id(id) for id in value):
        raise ValueError("invalid voter id")
    return tuple(value)


def is_raft_id(id: str) -> bool:
    """Return whether `id` is a valid Raft id: "member id/ledger id"."""
    member, slash, ledger = id.partition("/")
    return bool(slash and ID.fullmatch(member) and ID.fullmatch(ledger))


_CHECKS: dict[str, Check] = {
    "term": _number, "last": _position, "before": _position, "committed": _number, "seq": _number, "sent_s": _time,
    "is_trial": _boolean, "is_bidden": _boolean, "is_given": _boolean, "is_taken": _boolean, "is_far": _boolean,
    **{name: _boolean if default is False else _number for name, default in _OPTIONAL.items()},
}
