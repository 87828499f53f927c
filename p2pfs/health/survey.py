"""Computes the health of the cluster by collecting and summing the audit results of all members."""

import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import NamedTuple

from p2pfs import green
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.own_disks import current_members, members_on_reserve
from p2pfs.config import Config
from p2pfs.disk_health.problems import unmounted_nodes
from p2pfs.disk_health.reports import DiskReports
from p2pfs.disk_health.verbs import DiskReport
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.placement import SHARDS
from p2pfs.formats.problems import DownMember, Problem, worst_first
from p2pfs.formats.stripes.status_records import Backlog, StripeCounts
from p2pfs.health.duplicate_members import shared_names
from p2pfs.health.health import Health, OneWayLink, block_problems, evaluate
from p2pfs.health.ledger_view import LedgerReport, LedgerView, ledger_view
from p2pfs.health.local_problems import LocalProblems
from p2pfs.health.node_shortage import Shortage, find_shortage
from p2pfs.health.parity import ParitySurvey
from p2pfs.health.stripe_health import repair_time_s, stripe_problems
from p2pfs.health.verbs import HEALTH, MAX_LOST_PINS, LostPin, NodeHealth
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.audit.audit_counts import AuditCounts, total
from p2pfs.repair.audit.lost_pins import DamagedPin
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.repair.scrub.scrub import Scrub
from p2pfs.units import format_duration, format_size


class ClusterHealth(NamedTuple):
    """The combined health of all members that responded."""

    health: Health
    counts: AuditCounts
    lost: list[LostPin]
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


