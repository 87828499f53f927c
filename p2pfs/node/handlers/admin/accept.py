"""Handles ACCEPT, with which the operator confirms a restored state or a clock jump."""

from __future__ import annotations

from p2pfs.core.protocol import wire
from p2pfs.core.protocol.doubts import AcceptRequest
from p2pfs.core.protocol.wire import Line
from p2pfs.net.server import Session
from p2pfs.node.services import Services
from p2pfs.node.status.doubts import accept_doubts


def accept(services: Services, session: Session, line: Line) -> None:
    """ACCEPT: accept the doubts that the request names, and respond with all that the node had."""
    found = accept_doubts(services, wire.decode_options(AcceptRequest, session.body()).kinds)
    session.reply(wire.dump_json({"doubts": [it._asdict() for it in found.doubts], "obstacle": found.obstacle}))
