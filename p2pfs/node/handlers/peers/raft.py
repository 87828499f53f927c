"""Handles the Raft traffic between members."""

from __future__ import annotations

from p2pfs import errors
from p2pfs.ledger.rows import Txn
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.requests import member_id
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line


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
    session.reply(wire.dump_json(services.proposer.handle_enter(changes)))


def read_index(services: Services, session: Session, line: Line) -> None:
    """NEWEST: return the read index (the last change anyone may have seen) and the changes the caller is missing."""
    services.revoker.leases.note_reader(member_id(session))
    session.reply(services.proposer.handle_newest(line.args[0]))


def recall(services: Services, session: Session, line: Line) -> None:
    """RECALL: end the leases of this node's gateways, and return the IDs of the nodes that may have others."""
    session.reply(wire.dump_json(services.revoker.handle_recall()))


def bootstrap_check(services: Services, session: Session, line: Line) -> None:
    """FOUND: report whether a ledger exists, and promise not to bootstrap one."""
    session.reply(services.raft_cluster.handle_found(member_id(session)))


def raft_state(services: Services, session: Session, line: Line) -> None:
    """RAFT: return the state of this node's ledger, for another member to compare with its own."""
    session.reply(wire.dump_json(services.ledger.handle_query(wire.parse_json(session.body(), dict))))