@dataclass
class HealthSurvey:
    """Reports this node's health, and sums that of all members."""

    config: Callable[[], Config]
    cluster: Cluster
    ledger: ReplicatedLedger
    audit: Audit
    disk_manager: DiskManager
    disk_reports: DiskReports
    scrub: Scrub
    backlog: Callable[[], Backlog]
    local_problems: LocalProblems
    parity: ParitySurvey

    def node_health(self) -> NodeHealth:
        """Return this node's health report."""
        audit = self.audit
        lost = [] if self._doubts_losses() else [lost_pin(it) for it in audit.lost_pins[:MAX_LOST_PINS]]
        is_failing = any(worker.name.startswith("ledger") for worker in green.failing_workers())
        blocks, stripes = self._own_counts()
        left_s = max(audit.time_left_s(blocks, stripes), self.disk_manager.time_left_s or 0)
        members = current_members(self.cluster, self.disk_manager.disks)
        return NodeHealth(
            blocks, audit.is_current, audit.has_compared and audit.stripes.has_checked,
            self.scrub.state().oldest_s, lost,
            tuple(self.local_problems.own_problems()), LedgerReport(self.ledger.status(), is_failing),
            tuple(self.disk_reports.own()), self.disk_manager.pending_shards, stripes,
            self.backlog(), lacks_isal=self.parity.lacks_isal(), temporary_bytes=audit.stripes.temporary_bytes,
            time_left_s=round(left_s), moved_bytes=self.disk_manager.moved_bytes,
            absent_disks={it.id: it.absent_disks for it in members if it.absent_disks},
        )

    def _doubts_losses(self) -> bool:
        """While no disk is mounted, or one that has returned is not open or searched yet, nothing is known to be lost.
        """
        disks = self.disk_reports.own()
        is_opening = any(it.state == "starting" for it in disks)
        return bool(unmounted_nodes(disks)) or is_opening or self.audit.passes.has_untried_gaps

    def _own_counts(self) -> tuple[AuditCounts, StripeCounts]:
        """Return the audit's counts, with uncertain losses as out of reach."""
        blocks, stripes = self.audit.diff.counts, self.audit.stripes.counts
        if not self._doubts_losses():
            return blocks, stripes
        return blocks._replace(
            silent_blocks=blocks.silent_blocks + blocks.lost_blocks,
            silent_bytes=blocks.silent_bytes + blocks.lost_bytes, lost_blocks=0, lost_bytes=0,
        ), stripes._replace(unreachable=stripes.unreachable + stripes.lost, lost=0)

    def all_reports(self) -> list[NodeHealth]:
        """Return the health reports of this node and of the peers that respond in time."""
        return [self.node_health(), *query_health(self.cluster).values()]

    def cluster_health(self) -> ClusterHealth:
        """Query all live members and combine their reports. Waits at most QUERY_TIMEOUT_S for them."""
        cluster, config = self.cluster, self.config()
        names = {peer.member.id: peer.member.name for peer in cluster.live_peers()}
        by_id = {cluster.id: self.node_health(), **query_health(cluster, names)}
        # A part-time member that does not answer is going to sleep.
        unresponsive = {it.id: it.name for it in cluster.essential_members() if it.id in names.keys() - by_id.keys()}
        reports: dict[str, NodeHealth] = {}
        for id, report in by_id.items():
            reports[_unique_name(reports, cluster.name_of(id))] = report
        no_seed = ["any seed"] if cluster.is_undiscovered else []
        problems = worst_first(it for report in reports.values() for it in report.problems)
        counts = total([report.counts for report in reports.values()])
        shortage = self.parity.policy_shortage(unresponsive)
        if counts.below_blocks > counts.single_blocks + counts.silent_blocks + counts.lost_blocks:
            # Some blocks have several replicas and still too few, so they may belong to content without parity.
            shortage = find_shortage(cluster.members(), unresponsive, config.cluster.replicas, cluster.away)
        disks = [disk for _, report in sorted(reports.items()) for disk in report.disks]
        by_node = [report.stripes for report in reports.values()]
        stripes = self.parity.stored_stripes(by_node)
        absent = sorted([*(it.name for it in cluster.dead_members()), *unresponsive.values()])
        unreadable_disks = [it.title for it in disks if it.is_unreadable]
        problems = worst_first([*stripe_problems(stripes, absent, unreadable_disks), *problems])
        on_reserve = members_on_reserve(cluster) or ()
        measured_s = _measured_s(reports.values(), self._absent_members())
        health = evaluate(
            counts={name: report.counts for name, report in reports.items()},
            down=self._absent_members(),
            unresponsive=sorted([*unresponsive.values(), *no_seed]),
            achievable=self.disk_reports.replicas(unresponsive) or cluster.cap_replicas(config.cluster.replicas),
            replicas=config.cluster.replicas,
            rate=config.repair.rate,
            measured_s=measured_s,
            is_current=_are_current(by_id),
            unaudited=sorted(
                it.name for it in cluster.essential_members() if it.id in by_id and not by_id[it.id].is_done_once
            ),
            one_way=self._blocked_links(),
            problems=problems,
            shortage=shortage,
            full=[it.name for it in cluster.members() if it.is_full or it.id in on_reserve],
            unreadable_disks=unreadable_disks,
        )
        rebalancing = [
            f"rebalancing the disks of {name}: {report.pending_shards} of {SHARDS} shards to go"
            + (f", {format_size(report.moved_bytes)} copied" if report.moved_bytes else "")
            + (f", about {format_duration(report.time_left_s)}" if report.time_left_s else "")
            for name, report in sorted(reports.items()) if report.pending_shards
        ]
        conversions = self.backlog().explained_by(report.conversions for report in reports.values())
        rebalancing += filter(None, [conversions.text])
        health = health._replace(reasons=(*health.reasons, *rebalancing, *shared_names(cluster.members())))
        if stripes.left_bytes:
            eta_s = repair_time_s(by_node, self._absent_members(), config.repair.rate)
            health = _add_work(
                health, stripes.left_bytes, None if unresponsive or eta_s is None else measured_s or eta_s
            )
        lost = _merge_losses([lost for report in reports.values() for lost in report.lost])
        ledger = ledger_view({it.id: it.name for it in cluster.members()}, {id: it.ledger for id, it in by_id.items()})
        return ClusterHealth(
            health, counts, lost, problems, ledger, shortage, disks, stripes, conversions, reports, unresponsive
        )

    def local_faults(self) -> list[str]:
        """Return the reasons for an unhealthy verdict that this node knows without querying its peers."""
        unreadable = [it.title for it in self.disk_reports.own() if it.is_unreadable]
        blocks, stripes = self._own_counts()
        problems = [*self.local_problems.own_problems(), *block_problems(blocks, (), unreadable)]
        problems += stripe_problems(stripes, (), unreadable)
        no_seed = ["no seed has answered yet; check [cluster] seeds"] if self.cluster.is_undiscovered else []
        shortage = self.parity.policy_shortage(())
        short = [] if shortage is None else [shortage.text]
        dead = [f"dead: {it.name}; bring it back, or `forget` it" for it in self.cluster.missing_members()]
        return [*short, *(it.text for it in problems), *dead, *(it.text for it in self._blocked_links()), *no_seed]

    def _blocked_links(self) -> list[OneWayLink]:
        cluster, me = self.cluster, self.cluster.membership.me
        blocked = [OneWayLink(it.name, me.name, ", ".join(it.addresses)) for it in cluster.unreached.values()]
        if others := cluster.unreached_by:
            blocked.append(OneWayLink(me.name, ", ".join(it.name for it in others), ", ".join(me.addresses)))
        return blocked

    def _absent_members(self) -> list[DownMember]:
        now, cluster = time.monotonic(), self.cluster
        known = cluster.membership.known()
        return [
            DownMember(entry.member.name, cluster.out_after(entry.member) - (now - entry.state_since))
            for entry in known if entry.member.state == "dead" and entry.member.id not in cluster.away
        ] + [
            DownMember(row.name, self.config().repair.out_after - row.fault_s, row.fault)
            for row, *_ in known if row.fault and row.is_reachable
        ]


