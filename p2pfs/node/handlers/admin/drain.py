"""Handles DRAIN, which hands this node's shards over to the other members."""

from __future__ import annotations

from p2pfs import errors, green
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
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
from p2pfs.node.transfer.progress import report_progress

HANDOVER_POLL_S = 2.0
"""Interval between checks that the other members have the pins of a draining node."""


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
