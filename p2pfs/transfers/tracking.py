"""Tracks the running stores and reads, and handles TRANSFERS, which lists them."""

import time
from dataclasses import dataclass, field
from typing import NamedTuple

from p2pfs.net.handler_session import Handler, handles
from p2pfs.net.server import Session
from p2pfs.protocol.verbs import Progress
from p2pfs.protocol.wire import Line
from p2pfs.repair.repair_pace import RepairPace
from p2pfs.transfers.verbs import TRANSFERS, RunningTransfers, Transfer

MAX_TRANSFERS = 1000
TRANSFER_KINDS = {
    "STORE": "store", "UPLOAD": "store", "IMPORT": "import", "RESTORE": "restore", "READ": "get", "FETCH": "get",
    "SEND": "get", "READPLAIN": "get", "EXPORT": "export",
}
"""The kind that TRANSFERS reports for each verb."""
CLIENT_VERBS = (
    *TRANSFER_KINDS, "READS", "BLOCK", "WRITEOBJECTS", "READOBJECTS", "READLEAVES", "SENDLEAVES", "OBJECT",
    "OBJECTWITHKEY", "LINKOBJECT", "LINKOBJECTS", "CHUNKS", "RANGES",
)
"""The requests with which clients read or write blocks."""


class ActiveTransfer(NamedTuple):
    """A transfer in progress."""

    kind: str
    ref: str
    """The REF being read; empty for uploads."""
    since: float
    """Start time, in Unix seconds."""


@dataclass
class Transfers:
    """Knows what clients are storing and reading."""

    pace: RepairPace
    running: dict[Session, ActiveTransfer] = field(default_factory=dict)

    def track(self, handler: Handler) -> Handler:
        """Wrap the handler of one of CLIENT_VERBS: while it runs, repair holds back, and TRANSFERS lists it."""
        def run(session: Session, line: Line) -> None:
            if kind := TRANSFER_KINDS.get(line.verb.name):
                self.running[session] = ActiveTransfer(kind, line.args[0] if line.args else "", time.time())
            self.pace.clients.count(time.monotonic(), 1)
            try:
                handler(session, line)
            finally:
                self.pace.clients.count(time.monotonic(), -1)
                self.running.pop(session, None)

        return run

    @handles(TRANSFERS)
    def list_transfers(self, session: Session, request: None) -> RunningTransfers:
        """List the transfers in progress on this node."""
        return RunningTransfers([_transfer(*it) for it in list(self.running.items())[:MAX_TRANSFERS]])


def _transfer(session: Session, running: ActiveTransfer) -> Transfer:
    done, size = it if isinstance(it := session.progress(), Progress) else Progress(session.sent_bytes)
    address = "" if session.peer.kind == "local" else session.peer.address
    return Transfer(running.kind, running.ref or session.title, done, size, running.since, address)
