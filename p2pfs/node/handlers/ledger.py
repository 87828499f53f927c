"""Handles ledger requests: Raft traffic between members, and reads and writes of bucket metadata by gateways."""

from __future__ import annotations

from typing import Any

from p2pfs import errors
from p2pfs.core.meta.ledger import Change, RowKey
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.session import Session
from p2pfs.node.handlers.peer_requests import member_id
from p2pfs.node.handlers.services import Services
from p2pfs.node.meta import orphaned_uploads
from p2pfs.store.meta.ledger_reader import LedgerReader

MAX_ROWS = 1001
"""Maximum number of rows in one response: a page, plus one to show whether more follow."""


def keep(services: Services, session: Session, line: Line) -> None:
    """KEEP: deliver a Raft message from a peer, and return the response."""
    sender, whom = line.args
    if sender.partition("/")[0] != member_id(session):
        raise errors.IdentityRefused(f"KEEP says {sender[:64]}, the certificate says {member_id(session)}")
    session.reply(services.raft_node.hear(sender, whom, session.body()))


def learn(services: Services, session: Session, line: Line) -> None:
    """LEARN: send the caller the changes that follow the last one it has."""
    session.reply(services.raft_cluster.teach(member_id(session), wire.parse_json(session.body(), dict)))


def enter(services: Services, session: Session, line: Line) -> None:
    """ENTER: commit forwarded transactions, and report the failed precondition of each one that is rejected."""
    changes = [Change.from_wire(row) for row in wire.parse_json(session.body(), list)]
    session.reply(wire.dump_json(services.proposer.decide(changes)))


def newest(services: Services, session: Session, line: Line) -> None:
    """NEWEST: return the read index (the last change anyone may have seen) and the changes the caller is missing."""
    session.reply(services.proposer.newest_and_news(line.args[0]))


def found(services: Services, session: Session, line: Line) -> None:
    """FOUND: report whether a ledger exists, and promise not to bootstrap one."""
    session.reply(services.raft_cluster.promise(member_id(session)))


def raft(services: Services, session: Session, line: Line) -> None:
    """RAFT: return the state of this node's ledger, for another member to compare with its own."""
    session.reply(wire.dump_json(services.ledger.describe(wire.parse_json(session.body(), dict))))


# --- for gateways ------------------------------------------------------------------------------------

def rows(services: Services, session: Session, line: Line) -> None:
    """ROWS: answer several queries from one consistent view of the ledger.

    - `places`: the rows at these keys, or null.
    - `after`, `limit`, `until`: the next rows of one kind and bucket. The response has `is_cut` if they did not all
      fit.
    - `usage`: the number and total bytes of a bucket's rows of one kind.
    - `is_old_enough`: allow a stale read, without contacting the leader first.
    - `clock`, on its own: the node's `stamp_ms` and `confirmed_ms`.
    """
    wish = wire.parse_json(session.body(), dict)
    if wish.keys() == {"clock"}:
        clock = services.clock
        session.reply(wire.dump_json({"stamp_ms": clock.object_stamp_ms(), "confirmed_ms": clock.confirmed_ms()}))
        return
    if not wish.get("is_old_enough"):
        services.proposer.refresh()
    answer = services.raft_node.read(lambda reader: _answer(reader, wish))
    while len(body := wire.dump_json(answer)) > wire.MAX_BLOCK and len(found := answer.get("rows", ())) > 1:
        answer |= {"rows": found[: max(1, len(found) * wire.MAX_BLOCK // len(body))], "is_cut": True}
    session.reply(body)


def _answer(reader: LedgerReader, wish: dict[str, Any]) -> dict[str, Any]:
    answer: dict[str, Any] = {}
    try:
        if "places" in wish:
            found = [reader.row(RowKey(*place)) for place in wish["places"][:MAX_ROWS]]
            answer["places"] = [None if row is None else row.to_wire() for row in found]
        if "after" in wish:
            limit = min(int(wish.get("limit", MAX_ROWS)), MAX_ROWS)
            answer["rows"] = reader.wire_after(RowKey(*wish["after"]), limit, wish.get("until"))
        if "usage" in wish:
            answer["usage"] = reader.usage(*wish["usage"])
    except (TypeError, ValueError) as error:
        raise errors.ProtocolError(f"ROWS: {str(error)[:80]}") from None
    return answer


def change(services: Services, session: Session, line: Line) -> None:
    """CHANGE: commit one transaction. Returns its sequence number, or the row key whose precondition failed."""
    wanted = Change.from_wire(wire.parse_json(session.body(), dict))
    services.raft_cluster.need()
    session.reply(wire.dump_json({"outcome": orphaned_uploads.apply(services.raft_node, services.proposer, wanted)}))
