"""Computes the health of the cluster by collecting and summing the audit results of all members."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping
from types import MappingProxyType
from typing import Annotated, NamedTuple

from p2pfs import green
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.content.stripes.rules.counts import StripeCounts, repair_time_s, stripe_problems
from p2pfs.conversion.rules import Backlog
from p2pfs.disks.disk_report import DiskReport, ReportedDisks
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import INLINE, at_most, between
from p2pfs.formats.placement import SHARDS
from p2pfs.formats.problems import DownMember, Problem, ReportedProblems, worst_first
from p2pfs.health.duplicate_members import shared_names
from p2pfs.health.health import Health, OneWayLink, block_problems, evaluate
from p2pfs.health.node_shortage import Shortage, find_shortage
from p2pfs.ledger.raft.group_view import LedgerReport, LedgerView, ledger_view
from p2pfs.node.services import Services
from p2pfs.node.status.local_problems import own_problems
from p2pfs.node.status.parity import lacks_isal, policy_shortage, stored_stripes
from p2pfs.protocol import wire
from p2pfs.repair.audit.audit_counts import AuditCounts, total
from p2pfs.repair.audit.lost_pins import DamagedPin
from p2pfs.repair.disks.disk_health import unmounted_nodes
from p2pfs.units import format_duration, format_size

MAX_LOST_PINS = 100
"""Maximum number of lost pins that one member reports."""


class PinLoss(NamedTuple):
    """A pin that has lost blocks."""

    cid: CID
    name: str
    blocks: int
    bytes: int

    @classmethod
    def of(cls, damaged: DamagedPin) -> PinLoss:
        """Describe what the audit found."""
        return cls(damaged.pin.cid, damaged.pin.name, damaged.blocks, damaged.bytes)


class NodeHealth(NamedTuple):
    """The health report that a node gives to its peers."""

    counts: Annotated[AuditCounts, INLINE]
    is_current: bool
    is_done_once: bool
    """Whether an audit has completed since the node started."""
    oldest_scrub_s: float | None
    lost: Annotated[list[PinLoss], at_most(MAX_LOST_PINS)]
    problems: ReportedProblems = ()
    ledger: Annotated[LedgerReport, INLINE] = LedgerReport()
    disks: ReportedDisks = ()
    pending_shards: Annotated[int, between(0, SHARDS)] = 0
    """The shards whose blocks may still have to move between its disks."""
    stripes: StripeCounts = StripeCounts()
    conversions: Backlog = Backlog()
    lacks_isal: bool = False
    temporary_bytes: Annotated[int, between(0, 2**63 - 1)] = 0
    """The size of its copies of blocks that are also where they belong, and will be dropped."""
    time_left_s: Annotated[int, between(0, 2**63 - 1)] = 0
    """How long its own repairs and moves will take at their recent speed."""
    moved_bytes: Annotated[int, between(0, 2**63 - 1)] = 0
    """What it has copied between its disks since it had no `pending_shards`."""


def node_health(services: Services) -> NodeHealth:
    """Return this node's health report."""
    audit = services.audit
    lost = [] if _doubts_losses(services) else [PinLoss.of(it) for it in audit.lost_pins[:MAX_LOST_PINS]]
    is_failing = any(worker.name.startswith("ledger") for worker in green.failing_workers())
    blocks, stripes = _own_counts(services)
    left_s = max(audit.time_left_s(blocks, stripes), services.disk_manager.time_left_s or 0)
    return NodeHealth(
        blocks, audit.is_current, audit.has_compared and audit.stripes.has_checked,
        services.scrub.state()["oldest_s"], lost,
        tuple(own_problems(services)), LedgerReport(services.ledger.status(), is_failing),
        tuple(services.disk_reports.own()), services.disk_manager.pending_shards, stripes,
        services.conversions.backlog, lacks_isal=lacks_isal(services), temporary_bytes=audit.stripes.temporary_bytes,
        time_left_s=round(left_s), moved_bytes=services.disk_manager.moved_bytes,
    )


def _doubts_losses(services: Services) -> bool:
    """While no disk is mounted, or one that has returned is not open or searched yet, nothing is known to be lost."""
    disks = services.disk_reports.own()
    is_opening = any(it.state == "starting" for it in disks)
    return bool(unmounted_nodes(disks)) or is_opening or services.audit.passes.has_untried_gaps


