"""Handles CANSTOP, which checks whether anything would be unavailable while this node is down (docs/PROTOCOL.md)."""

from __future__ import annotations

from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.raft.group_view import check_voter_stop
from p2pfs.core.status.health import check_stop
from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import read_flags
from p2pfs.node.handlers.responses import AuditWaiter
from p2pfs.node.keys.master_key_status import keys_needed_here
from p2pfs.node.services import Services
from p2pfs.node.status.health import cluster_health
from p2pfs.node.transfer.progress import report_progress

MAX_LISTED_PINS = 100
"""Maximum number of pins listed in a response."""


def can_stop(services: Services, session: Session, line: Line) -> None:
    """CANSTOP: query the peers about every live block on this node, and about the state of their ledgers."""
    read_flags(session.body())
    cluster = services.cluster
    waiter = AuditWaiter(services)
    with report_progress(session, waiter.progress, waiter.fail):
        request = services.audit.find_sole_replicas()
        waiter.wait_for_pass(request)
        report = request.report
        has_pins_elsewhere = services.anti_entropy.is_known_elsewhere(1)
        sole_keys = keys_needed_here(services.master_keys, 1)
        ledger_reasons, ledger_remarks = check_voter_stop(cluster_health(services).ledger, cluster.id)
    blocks, size = report.sole_replicas
    writable = [peer for peer in cluster.live_peers() if not peer.member.drains and peer.member.capacity]
    reasons, remarks = check_stop(
        only_here_blocks=blocks, only_here_bytes=size, unreadable=len(report.unreadable),
        has_pins_elsewhere=has_pins_elsewhere, others=len(writable),
        quorum=cluster.quorum(services.config.cluster.write_quorum), down=[it.name for it in cluster.dead_members()],
    )
    reasons += ledger_reasons
    if sole_keys:
        reasons.append(f"no other member that responds has saved the master key {sole_keys}; see `p2pfs-cli status`")
    reasons += [
        f"the disk {disk.path} has failed or does not respond, and may hold the only replicas of some blocks"
        for disk in services.disk_manager.disks.disks[1:]
        if disk.store is not None and (disk.queue.stalled_s or not disk.is_readable)
    ]
    remarks += ledger_remarks
    session.reply(
        wire.dump_json(
            {
                "can_stop": not reasons,
                "reasons": reasons,
                "remarks": remarks,
                "only_here_blocks": blocks,
                "only_here_bytes": size,
                "pins": [
                    {
                        "cid": str(affected.pin.cid),
                        "name": affected.pin.name,
                        "blocks": affected.blocks,
                        "bytes": affected.bytes,
                    }
                    for affected in report.affected_pins[:MAX_LISTED_PINS]
                ],
            }
        )
    )
