"""Computes used space, free space and what fits, and the space that removed files still occupy."""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Annotated, Any, NamedTuple

from p2pfs import green
from p2pfs.cluster.own_disks import current_members
from p2pfs.cluster.swim.member import Member
from p2pfs.content.stripes.rules.counts import StripeCounts
from p2pfs.content.stripes.rules.survival import policy_survival
from p2pfs.disks.disk_report import DiskReport, Inodes, ReportedDisks
from p2pfs.formats.json_records import between, encode
from p2pfs.formats.placement import copies_on_member
from p2pfs.formats.problems import Advice, Problem
from p2pfs.formats.redundancy import Redundancy
from p2pfs.health.capacity import Layout, NodeSpace, fill_level, repair_level, usable_bytes, write_replicas
from p2pfs.node.services import Services
from p2pfs.node.status.parity import default_policy, new_stripe_survival, policy_shortage, stored_stripes
from p2pfs.protocol import wire
from p2pfs.repair import trash

RECOUNT = "recount"
"""Like the scope `node`, but first counts recent removals if that is quick."""
RECOUNT_S = 1.5
"""Less than the time that a node waits for its peers."""
_Bytes = Annotated[int, between(-(2**63) + 1, 2**63 - 1)]
REMARK_FROM = 0.9
"""`status` names the repair level from this share of it."""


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


# --- free space ----------------------------------------------------------------------------------------
# Reports on free space for STATUS and ROOM: whether writes succeed, what fits, and whether a disk can be repaired.

def node_spaces(services: Services, disks: Sequence[DiskReport]) -> list[NodeSpace]:
    """Return the space of the members that take blocks, from their gossip and these reports of their disks."""
    by_node: dict[str, list[DiskReport]] = collections.defaultdict(list)
    for disk in disks:
        by_node[disk.node_id].append(disk)
    return [NodeSpace.of(it.capacity, it.used_bytes, it.free_bytes, by_node[it.id]) for it in _takers(services)]


def _takers(services: Services) -> list[Member]:
    members = current_members(services.cluster, services.disk_manager.disks)
    return [it for it in members if it.is_reachable and not it.drains and not it.fault]


def coded_layout(services: Services, policy: Redundancy) -> Layout | None:
    """Return how stripes are spread, or None if there are too few disks for them even with free space."""
    survival = policy_survival(services.stripes.exchange.topology(), policy)
    return Layout.of_stripes(policy, survival) if survival.disks == policy.parity else None


def replica_layout(replicas: int, nodes: Sequence[NodeSpace]) -> Layout:
    """Return how replicas are spread. Their number is limited by what the members' disks can hold."""
    per_node = copies_on_member(replicas, sorted((len(it.disks) for it in nodes), reverse=True), 0)
    possible = sum(min(per_node, len(it.disks)) for it in nodes)
    return Layout(Redundancy.of_replicas(max(1, min(replicas, possible))), per_node)


def disk_repair_level(services: Services, nodes: Sequence[NodeSpace]) -> float | None:
    """Return `capacity.repair_level` for the cluster's policy, or None if content has no redundancy to repair from."""
    policy = default_policy(services)
    layout = (coded_layout(services, policy) if policy.is_coded else None) or replica_layout(policy.replicas, nodes)
    return services.local.run(repair_level, nodes, layout) if layout.policy.parity else None


def repair_remarks(services: Services, disks: Sequence[DiskReport]) -> Iterator[Problem]:
    """Yield a remark if the disks are nearly, or already, too full to repair a lost one."""
    nodes = node_spaces(services, disks)
    if (level := disk_repair_level(services, nodes)) and (fill := fill_level(nodes)) >= REMARK_FROM * level:
        yield Problem("healthy", (
            f"the disks are {100 * fill:.0f} % full, and the others can take the blocks of a lost one only up to "
            f"{100 * level:.0f} %; add a disk or a node, or remove content"
        ), (Advice("add-disk"), Advice("add-space")))


def write_problems(services: Services) -> Iterable[Problem]:
    """Yield the problems that make stores fail for lack of space."""
    cluster, catalog = services.cluster, services.replicated_catalog
    members = _takers(services)
    full = [it for it in members if it.is_full]
    config = services.config.cluster
    needed = cluster.quorum(min(config.write_quorum, default_policy(services).replicas))
    # `disk_health.space_problems` names the disks of a single machine.
    if full and len(members) - len(full) < needed and not (cluster.size == 1 and full[0].disks):
        yield Problem("degraded", (
            f"stores need {needed} node{'s' * (needed > 1)} with free space, and {', '.join(it.name for it in full)} "
            f"{'has' if len(full) == 1 else 'have'} none; add a disk or a node, remove content, or raise [storage] "
            "max_size"
        ), (*(Advice("add-space", it.name) for it in full[:4]), Advice("add-node")))
    if catalog.catalog.is_full:
        text = f"{services.caller.name} takes no new pins: {catalog.full_message()}"
        yield Problem("degraded", text, (Advice("inspect", services.caller.name),))
