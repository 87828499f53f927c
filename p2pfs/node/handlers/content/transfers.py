"""Tracks the running stores and reads, and handles TRANSFERS, which lists them."""

from __future__ import annotations

import time
from typing import Any

from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import Handler
from p2pfs.node.services import ActiveTransfer, Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

MAX_TRANSFERS = 1000
TRANSFER_KINDS = {
    "STORE": "store", "UPLOAD": "store", "IMPORT": "import", "RESTORE": "restore", "READ": "get", "FETCH": "get",
    "POUR": "get", "POURHEAD": "get", "READPLAIN": "get", "POURPLAIN": "get", "EXPORT": "export",
}
"""The kind that TRANSFERS reports for each verb."""
CLIENT_VERBS = (
    *TRANSFER_KINDS, "READS", "BLOCK", "WRITE", "OBJECTS", "LEAVES", "OBJECT", "OBJECTWITHKEY", "PRIVATEOBJECT"
)
"""The requests with which clients read or write blocks."""


def track_load(handler: Handler) -> Handler:
    """Wrap a handler so that repair holds back while its requests run."""
    def run(services: Services, session: Session, line: Line) -> None:
        services.audit.pace.clients.count(time.monotonic(), 1)
        try:
            handler(services, session, line)
        finally:
            services.audit.pace.clients.count(time.monotonic(), -1)

    return run


def track_transfer(handler: Handler) -> Handler:
    """Wrap a handler so that its running requests appear in TRANSFERS."""
    def run(services: Services, session: Session, line: Line) -> None:
        ref = line.args[0] if line.args else ""
        services.transfers[session] = ActiveTransfer(TRANSFER_KINDS[line.verb.name], ref, time.time())
        try:
            handler(services, session, line)
        finally:
            del services.transfers[session]

    return run


def transfers(services: Services, session: Session, line: Line) -> None:
    """TRANSFERS: list the transfers in progress on this node."""
    session.reply(wire.dump_json({"transfers": [
        _transfer(owner, running) for owner, running in list(services.transfers.items())[:MAX_TRANSFERS]
    ]}))


def _transfer(session: Session, running: ActiveTransfer) -> dict[str, Any]:
    progress = session.progress() if session.progress is not None else {"bytes": session.sent_bytes}
    return {
        "kind": running.kind, "name": running.ref or session.title, "bytes": progress["bytes"],
        "size": progress.get("size"), "since": running.since,
        "address": "" if session.peer.kind == "local" else session.peer.address,
    }
