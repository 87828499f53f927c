"""Handles STATUS, HEALTH, PEERS, METRICS, ROOM and FACTS, and for the console SHARDS, TRAFFIC and HISTORY."""

from __future__ import annotations

import importlib
import time

from p2pfs import errors, green, metrics
from p2pfs.formats.json_records import encode
from p2pfs.formats.placement import SHARDS
from p2pfs.health import dashboard_stats
from p2pfs.health.history import Events
from p2pfs.health.node_shortage import find_shortage
from p2pfs.net.server import Session
from p2pfs.node.content.redundancy_policy import needed_replicas
from p2pfs.node.handlers.requests import is_cluster_scope
from p2pfs.node.handlers.responses import send_rows
from p2pfs.node.services import Services
from p2pfs.node.status.capacity import RECOUNT, RECOUNT_S, cluster_capacity, node_capacity
from p2pfs.node.status.diagnostics import PEER_TIMEOUT_S, gather, own_facts
from p2pfs.node.status.gauges import refresh_gauges
from p2pfs.node.status.health import node_health
from p2pfs.node.status.report import peer_rows
from p2pfs.node.status.report import status_report as status_report
from p2pfs.node.status.usage import USAGE, cluster_usage, note_scrub
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line
from p2pfs.repair.audit.shard_states import DEGRADED, HEALTHY, UNKNOWN, stripe_shard_state

_gather_lock = green.Semaphore(1)


def shards(services: Services, session: Session, line: Line) -> None:
    """SHARDS: return the state of each shard as one character."""
    results = [services.audit.diff.shards]
    if stripes := services.audit.stripes.counts_by_shard:
        states = {shard: stripe_shard_state(counts) for shard, counts in stripes.items()}
        results.append("".join(states.get(shard, UNKNOWN) for shard in range(SHARDS)))
    shortage = None
    if is_cluster_scope(line):
        responses = services.cluster.query_peers(dashboard_stats.parse_shards, "SHARDS", "node")
        results += responses.results.values()
        shortage = find_shortage(services.cluster.members(), responses.failures, needed_replicas(services))
    merged = dashboard_stats.merge_shard_maps(results)
    if shortage is not None:  # no shard is fully replicated then, even before the audits have recounted
        merged = merged.replace(HEALTHY, DEGRADED)
    session.reply(merged.encode("ascii"))


def traffic(services: Services, session: Session, line: Line) -> None:
    """TRAFFIC: return the traffic of the last hour."""
    results = [services.traffic.samples()]
    if is_cluster_scope(line):
        results += services.cluster.query_peers(dashboard_stats.parse_traffic, "TRAFFIC", "node").results.values()
    session.reply(dashboard_stats.traffic_to_wire(dashboard_stats.sum_traffic(results)))


def history(services: Services, session: Session, line: Line) -> None:
    """HISTORY: return this node's last events."""
    note_scrub(services)
    session.reply(wire.dump_json(encode(Events(services.history.events))))


def facts(services: Services, session: Session, line: Line) -> None:
    """FACTS: with `all`, send the other members' facts as parts. This node's facts are the final response."""
    if not wire.parse_json(session.body(), dict).get("all"):
        session.reply(wire.dump_json(own_facts(services)))
        return
    # Every member probes every other one, so run only one round at a time.
    if not _gather_lock.acquire(timeout=2 * PEER_TIMEOUT_S):
        raise errors.Busy("too many concurrent requests of this kind; try again in a moment")
    try:
        rows = gather(services)
    finally:
        _gather_lock.release()
    for row in rows[1:]:
        session.part(wire.dump_json(row) + b"\n")
    session.reply(wire.dump_json(rows[0]))


def health(services: Services, session: Session, line: Line) -> None:
    """HEALTH: return this node's audit results."""
    lacks_records = services.replicated_catalog.run(services.replicated_catalog.catalog.lacks_records)
    extra = {
        "lacks_records": lacks_records, "missing_shards": services.audit.missing_shards,
        "lost_shards": services.audit.lost_shards, "is_busy": services.audit.pace.clients.is_busy(time.monotonic()),
        "relied_s": services.replicator.relied_s(), "borrowed_s": services.replicator.uncommitted.borrowed_s(),
        "places_caller": session.peer.id in services.cluster.order(0), "is_stuck": services.audit.trouble.is_stuck,
    }
    session.reply(wire.dump_json(encode(node_health(services)) | extra))


def peers(services: Services, session: Session, line: Line) -> None:
    """PEERS: list all members."""
    send_rows(session, peer_rows(services))
    session.reply()


def status(services: Services, session: Session, line: Line) -> None:
    """STATUS: report the health of this node and of the cluster."""
    session.reply(wire.dump_json(status_report(services)))


def metrics_text(services: Services, session: Session, line: Line) -> None:
    """METRICS: refresh the gauges, and return all metrics in the Prometheus text format."""
    refresh_gauges(services)
    services.local.run(importlib.import_module, "prometheus_client")  # the first import would stall the event loop
    session.reply(metrics.render())


def capacity(services: Services, session: Session, line: Line) -> None:
    """ROOM: report the disk usage of this node, or that of all members and how much more the cluster can store."""
    if line.args[0] == USAGE:
        session.reply(wire.dump_json(encode(cluster_usage(services))))
        return
    if is_recount := line.args[0] == RECOUNT:
        services.audit.count_removals(RECOUNT_S)
    report = node_capacity if is_recount or not is_cluster_scope(line) else cluster_capacity
    session.reply(wire.dump_json(encode(report(services))))
