"""Builds the reports for PEERS and STATUS."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from typing import Any

from p2pfs.catalog.catalog import RecordCounts
from p2pfs.cluster.features import too_old_message
from p2pfs.formats.json_records import encode
from p2pfs.formats.problems import Advice, Problem
from p2pfs.health.node_shortage import Shortage, find_shortage
from p2pfs.node.mirror.report import mirror_states, mirrored_by
from p2pfs.node.services import Services
from p2pfs.node.status.capacity import repair_remarks
from p2pfs.node.status.health import ClusterHealth, cluster_health
from p2pfs.node.status.parity import ParityNote, default_policy, new_stripe_survival, parity_notes
from p2pfs.units import format_size
from p2pfs.version import VERSION

LOW_SPACE_FRACTION = 0.1
"""A node counts as nearly full when less than this fraction of its space is free."""


def peer_rows(services: Services) -> Iterator[dict[str, Any]]:
    """Yield one row for each member, sorted by name."""
    cluster = services.cluster
    clock_offset = time.time() - time.monotonic()
    for member, _, seen, rtt_s, _ in sorted(cluster.membership.known(), key=lambda known: known.member.name):
        is_self = member.id == cluster.id
        peer = cluster.peers.known(member.id)
        refusal = too_old_message(member.name) if cluster.peers.releases.is_refused(member.id) else ""
        yield {
            "name": member.name, "id": member.id, "address": ",".join(member.addresses), "state": member.shown_state,
            "self": is_self, "zone": member.zone, "capacity": member.capacity,
            "used": services.local.usage().bytes if is_self else member.used_bytes,
            "free": services.local.run(services.local.store.free_bytes) if is_self else member.free_bytes,
            "incarnation": member.incarnation, "version": member.version,
            "last_seen": round(time.time(), 3) if is_self else None if seen is None else round(clock_offset + seen, 3),
            "rtt_ms": None if rtt_s is None else round(1000 * rtt_s, 3),
            "clock_ahead_s": round(peer.clock_ahead_s, 3) if peer else 0.0,
            "error": refusal or member.fault or (peer.recent_error if peer else ""),
        }


def status_report(services: Services) -> dict[str, Any]:
    """Return this node's view of its own and the cluster's health. docs/internals/OUTPUT.md explains each field."""
    cluster, config = services.cluster, services.config
    members = cluster.members()
    usage = services.local.usage()
    free = services.local.run(services.local.store.free_bytes)
    counts = services.replicated_catalog.run(services.replicated_catalog.catalog.counts)
    summary = cluster_health(services)
    ledger = summary.ledger and summary.ledger._asdict() | {"nodes": [node._asdict() for node in summary.ledger.nodes]}
    notes = _parity_notes(services, summary)
    remarks = [
        *(_remark(f"{it.what}; {it.do}", "inspect") for it in notes if it.is_wrong),
        *repair_remarks(services, summary.disks), *_warnings(services, free, counts),
    ]
    advice = [*summary.health.advice, *((it.text, remedy) for it in remarks for remedy in it.advice)]
    shortage = find_shortage(members, summary.unresponsive, config.cluster.replicas)
    replicas = possible_replicas(services, shortage)
    return {
        "verdict": summary.health.verdict, "reasons": [*summary.health.reasons, *(it.text for it in remarks)],
        "problems": [{"verdict": it.verdict, "text": it.text} for it in summary.problems], "ledger": ledger,
        "advice": [{"reason": reason} | it._asdict() for reason, it in advice],
        "temporary_bytes": sum(it.temporary_bytes for it in summary.reports.values()),
        "shortage": summary.shortage.text if summary.shortage else "",
        "left_bytes": summary.health.left_bytes, "time_to_go_s": summary.health.time_to_go_s,
        "health": encode(summary.counts), "lost_pins": encode(summary.lost),
        "node": services.caller.name, "id": cluster.id, "version": VERSION,
        "address": ",".join(cluster.membership.me.addresses),
        "uptime_s": round(time.time() - services.started, 1), "is_draining": cluster.membership.me.drains,
        "members": {state: sum(m.state == state for m in members) for state in sorted({m.state for m in members})},
        "replicas": config.cluster.replicas, "replicas_possible": replicas,
        "replicas_kept": (not shortage and services.disk_reports.kept_replicas()) or replicas,
        "write_quorum": max(cluster.quorum(config.cluster.write_quorum), services.disk_reports.quorum()),
        "scarce_pins": services.audit.live_set.low_replica_pins.count,
        "pins": counts.live, "tombstones": counts.removed,
        "blocks": usage.blocks, "stored_bytes": usage.bytes, "is_counted": usage.is_exact, "free_bytes": free,
        "quarantined": services.local.run(services.local.store.quarantined),
        "audit": services.audit.state(), "scrub": services.scrub.state(),
        "buffers_in_use": sum(
            pool.in_use for pool in (services.own_buffers, services.serve_buffers, services.paced_buffers)
        ),
        "memory_bytes": _resident_bytes(), "disks": [it._asdict() for it in summary.disks],
        "stripes": encode(summary.stripes), "conversions": encode(summary.conversions),
        "mirrors": encode(mirror_states(services)), "mirrored_by": encode(mirrored_by(services)),
        "workers": [worker.describe() for worker in services.workers],
        "parity": _parity(services, notes), "parity_notes": [it._asdict() for it in notes],
    }


def _parity_notes(services: Services, summary: ClusterHealth) -> list[ParityNote]:
    reports = sorted(summary.reports.items())
    return list(parity_notes(services, [name for name, it in reports if it.lacks_isal]))


def _parity(services: Services, notes: list[ParityNote]) -> dict[str, Any] | None:
    if not (policy := default_policy(services)).is_coded:
        return None
    survival = None if any(it.is_wrong for it in notes) else new_stripe_survival(services, policy)
    return {"code": str(policy), "survives": survival and survival._asdict()}


def possible_replicas(services: Services, shortage: Shortage | None) -> int:
    """Return the replicas that a new block can have now."""
    if shortage:
        return shortage.available
    on_disks = services.disk_reports.replicas()
    return services.cluster.cap_replicas(services.config.cluster.replicas) if on_disks is None else on_disks


def _remark(text: str, action: str, node: str = "") -> Problem:
    return Problem("healthy", text, (Advice(action, node),))


def _warnings(services: Services, free: int, counts: RecordCounts) -> Iterator[Problem]:
    """Yield remarks on conditions that do not endanger data yet, but will cause problems."""
    for member in services.cluster.members():
        is_self = member.id == services.cluster.id
        left, used = (free, services.local.usage().bytes) if is_self else (member.free_bytes, member.used_bytes)
        if member.is_reachable and (left or used) and left < LOW_SPACE_FRACTION * (left + used):
            yield _remark(
                f"{member.name} is nearly full: {format_size(left)} are left; add a node, remove something, or raise "
                "its limits", "add-space", member.name,
            )
    if services.cluster.dead_members() and not services.cluster.live_peers():
        yield _remark(
            "no other member responds at its last known address; if the addresses have changed, list the new ones in "
            "[cluster] seeds of this node, and reload it", "inspect",
        )
    for target, state in services.alerts.items():
        if state.error:
            text = f"{services.caller.name} cannot send alerts to {target}; `p2pfs-cli test-alert` there says why"
            yield Problem("healthy", text)
    max_pins = services.config.storage.max_pins
    if sum(counts) > (1 - LOW_SPACE_FRACTION) * max_pins:
        yield _remark(
            f"the catalog is nearly full: {sum(counts)} of {max_pins} records; remove something, or raise [storage] "
            "max_pins", "inspect",
        )
    pause_reason = services.audit.report.gc_blocker
    if pause_reason and services.audit.report.waiting.blocks and not services.audit.passes.has_untried_gaps:
        yield _remark(f"garbage collection is paused on {services.caller.name}: {pause_reason}", "inspect")


def _resident_bytes() -> int:
    with open("/proc/self/statm", encoding="ascii") as statm:
        return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
