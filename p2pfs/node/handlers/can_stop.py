"""Handles CANSTOP, which checks whether anything would be unavailable while this node is down (docs/PROTOCOL.md)."""

from __future__ import annotations

from p2pfs.core.health import against_stopping
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.raft.group_view import against_stopping_voter
from p2pfs.net.server import Session
from p2pfs.node.handlers.admin import Waiting, read_flags
from p2pfs.node.handlers.health import overview
from p2pfs.node.handlers.services import Services
from p2pfs.node.transfer.progress import reporting

NAMED = 100
"""Maximum number of pins listed in a response."""


def can_stop(services: Services, session: Session, line: Line) -> None:
    """CANSTOP: query the peers about every live block on this node, and about the state of their ledgers."""
    read_flags(session.body())
    cluster = services.cluster
    waiting = Waiting(services)
    with reporting(session, waiting.progress, waiting.fail):
        request = services.audit.look_for_only_copies()
        waiting.for_pass(request)
        report = request.report
        has_pins_elsewhere = services.anti_entropy.is_known_elsewhere(1)
        of_buckets, about_buckets = against_stopping_voter(overview(services).ledger, cluster.id)
    blocks, size = report.only_here
    takers = [peer for peer in cluster.live_peers() if not peer.member.drains and peer.member.capacity]
    reasons, remarks = against_stopping(
        only_here_blocks=blocks, only_here_bytes=size, unreadable=len(report.unreadable),
        has_pins_elsewhere=has_pins_elsewhere, others=len(takers),
        quorum=cluster.quorum(services.config.cluster.write_quorum), away=[it.name for it in cluster.absent()],
    )
    reasons += of_buckets
    remarks += about_buckets
    session.reply(wire.dump_json({
        "can_stop": not reasons, "reasons": reasons, "remarks": remarks, "only_here_blocks": blocks,
        "only_here_bytes": size, "pins": [
            {"cid": str(hurt.pin.cid), "name": hurt.pin.name, "blocks": hurt.blocks, "bytes": hurt.bytes}
            for hurt in report.hurt[:NAMED]
        ],
    }))
