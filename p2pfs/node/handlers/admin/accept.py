"""Handles ACCEPT: lists what waits for the operator after a restore, damage or a clock jump, and accepts it."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator

from p2pfs import errors
from p2pfs.catalog.catalog import INCOMPLETE_KEY
from p2pfs.health.doubts import CATALOG, CLOCK, LEDGER, AcceptRequest, Doubt, Doubts
from p2pfs.net.server import Session
from p2pfs.node.services import Services
from p2pfs.node.status.health import query_health
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

log = logging.getLogger(__name__)


def accept(services: Services, session: Session, line: Line) -> None:
    """ACCEPT: accept the doubts that the request names, and respond with all that the node had."""
    found = accept_doubts(services, wire.decode_options(AcceptRequest, session.body()).kinds)
    session.reply(wire.dump_json({"doubts": [it._asdict() for it in found.doubts], "obstacle": found.obstacle}))


def list_doubts(services: Services) -> Doubts:
    """Return the node's doubts. Just after a start, this waits for the ledger's election."""
    return Doubts(list(_doubts(services)), _obstacle(services))


def _doubts(services: Services) -> Iterator[Doubt]:
    catalog = services.replicated_catalog
    if catalog.run(catalog.catalog.lacks_records):
        yield Doubt(CATALOG, (
            "Changes are missing if the node made them while its disks were absent, or if its metadata was damaged. "
            "Whatever `p2pfs-cli ls` and `p2pfs-cli ls s3://` lack now is given up, and its space is freed. Nothing "
            "that they list is deleted."
        ))
    if services.ledger.find_loss():
        yield Doubt(LEDGER, (
            "Buckets go on with the objects that are left. The others are given up, and their space is freed. If you "
            "have a newer export, bring it back first with `p2pfs-cli s3 import`."
        ))
    if consequence := services.clock.jump_consequence():
        yield Doubt(CLOCK, consequence, bool(services.clock.problems()))


def _obstacle(services: Services) -> str:
    """Whatever is absent may have the very metadata that would be given up."""
    if absent := sorted(it.path for it in services.disk_manager.disks.unavailable()):
        return (
            f"{', '.join(absent)} cannot be read, and may have newer metadata. Mount it; if it is dead, run "
            f"`p2pfs-cli disk replace {absent[0]} NEW`, or without a new disk `p2pfs-cli disk forget {absent[0]}`"
        )
    try:
        services.local.run(services.metadata_copy.guard.check_collectable)
    except errors.Unready as error:
        return str(error)
    cluster, reports = services.cluster, query_health(services.cluster)
    # Just after a start, a member that is down still counts as alive.
    if names := ", ".join(it.name for it in cluster.members() if it.id != cluster.id and it.id not in reports):
        return f"{names} is down, and may have newer metadata. Start it; if it is gone, `p2pfs-cli forget` it"
    if disk := next((it for report in reports.values() for it in report.disks if it.is_unreadable), None):
        return f"{disk.title} cannot be read, and may have newer metadata. Mount or replace it"
    if services.cluster.is_undiscovered:
        return "no other member has been reached yet, and they may have newer metadata. Start one of [cluster] seeds"
    return ""


def accept_doubts(services: Services, kinds: Collection[str]) -> Doubts:
    """Accept the doubts of these kinds, and return all that there were. Raises Refused, Unready, NoSpace."""
    found = list_doubts(services)
    accepted = {it.kind for it in found.doubts if it.kind in kinds}
    if found.obstacle and accepted - {CLOCK}:
        raise errors.Refused(found.obstacle)
    if LEDGER in accepted:  # first, since it may refuse
        services.ledger.accept_loss()
    if CATALOG in accepted:
        catalog = services.replicated_catalog
        catalog.run(catalog.catalog.set_meta, INCOMPLETE_KEY, "no")
    if CLOCK in accepted:
        services.clock.accept_jump()
    if accepted:
        log.warning("the operator has accepted the state of the %s", " and the ".join(sorted(accepted)))
        services.audit.retry_collection()  # or `status` would go on saying that it waits for this
    return found
