"""Declares the verbs with which members replicate the ledger (docs/internals/CATALOG.md)."""

import json
from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple

from p2pfs import errors
from p2pfs.formats.json_records import Count, Key, ParsedBy, decode, encode
from p2pfs.ledger.raft.bootstrap import BootstrapReply
from p2pfs.ledger.raft.log import AppliedState, SnapshotChunk
from p2pfs.ledger.raft.messages import AppendEntries, Message, applied_from_wire, from_wire, to_wire
from p2pfs.ledger.rows import Outcome, Row, RowKey, Txn
from p2pfs.protocol import wire
from p2pfs.protocol.arguments import NumberWord, Word
from p2pfs.protocol.rights import MEMBER
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, RAFT, Verb

_Level = Annotated[AppliedState, ParsedBy(applied_from_wire)]
"""It is sent as an array, which `encode` would make an object."""


class Payload(NamedTuple):
    """A Raft message. A response may have none."""

    message: Message | None

    def to_body(self) -> bytes:
        """Encode it."""
        return to_wire(self.message) if self.message else b""

    @classmethod
    def from_body(cls, body: bytes) -> Payload:
        """Decode it. Raises ProtocolError."""
        return cls(from_wire(body) if body else None)


class Envelope(NamedTuple):
    """A Raft message, and the ids of the voters at both ends."""

    sender: Word
    receiver: Word
    body: Payload


RAFTMESSAGE = Verb("RAFTMESSAGE", Envelope, Payload, MEMBER, MAX_MESSAGE, is_control=True, budget=RAFT)
"""Deliver a message from one voter to another."""


class Learner(NamedTuple):
    """A node that asks for changes, and what it has."""

    after: int
    voter: Annotated[str, Key("keeper")]
    term: int
    is_full_fetch: Annotated[bool, Key("is_from_nothing")] = False
    waits: bool = True
    """Whether it wants a long poll."""
    level: _Level = AppliedState()

    def to_body(self) -> bytes:
        """Encode it."""
        return wire.dump_json(encode(self) | {"level": self.level})


class _UpdateHead(NamedTuple):
    clerk: str = ""
    sender: str = ""
    leader_term: int = 0
    page: tuple[Count, Count, list[Any]] | None = None
    history: tuple[Any, ...] = ()
    digest: int | None = None


class LedgerUpdate(NamedTuple):
    """Catch-up data from another node: log entries, or a snapshot chunk (`chunk`) with its rows."""

    append: AppendEntries | None = None
    chunk: SnapshotChunk | None = None
    rows: Sequence[Row] = ()
    leader: str = ""
    """The leader according to the sender."""
    sender: str = ""
    """The sender's voter id."""
    leader_term: int = 0
    """The sender's term, if it is the leader."""
    digest: int | None = None
    """The digest of the sender's table at the time of the chunk."""

    def to_body(self) -> bytes:
        """Encode it as a line of JSON, followed by log entries or the rows of a snapshot chunk."""
        chunk = self.chunk
        head = {"clerk": self.leader, "page": chunk and (chunk.after, chunk.up_to, chunk.source[:5])}
        optional = {
            "history": chunk and chunk.source.hash and chunk.source[5:], "sender": self.sender,
            "leader_term": self.leader_term, "digest": self.digest,
        }
        line = json.dumps(head | {name: value for name, value in optional.items() if value}).encode("ascii") + b"\n"
        rows = [row.to_wire() for row in self.rows]
        return line + (wire.dump_json(rows) if chunk else Payload(self.append).to_body())

    @classmethod
    def from_body(cls, body: bytes) -> LedgerUpdate:
        """Decode it. Raises ProtocolError."""
        line, _, rest = body.partition(b"\n")
        head = wire.decode_body(_UpdateHead, line)
        update = cls(leader=head.clerk, sender=head.sender, leader_term=head.leader_term)
        if head.page is None:
            return update._replace(append=_parse_entries(rest))
        after, up_to, applied = head.page
        chunk = SnapshotChunk(after, up_to, applied_from_wire([*applied, *head.history]))
        rows = [Row.from_wire(row) for row in wire.parse_json(rest, list)]
        return update._replace(chunk=chunk, rows=rows, digest=head.digest)


