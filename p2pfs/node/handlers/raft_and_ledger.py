"""Handles ledger requests: Raft traffic between members, and reads and writes of bucket metadata by gateways."""

from __future__ import annotations

from typing import Any

from p2pfs import errors
from p2pfs.core.ipld.import_profile import profile
from p2pfs.core.meta.ledger import RowKey, Txn
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.bucket_parity import bucket_policy
from p2pfs.node.handlers.peer_requests import member_id
from p2pfs.node.handlers.readiness import readiness
from p2pfs.node.handlers.services import Services
from p2pfs.node.meta import orphaned_uploads
from p2pfs.store.meta.ledger_reader import LedgerReader

MAX_ROWS = 1001
"""Maximum number of rows in one response: a page, plus one to show whether more follow."""


def raft_message(services: Services, session: Session, line: Line) -> None:
    """KEEP: deliver a Raft message from a peer, and return the response."""
    sender, recipient = line.args
    if sender.partition("/")[0] != member_id(session):
        raise errors.IdentityRefused(f"KEEP says {sender[:64]}, the certificate says {member_id(session)}")
    session.reply(services.raft_node.receive(sender, recipient, session.body()))


def catch_up(services: Services, session: Session, line: Line) -> None:
    """LEARN: send the caller the changes that follow the last one it has."""
    session.reply(services.raft_cluster.handle_learn(member_id(session), wire.parse_json(session.body(), dict)))


def propose_forwarded(services: Services, session: Session, line: Line) -> None:
    """ENTER: commit forwarded transactions, and report the failed precondition of each one that is rejected."""
    changes = [Txn.from_wire(row) for row in wire.parse_json(session.body(), list)]
    session.reply(wire.dump_json(services.proposer.commit_as_leader(changes)))


def read_index(services: Services, session: Session, line: Line) -> None:
    """NEWEST: return the read index (the last change anyone may have seen) and the changes the caller is missing."""
    session.reply(services.proposer.handle_newest(line.args[0]))


def bootstrap_check(services: Services, session: Session, line: Line) -> None:
    """FOUND: report whether a ledger exists, and promise not to bootstrap one."""
    session.reply(services.raft_cluster.handle_found(member_id(session)))


def raft_state(services: Services, session: Session, line: Line) -> None:
    """RAFT: return the state of this node's ledger, for another member to compare with its own."""
    session.reply(wire.dump_json(services.ledger.handle_query(wire.parse_json(session.body(), dict))))


# --- for gateways ------------------------------------------------------------------------------------

def rows(services: Services, session: Session, line: Line) -> None:
    """ROWS: answer several queries from one consistent view of the ledger.

    - `places`: the rows at these keys, or null.
    - `after`, `limit`, `until`: the next rows of one kind and bucket. The response has `is_cut` if they did not all
      fit.
    - `usage`: the number and total bytes of a bucket's rows of one kind.
    - `records`: the names of the records that STORE accepts.
    - `policy`: the redundancy policy for new objects of this bucket, as `[data, parity]`.
    - `leaf_bytes`: the size up to which content is one leaf with this node's chunker, and so may be sent with WRITE.
    - `readiness`: whether writes would succeed, with and without this node.
    - `webhooks`: the names in this node's `[s3] webhooks`.
    - `is_old_enough`: allow a stale read, without contacting the leader first.
    - `clock`, on its own: the node's `stamp_ms` and `confirmed_ms`.
    """
    request = wire.parse_json(session.body(), dict)
    if request.keys() == {"clock"}:
        clock = services.clock
        session.reply(wire.dump_json({"stamp_ms": clock.object_stamp_ms(), "confirmed_ms": clock.confirmed_ms()}))
        return
    if not request.get("is_old_enough"):
        services.proposer.refresh()
    response = services.raft_node.read(lambda reader: _run_queries(reader, request))
    if request.get("records"):
        response["records"] = list(wire.RECORDS)
    if request.get("verbs"):
        response["verbs"] = list(wire.VERBS)
    if isinstance(request.get("policy"), str):
        response["policy"] = bucket_policy(services, request["policy"])
    if request.get("readiness"):
        response["readiness"] = readiness(services)
    if request.get("leaf_bytes"):
        response["leaf_bytes"] = profile(services.config.storage.chunker).min_leaf_bytes
    if request.get("webhooks"):
        response["webhooks"] = [webhook.name for webhook in services.config.s3.webhooks]
    while len(body := wire.dump_json(response)) > wire.MAX_BLOCK and len(page := response.get("rows", ())) > 1:
        response |= {"rows": page[: max(1, len(page) * wire.MAX_BLOCK // len(body))], "is_cut": True}
    session.reply(body)


def _run_queries(reader: LedgerReader, request: dict[str, Any]) -> dict[str, Any]:
    response: dict[str, Any] = {}
    try:
        if "places" in request:
            matches = [reader.row(RowKey(*row_key)) for row_key in request["places"][:MAX_ROWS]]
            response["places"] = [None if row is None else row.to_wire() for row in matches]
        if "after" in request:
            limit = min(int(request.get("limit", MAX_ROWS)), MAX_ROWS)
            response["rows"] = reader.wire_after(RowKey(*request["after"]), limit, request.get("until"))
        if "usage" in request:
            response["usage"] = reader.usage(*request["usage"])
    except (TypeError, ValueError) as error:
        raise errors.ProtocolError(f"ROWS: {str(error)[:80]}") from None
    return response


def change(services: Services, session: Session, line: Line) -> None:
    """CHANGE: commit one transaction. Returns its sequence number, or the row key whose precondition failed."""
    transaction = Txn.from_wire(wire.parse_json(session.body(), dict))
    services.raft_cluster.ensure_ledger()
    session.reply(
        wire.dump_json({"outcome": orphaned_uploads.apply(services.raft_node, services.proposer, transaction)})
    )
