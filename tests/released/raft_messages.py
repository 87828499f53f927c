"""Parses and encodes the bodies of Raft requests and responses, using whichever `p2pfs` package is imported.

`tap.py` imports this module with a release's package, and `test_raft_messages.py` with that of this tree.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from p2pfs.ledger.raft.bootstrap import BootstrapReply
from p2pfs.ledger.raft.messages import from_wire, to_wire
from p2pfs.ledger.verbs import Learner, LedgerUpdate, Outcomes, Proposal, ReadIndex
from p2pfs.protocol import wire

VERBS = ("RAFTMESSAGE", "CATCHUP", "READINDEX", "PROPOSE", "BOOTSTRAP")


class Codec(NamedTuple):
    """The parser and encoder for one kind of body."""

    parse: Callable[[bytes], Any]
    format: Callable[[Any], bytes]


CODECS = {
    "RAFTMESSAGE request": Codec(from_wire, to_wire),
    "RAFTMESSAGE answer": Codec(from_wire, to_wire),
    "CATCHUP request": Codec(lambda body: wire.decode_body(Learner, body), Learner.to_body),
    "CATCHUP answer": Codec(LedgerUpdate.from_body, LedgerUpdate.to_body),
    "READINDEX answer": Codec(ReadIndex.from_body, ReadIndex.to_body),
    "PROPOSE request": Codec(Proposal.from_body, Proposal.to_body),
    "PROPOSE answer": Codec(Outcomes.from_body, Outcomes.to_body),
    "BOOTSTRAP answer": Codec(lambda body: wire.decode_body(BootstrapReply, body), wire.encode_body),
}


def to_json(value: Any) -> Any:
    """Convert a parser's result to JSON. A named tuple becomes an object whose first key is its class name."""
    if hasattr(value, "_asdict"):
        return {type(value).__name__: None, **{name: to_json(it) for name, it in value._asdict().items()}}
    if isinstance(value, list | tuple):
        return [to_json(it) for it in value]
    return value.decode("latin-1") if isinstance(value, bytes) else value


def is_compatible(before: Any, now: Any) -> bool:
    """Compare by position: classes and fields may have been renamed, and new fields may follow the recorded ones."""
    if isinstance(before, dict) and isinstance(now, dict):
        return len(before) <= len(now) and all(map(is_compatible, before.values(), now.values()))
    if isinstance(before, list) and isinstance(now, list):
        return len(before) == len(now) and all(map(is_compatible, before, now))
    return type(before) is type(now) and bool(before == now)
