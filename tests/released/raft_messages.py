"""Parses and encodes the bodies of Raft requests and responses, using whichever `p2pfs` package is imported.

`tap.py` imports this module with a release's package, and `test_raft_messages.py` with that of this tree.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from p2pfs.ledger import proposer, raft_membership
from p2pfs.ledger.raft.bootstrap import BootstrapReply
from p2pfs.ledger.raft.messages import from_wire, to_wire
from p2pfs.ledger.rows import Txn
from p2pfs.protocol import wire

VERBS = ("KEEP", "LEARN", "NEWEST", "ENTER", "FOUND")


class Codec(NamedTuple):
    """The parser and encoder for one kind of body."""

    parse: Callable[[bytes], Any]
    format: Callable[[Any], bytes]


def _format_update(fields: tuple[Any, ...]) -> bytes:
    """Encode a LEARN response from a plain tuple, since e02f8ee has no class for it."""
    return raft_membership.format_update(raft_membership.LedgerUpdate(*fields))


CODECS = {
    "KEEP request": Codec(from_wire, to_wire),
    "KEEP answer": Codec(from_wire, to_wire),
    "LEARN request": Codec(lambda body: wire.parse_json(body, dict), wire.dump_json),
    "LEARN answer": Codec(lambda body: tuple(raft_membership.parse_update(body))[:4], _format_update),
    "NEWEST answer": Codec(proposer.parse_newest, lambda newest: proposer.format_newest(*newest)),
    "ENTER request": Codec(
        lambda body: [Txn.from_wire(row) for row in wire.parse_json(body, list)],
        lambda changes: wire.dump_json([change.to_wire() for change in changes]),
    ),
    "ENTER answer": Codec(proposer.parse_outcomes, wire.dump_json),
    "FOUND answer": Codec(lambda body: wire.decode_body(BootstrapReply, body), lambda it: wire.dump_json(it._asdict())),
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
