"""Computes used space, free space, and the space that removed files still occupy."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Annotated, Any, NamedTuple

from p2pfs import green
from p2pfs.core.disk_report import Inodes, ReportedDisks
from p2pfs.core.json_records import between, encode
from p2pfs.core.protocol import wire
from p2pfs.core.redundancy import Redundancy
from p2pfs.core.status.capacity import Layout, NodeSpace, fill_level, usable_bytes, write_replicas
from p2pfs.core.stripes.counts import StripeCounts
from p2pfs.node.meta import trash
from p2pfs.node.services import Services
from p2pfs.node.status.free_space import disk_repair_level, replica_layout
from p2pfs.node.status.parity import default_policy, new_stripe_survival, policy_shortage, stored_stripes

RECOUNT = "recount"
"""Like the scope `node`, but first counts recent removals if that is quick."""
RECOUNT_S = 1.5
"""Less than the time that a node waits for its peers."""
_Bytes = Annotated[int, between(-(2**63) + 1, 2**63 - 1)]


class NodeCapacity(NamedTuple):
    """The disk usage of one node, in bytes."""

    id: str
    used: _Bytes
    free: _Bytes
    held: _Bytes
    """The part of `used` that no pin references any more, as of the last walk of all pins."""
    disks: ReportedDisks = ()
    stripes: StripeCounts = StripeCounts()
    is_counting: bool = False
    """Whether `held` lacks recent removals."""
    temporary: _Bytes = 0
    """The part of `used` that is surplus copies of the blocks of stripes."""
    reclaimable: _Bytes = 0
    inodes: Inodes = Inodes()
    """Those of the disk that has the smallest share of them left."""


_parse_capacity = partial(wire.decode_body, NodeCapacity)


def cluster_capacity(services: Services, should_recount: bool = True) -> dict[str, Any]:
    """Return the disk usage of all members, and how much more the cluster can store.

    Callers that poll do without the recount of recent removals, which makes every member walk its pins.
    """
    cluster = services.cluster
    reported, unresponsive = _all_capacities(services, should_recount)
    members: list[dict[str, Any]] = []
    for member in cluster.members():
        report = reported.get(member.id)
        members.append({
            "name": member.name, "state": member.shown_state, "used": report.used if report else member.used_bytes,
            "free": report.free if report else member.free_bytes, "held": report.held if report else None,
            "free_inodes": report.inodes.free if report else None,
        })
    takers = [
        (member, row) for row, member in zip(members, cluster.members(), strict=True)
        if member.is_reachable and not member.drains and not member.fault and member.id not in unresponsive
    ]
    nodes = [
        NodeSpace.of(it.capacity, row["used"], row["free"], reported[it.id].disks if it.id in reported else ())
        for it, row in takers
    ]
    policy = default_policy(services)
    replicas, fits = _fit_with_replicas(services, nodes, policy.replicas, unresponsive)
    coded = _fit_with_parity(services, nodes, policy) if policy.is_coded else {}
    shortage, level = policy_shortage(services, unresponsive), disk_repair_level(services, nodes)
    held = sum(row["held"] or 0 for row in members)
    return {
        "used": sum(row["used"] or 0 for row in members), "free": sum(row["free"] for _, row in takers),
        "copies": replicas, "temporary": sum(it.temporary for it in reported.values()),
        "fill_level": round(fill_level(nodes), 4), "repair_level": level and round(level, 4),
        "reclaimable": sum(it.reclaimable for it in reported.values()),
        "inode_level": round(max((it.inodes.level for it in reported.values()), default=0.0), 9),
        "conversions": encode(services.conversions.backlog),
        "fits": fits, "held": held, "until": _reclaim_time(services) if held else None,
        "is_counting": any(it.is_counting for it in reported.values()),
        "members": members, "shortage": shortage.text if shortage else "",
        "disks": [disk._asdict() for it in cluster.members() if it.id in reported for disk in reported[it.id].disks],
        "stripes": encode(stored_stripes(services, (it.stripes for it in reported.values() if it.stripes))),
    } | coded


def node_capacity(services: Services) -> NodeCapacity:
    """Return the disk usage of this node."""
    local, audit = services.local, services.audit
    free, disks = local.run(local.store.free_bytes), services.disk_reports.of_node()
    return NodeCapacity(
        services.cluster.id, local.usage().bytes, free, audit.report.waiting.bytes,
        tuple(services.disk_reports.own()), audit.stripes.counts, not audit.covers_removals,
        audit.stripes.temporary_bytes, sum(it.reclaimable_bytes or 0 for it in disks),
        max((Inodes(it.inodes, it.free_inodes) for it in disks), key=lambda it: it.level),
    )


def _all_capacities(services: Services, should_recount: bool) -> tuple[dict[str, NodeCapacity], set[str]]:
    """Return the members' reports by ID, and the IDs of the live members that did not respond."""
    responses = services.cluster.query_peers(_parse_capacity, "ROOM", "node")
    others = list(responses.results.values())
    if should_recount:
        with contextlib.closing(green.Group("recount")) as group:
            group.spawn("own", services.audit.count_removals, RECOUNT_S)
            if any(it.is_counting for it in others):
                others += services.cluster.query_peers(_parse_capacity, "ROOM", RECOUNT).results.values()
            group.join(RECOUNT_S)
    return {report.id: report for report in [node_capacity(services), *others]}, set(responses.failures)


def _fit_with_parity(services: Services, nodes: list[NodeSpace], policy: Redundancy) -> dict[str, Any]:
    """Return the fields for `[cluster] parity`. They replace `fits` only if new content gets parity now."""
    survival = new_stripe_survival(services, policy)
    if survival is None:
        return {"parity": {"code": str(policy), "survives": None}}
    fits = services.local.run(usable_bytes, nodes, Layout.of_stripes(policy, survival))
    return {"parity": {"code": str(policy), "survives": survival._asdict()}, "fits": fits}


def _fit_with_replicas(
    services: Services, nodes: list[NodeSpace], wanted: int, unresponsive: set[str]
) -> tuple[int, int]:
    """Return the replicas that a write gets now, and the content that fits with that many."""
    cluster = services.cluster
    quorum = min(wanted, cluster.quorum(services.config.cluster.write_quorum))
    free = [sum(disk.free for disk in it.disks) for it in nodes]
    replicas = write_replicas(free, cluster.cap_replicas(wanted), quorum)
    layout = Layout(Redundancy.of_replicas(replicas), 1)
    if (on_disks := services.disk_reports.replicas(unresponsive, wanted)) is not None and len(nodes) >= quorum:
        replicas = max(on_disks, quorum, min(wanted, services.disk_reports.quorum()))
        layout = replica_layout(wanted, [it.without_full_disks() for it in nodes])
        if layout.policy.replicas < replicas:
            return replicas, 0
    return replicas, services.local.run(usable_bytes, nodes, layout)


def _reclaim_time(services: Services) -> float:
    """Return the Unix time at which everything removed so far becomes eligible for garbage collection."""
    replicated_catalog, grace_s = services.replicated_catalog, services.config.storage.gc_grace
    now_s, since_ms = replicated_catalog.now_ms() / 1000, trash.start_ms(replicated_catalog, grace_s)
    last = replicated_catalog.run(replicated_catalog.catalog.removed_since, since_ms, None, 1)
    return (last[0].removed_ms / 1000 if last else now_s) + grace_s
