"""Handles DRAIN and CANSTOP, which prepare for this node's absence: for ever, or for a while."""

from __future__ import annotations

from p2pfs import errors, green
from p2pfs.buckets.master_keys.master_key_status import keys_needed_here
from p2pfs.content.progress import report_progress
from p2pfs.formats.json_records import encode
from p2pfs.health.health import check_stop
from p2pfs.ledger.raft.group_view import check_voter_stop
from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import read_flags
from p2pfs.node.handlers.responses import AuditWaiter
from p2pfs.node.services import Services
from p2pfs.node.status.drain import (
    DRAINING,
    POLL_S,
    drain_status,
    remaining_work,
    require_disks_for_stripes,
    require_enough_members,
)
from p2pfs.node.status.health import PinLoss, cluster_health
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

HANDOVER_POLL_S = 2.0
"""Interval between checks that the other members have the pins of a draining node."""
MAX_LISTED_PINS = 100
"""Maximum number of pins listed in a response."""


def drain(services: Services, session: Session, line: Line) -> None:
    """DRAIN: hand this node's shards over to the others. With `wait`, respond once they hold all of its data.

    With `dry_run`, only check whether that is possible, and respond with the present state.
    """
    flags = read_flags(session.body(), "wait", "cancel", "dry_run")
    membership, replicated_catalog = services.cluster.membership, services.replicated_catalog
    should_drain = not flags["cancel"]
    if should_drain and not membership.me.drains:
        if loss := services.proposer.loss_reason or services.ledger.gap_reason:
            raise errors.Refused(f"a drain moves only the blocks that the ledger refers to, and {loss}")
        require_enough_members(services)
        require_disks_for_stripes(services, own_disks_left=0)
    if flags["dry_run"]:
        session.reply(wire.dump_json(drain_status(services)))
        return
    replicated_catalog.run(replicated_catalog.catalog.set_meta, DRAINING, "yes" if should_drain else "no")
    membership.drain(should_drain)
    services.cluster.is_drain_resumed = False
    services.cluster.changed()
    response = drain_status(services)
    if flags["wait"]:
        waiter = AuditWaiter(services)
        with report_progress(session, lambda: remaining_work(services), waiter.fail):
            # Respond with the check that ended the wait: in a busy cluster, another one might see a store in flight.
            while response["is_draining"] and not response["is_drained"]:
                green.sleep(HANDOVER_POLL_S if services.audit.is_drained else POLL_S)
                waiter.check()
                response = drain_status(services)
    session.reply(wire.dump_json(response))


def can_stop(services: Services, session: Session, line: Line) -> None:
    """CANSTOP: query the peers about every live block on this node, and about the state of their ledgers."""
    read_flags(session.body())
    cluster = services.cluster
    waiter = AuditWaiter(services)
    with report_progress(session, waiter.progress, waiter.fail):
        basis, has_rows = services.gc_roots.basis, services.ledger.raft_node.is_complete
        request = services.audit.find_sole_replicas()
        waiter.wait_for_pass(request)
        report = request.report
        try:
            services.audit.live_set.checks.verify()
        except errors.Unready:
            has_rows = False
        has_pins_elsewhere = services.anti_entropy.is_known_elsewhere(1)
        sole_keys = keys_needed_here(services.master_keys, 1)
        ledger_reasons, ledger_remarks = check_voter_stop(cluster_health(services).ledger, cluster.id)
    blocks, size = report.sole_replicas
    writable = [peer for peer in cluster.live_peers() if peer.member.is_staying and not peer.member.fault]
    down = [it.name for it in cluster.down_members() if it.id != cluster.id]
    reasons, remarks = check_stop(
        only_here_blocks=blocks, only_here_bytes=size,
        unreadable=len(report.unreadable) if services.audit.live_set.has_gaps else 0,  # else all of them are removed
        has_pins_elsewhere=has_pins_elsewhere, others=len(writable),
        quorum=cluster.quorum(services.config.cluster.write_quorum), down=down,
    )
    reasons += ledger_reasons
    if not has_rows or basis != services.gc_roots.basis:
        reasons.append("this node is rebuilding its metadata, and cannot tell which of its blocks are needed")
    if sole_keys:
        reasons.append(f"no other member that responds has saved the master key {sole_keys}; see `p2pfs-cli status`")
    reasons += [
        f"the disk {disk.path} has failed or does not respond, and may hold the only replicas of some blocks"
        for disk in services.disk_manager.disks.disks[1:]
        if disk.store is not None and (disk.queue.stalled_s or not disk.is_readable)
    ]
    remarks += ledger_remarks
    pins = [encode(PinLoss.of(it)) for it in report.affected_pins[:MAX_LISTED_PINS]]
    session.reply(wire.dump_json({
        "can_stop": not reasons, "reasons": reasons, "remarks": remarks, "only_here_blocks": blocks,
        "only_here_bytes": size, "pins": pins,
    }))