def _parse_entries(body: bytes) -> AppendEntries | None:
    message = Payload.from_body(body).message
    if not isinstance(message, AppendEntries | None):
        raise errors.ProtocolError("the response has another Raft message than log entries")
    return message


CATCHUP = Verb("CATCHUP", Learner, LedgerUpdate, MEMBER, MAX_MESSAGE, is_control=True, budget=RAFT)
"""Return the changes that follow the last one that the caller has."""


class Proposal(list[Txn]):
    """Transactions, to be committed in order."""

    def to_body(self) -> bytes:
        """Encode it."""
        return wire.dump_json([change.to_wire() for change in self])

    @classmethod
    def from_body(cls, body: bytes) -> Proposal:
        """Decode it. Raises ProtocolError."""
        return cls(map(Txn.from_wire, wire.parse_json(body, list)))


class Outcomes(list[Outcome]):
    """What became of each transaction."""

    def to_body(self) -> bytes:
        """Encode it."""
        return wire.dump_json(self)

    @classmethod
    def from_body(cls, body: bytes) -> Outcomes:
        """Decode it. Raises ProtocolError."""
        rows = wire.parse_json(body, list)
        return cls(row if type(row) is int else RowKey(*decode(tuple[str, str, str, int], row)) for row in rows)


PROPOSE = Verb("PROPOSE", Proposal, Outcomes, MEMBER, MAX_MESSAGE, is_control=True, budget=RAFT)
"""Have the leader commit transactions."""


class Reader(NamedTuple):
    """The last change that a node has which is about to read."""

    after: NumberWord


class ReadIndex(NamedTuple):
    """The last change that anyone may have seen, and the entries that the reader lacks if they are few."""

    seq: int
    append: AppendEntries | None

    def to_body(self) -> bytes:
        """Encode it."""
        return b"%d\n" % self.seq + Payload(self.append).to_body()

    @classmethod
    def from_body(cls, body: bytes) -> ReadIndex:
        """Decode it. Raises ProtocolError."""
        number, _, rest = body.partition(b"\n")
        if not number.isdigit() or len(number) > 18:
            raise errors.ProtocolError("a READINDEX response must begin with a change number")
        return cls(int(number), _parse_entries(rest))


READINDEX = Verb("READINDEX", Reader, ReadIndex, MEMBER, is_control=True, budget=RAFT)
"""Ask the leader for the read index."""
BOOTSTRAP = Verb("BOOTSTRAP", NOTHING, BootstrapReply, MEMBER, is_control=True)
"""Ask for a promise not to create a ledger, because the caller does."""


class StateQuery(NamedTuple):
    """What a member is to do before it reports on its ledger."""

    seq: int | None = None
    """Compute the digest as of this change."""
    sync: bool = False
    """Catch up with the leader."""
    transfer_to: str | None = None
    """Transfer the leadership to this member, or to any if it is empty."""
    creates_ledger: bool = False
    """Create the ledger if there is none, because the caller is optional."""


class LedgerState(NamedTuple):
    """A member's view of the Raft group."""

    voter: str
    leader: str
    is_pending: bool
    """It may have conflicts that it has not reported."""
    can_relay: bool
    level: _Level | None
    """What it has applied, if it is the leader."""
    digest: int | None = None
    without_ledger: tuple[str, ...] = ()
    """While it has no ledger: the optional members that it knows to have none."""
    members: tuple[str, ...] = ()
    """If it is one of those itself: the members that it knows."""

    def to_body(self) -> bytes:
        """Encode it."""
        return wire.dump_json(self._asdict())


LEDGERSTATE = Verb("LEDGERSTATE", StateQuery, LedgerState, MEMBER, MAX_MESSAGE, is_control=True)
"""Return the state of this node's ledger, for the caller to compare with its own."""