def _own_counts(services: Services) -> tuple[AuditCounts, StripeCounts]:
    """Return the audit's counts, with doubtful losses as out of reach."""
    blocks, stripes = services.audit.diff.counts, services.audit.stripes.counts
    if not _doubts_losses(services):
        return blocks, stripes
    return blocks._replace(
        silent_blocks=blocks.silent_blocks + blocks.lost_blocks, silent_bytes=blocks.silent_bytes + blocks.lost_bytes,
        lost_blocks=0, lost_bytes=0,
    ), stripes._replace(unreachable=stripes.unreachable + stripes.lost, lost=0)


class ClusterHealth(NamedTuple):
    """The combined health of all members that responded."""

    health: Health
    counts: AuditCounts
    lost: list[PinLoss]
    problems: list[Problem]
    ledger: LedgerView | None
    shortage: Shortage | None
    disks: list[DiskReport]
    stripes: StripeCounts = StripeCounts()
    conversions: Backlog = Backlog()
    reports: Mapping[str, NodeHealth] = MappingProxyType({})
    """The reports by the members' names."""
    unresponsive: Collection[str] = ()
    """The ids of the live members that did not respond."""


def query_health(cluster: Cluster, ids: Iterable[str] | None = None) -> dict[str, NodeHealth]:
    """Return the health reports of these members, or of all live peers, by ID. Those that are late are left out."""
    return cluster.query_peers(lambda body: wire.decode_body(NodeHealth, body), "HEALTH", ids=ids).results


def all_reports(services: Services) -> list[NodeHealth]:
    """Return the health reports of this node and of the peers that respond in time."""
    return [node_health(services), *query_health(services.cluster).values()]


def cluster_health(services: Services) -> ClusterHealth:
    """Query all live members and combine their reports. Waits at most QUERY_TIMEOUT_S for them."""
    cluster, config = services.cluster, services.config
    names = {peer.member.id: peer.member.name for peer in cluster.live_peers()}
    by_id = {cluster.id: node_health(services), **query_health(cluster, names)}
    unresponsive = {id: name for id, name in names.items() if id not in by_id}
    reports: dict[str, NodeHealth] = {}
    for id, report in by_id.items():
        reports[_unique_name(reports, cluster.name_of(id))] = report
    no_seed = ["any seed"] if cluster.is_undiscovered else []
    problems = worst_first(it for report in reports.values() for it in report.problems)
    counts = total([report.counts for report in reports.values()])
    shortage = policy_shortage(services, unresponsive)
    if counts.below_blocks > counts.single_blocks + counts.silent_blocks + counts.lost_blocks:
        # Some blocks have several replicas and still too few, so they may belong to content without parity.
        shortage = find_shortage(cluster.members(), unresponsive, config.cluster.replicas)
    disks = [disk for _, report in sorted(reports.items()) for disk in report.disks]
    by_node = [report.stripes for report in reports.values()]
    stripes = stored_stripes(services, by_node)
    absent = sorted([*(it.name for it in cluster.dead_members()), *unresponsive.values()])
    unreadable_disks = [it.title for it in disks if it.is_unreadable]
    problems = worst_first([*stripe_problems(stripes, absent, unreadable_disks), *problems])
    measured_s = _measured_s(reports.values(), _absent_members(services))
    health = evaluate(
        counts={name: report.counts for name, report in reports.items()},
        down=_absent_members(services),
        unresponsive=sorted([*unresponsive.values(), *no_seed]),
        achievable=services.disk_reports.replicas(unresponsive) or cluster.cap_replicas(config.cluster.replicas),
        replicas=config.cluster.replicas,
        rate=config.repair.rate,
        measured_s=measured_s,
        is_current=all(report.is_current for report in reports.values()),
        unaudited=sorted(name for name, report in reports.items() if not report.is_done_once),
        one_way=_blocked_links(services),
        problems=problems,
        shortage=shortage,
        full=[it.name for it in cluster.members() if it.is_full],
        unreadable_disks=unreadable_disks,
    )
    rebalancing = [
        f"rebalancing the disks of {name}: {report.pending_shards} of {SHARDS} shards to go"
        + (f", {format_size(report.moved_bytes)} copied" if report.moved_bytes else "")
        + (f", about {format_duration(report.time_left_s)}" if report.time_left_s else "")
        for name, report in sorted(reports.items()) if report.pending_shards
    ]
    conversions = services.conversions.backlog.explained_by(report.conversions for report in reports.values())
    rebalancing += filter(None, [conversions.text])
    health = health._replace(reasons=(*health.reasons, *rebalancing, *shared_names(cluster.members())))
    if stripes.left_bytes:
        eta_s = repair_time_s(by_node, _absent_members(services), config.repair.rate)
        health = _add_work(health, stripes.left_bytes, None if unresponsive or eta_s is None else measured_s or eta_s)
    lost = _merge_losses([lost for report in reports.values() for lost in report.lost])
    ledger = ledger_view({it.id: it.name for it in cluster.members()}, {id: it.ledger for id, it in by_id.items()})
    return ClusterHealth(
        health, counts, lost, problems, ledger, shortage, disks, stripes, conversions, reports, unresponsive
    )