def _are_current(by_id: Mapping[str, NodeHealth]) -> bool:
    """Return whether all counts are current. Those of a member that has not heard of a failed disk yet are not."""
    known = {id: it.absent_disks for id, it in by_id.items() if it.absent_disks is not None}
    absent = [(id, it[id]) for id, it in known.items() if id in it]
    have_heard = all(it.get(id, 0) >= count for it in known.values() for id, count in absent)
    return have_heard and all(it.is_current for it in by_id.values())


def query_health(cluster: Cluster, ids: Iterable[str] | None = None) -> dict[str, NodeHealth]:
    """Return the health reports of these members, or of all live peers, by ID. Those that are late are left out."""
    return {id: it.health for id, it in cluster.query_peers(HEALTH, ids).results.items()}


def _measured_s(reports: Iterable[NodeHealth], down: Iterable[DownMember]) -> float:
    """Return when the slowest member will be done, or 0 if some repair has not begun or is not measured."""
    times = [it.time_left_s for it in reports]
    return 0.0 if any(it.left_s > 0 for it in down) else float(max(times, default=0))


def _add_work(health: Health, left_bytes: int, eta_s: float | None) -> Health:
    if health.left_bytes and eta_s is not None:
        eta_s = None if health.time_to_go_s is None else max(eta_s, health.time_to_go_s)
    return health._replace(left_bytes=health.left_bytes + left_bytes, time_to_go_s=eta_s)


def _unique_name(taken: dict[str, NodeHealth], name: str) -> str:
    """Make a name unique, so that two members with the same name are both counted."""
    while name in taken:
        name += "'"
    return name


def _merge_losses(losses: list[LostPin]) -> list[LostPin]:
    """Sum the losses by pin, since each member reports only the blocks it is responsible for."""
    sums: dict[tuple[CID, str], LostPin] = {}
    for lost in losses:
        before = sums.get((lost.cid, lost.name))
        sums[lost.cid, lost.name] = lost if before is None else lost._replace(
            blocks=before.blocks + lost.blocks, bytes=before.bytes + lost.bytes
        )
    return list(sums.values())


def lost_pin(damaged: DamagedPin) -> LostPin:
    """Describe what the audit found."""
    return LostPin(damaged.pin.cid, damaged.pin.name, damaged.blocks, damaged.bytes)
