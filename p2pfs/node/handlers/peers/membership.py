"""Handles HELLO, the gossip between members, and reverse dialing (docs/internals/PROTOCOL.md)."""

from __future__ import annotations

import time

from p2pfs import errors
from p2pfs.net.framed_socket import Stream
from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import Handler, member_id
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

UNCHECKED_VERBS = ("HELLO", "PING", "MEMBERS")
"""HELLO is how a node is checked, and gossip is judged by the row that it brings."""


def refusing_older(handler: Handler) -> Handler:
    """Wrap a handler, so that it serves no member that is older than release 0.9.0."""
    def run(services: Services, session: Session, line: Line) -> None:
        if session.peer.kind == "member":
            cluster, id = services.cluster, member_id(session)
            cluster.peers.releases.check_caller(id, cluster.membership.get(id))
        handler(services, session, line)

    return run


def hello(services: Services, session: Session, line: Line) -> None:
    """HELLO: check that the caller speaks our protocol version and that its ID matches its certificate."""
    version, id, instance, _ = line.args
    if version != wire.VERSION:
        raise errors.ProtocolError(f"this node speaks {wire.VERSION}, not {version[:40]}")
    if session.peer.kind == "member":
        if id != session.peer.id:
            raise errors.IdentityRefused(f"HELLO says {id[:64]}, the certificate says {session.peer.id}")
        services.cluster.peers.releases.check_instance(id, instance[:16])
    caller = services.caller
    session.reply(wire.dump_json({
        "version": wire.VERSION, "id": caller.id, "instance": caller.instance,
        "time_ms": int(time.time() * 1000), "name": caller.name, "runs": True,
        "batches_any_size": True,  # 0.9.0 reads it
    }))


def ping(services: Services, session: Session, line: Line) -> None:
    """PING: merge the caller's broadcasts, and respond with ours."""
    caller = services.gossip.receive(session.body(), member_id(session))
    session.reply(services.gossip.encode_updates(caller))


def pingreq(services: Services, session: Session, line: Line) -> None:
    """PINGREQ: probe a member on behalf of the caller."""
    peer = services.cluster.peer(line.args[0])
    try:
        services.gossip.ping(peer, services.cluster.membership.probe_timeout_s)
    except errors.P2pfsError as error:
        # Do not pass the target's error on unchanged: the caller would take it for a fault of this node.
        raise errors.NotFound(f"no answer: {error}") from None
    session.reply()


def reverse_dial(services: Services, session: Session, line: Line) -> None:
    """LEND: accept this connection for requests to the caller. Responds when it is needed, or after a timeout."""
    def reverse() -> Stream:
        session.reply(wire.dump_json({"is_taken": True}))
        return session.reverse()

    session.is_reversed = True
    if not services.cluster.peer(member_id(session)).reverse.offer(reverse):
        session.reply(wire.dump_json({"is_taken": False}))


def members(services: Services, session: Session, line: Line) -> None:
    """MEMBERS: merge the caller's membership table, and respond with ours."""
    services.gossip.receive_table(session.body(), member_id(session))
    session.reply(services.gossip.encode_table())