def _measured_s(reports: Iterable[NodeHealth], down: Iterable[DownMember]) -> float:
    """Return when the slowest member will be done, or 0 if some repair has not begun or is not measured."""
    times = [it.time_left_s for it in reports]
    return 0.0 if any(it.left_s > 0 for it in down) else float(max(times, default=0))


def _add_work(health: Health, left_bytes: int, eta_s: float | None) -> Health:
    if health.left_bytes and eta_s is not None:
        eta_s = None if health.time_to_go_s is None else max(eta_s, health.time_to_go_s)
    return health._replace(left_bytes=health.left_bytes + left_bytes, time_to_go_s=eta_s)


def local_faults(services: Services) -> list[str]:
    """Return the reasons for an unhealthy verdict that this node knows without querying its peers."""
    unreadable = [it.title for it in services.disk_reports.own() if it.is_unreadable]
    blocks, stripes = _own_counts(services)
    problems = [*own_problems(services), *block_problems(blocks, (), unreadable)]
    problems += stripe_problems(stripes, (), unreadable)
    no_seed = ["no seed has answered yet; check [cluster] seeds"] if services.cluster.is_undiscovered else []
    shortage = policy_shortage(services, ())
    short = [] if shortage is None else [shortage.text]
    dead = [f"dead: {it.name}; bring it back, or `forget` it" for it in services.cluster.dead_members()]
    return [*short, *(it.text for it in problems), *dead, *(it.text for it in _blocked_links(services)), *no_seed]


def _blocked_links(services: Services) -> list[OneWayLink]:
    cluster, me = services.cluster, services.cluster.membership.me
    blocked = [OneWayLink(it.name, me.name, ", ".join(it.addresses)) for it in cluster.unreached.values()]
    if others := cluster.unreached_by:
        blocked.append(OneWayLink(me.name, ", ".join(it.name for it in others), ", ".join(me.addresses)))
    return blocked


def _unique_name(taken: dict[str, NodeHealth], name: str) -> str:
    """Make a name unique, so that two members with the same name are both counted."""
    while name in taken:
        name += "'"
    return name


def _absent_members(services: Services) -> list[DownMember]:
    now, out_after_s = time.monotonic(), services.cluster.out_after_s
    known = services.cluster.membership.known()
    return [
        DownMember(entry.member.name, out_after_s - (now - entry.state_since))
        for entry in known if entry.member.state == "dead"
    ] + [
        DownMember(row.name, out_after_s - row.fault_s, row.fault)
        for row, *_ in known if row.fault and row.is_reachable
    ]


def _merge_losses(losses: list[PinLoss]) -> list[PinLoss]:
    """Sum the losses by pin, since each member reports only the blocks it is responsible for."""
    sums: dict[tuple[CID, str], PinLoss] = {}
    for lost in losses:
        before = sums.get((lost.cid, lost.name))
        sums[lost.cid, lost.name] = lost if before is None else lost._replace(
            blocks=before.blocks + lost.blocks, bytes=before.bytes + lost.bytes
        )
    return list(sums.values())
