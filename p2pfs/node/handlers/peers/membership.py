"""Handles HELLO, the gossip between members, and reverse dialing (docs/internals/PROTOCOL.md)."""

from __future__ import annotations

import time

from p2pfs import errors
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.framed_socket import Stream
from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import member_id
from p2pfs.node.services import Services


def hello(services: Services, session: Session, line: Line) -> None:
    """HELLO: check that the caller speaks our protocol version and that its ID matches its certificate."""
    version, id, _, _ = line.args
    if version != wire.VERSION:
        raise errors.ProtocolError(f"this node speaks {wire.VERSION}, not {version[:40]}")
    if session.peer.kind == "member" and id != session.peer.id:
        raise errors.IdentityRefused(f"HELLO says {id[:64]}, the certificate says {session.peer.id}")
    caller = services.caller
    session.reply(wire.dump_json({
        "version": wire.VERSION, "id": caller.id, "instance": caller.instance,
        "time_ms": int(time.time() * 1000), "name": caller.name, "batches_any_size": True, "runs": True,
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
