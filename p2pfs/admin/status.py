"""Handles STATUS, PEERS and HEALTH, and for the console SHARDS and TRAFFIC."""

import os
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from p2pfs.admin.status_verbs import PEERS, STATUS, AuditState, ListedProblem, Peer, Remedy, Status
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.catalog.catalog import RecordCounts
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.features import too_old_message
from p2pfs.cluster.swim.member import Member
from p2pfs.config import Config
from p2pfs.content.replicate import Replicator
from p2pfs.content.stripes.rules.survival import policy_survival
from p2pfs.disk_health.reports import DiskReports
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.placement import SHARDS
from p2pfs.formats.problems import Advice, Problem
from p2pfs.formats.redundancy import Redundancy
from p2pfs.health.alerts import TargetState
from p2pfs.health.console_verbs import (
    CLUSTER_SHARDS,
    CLUSTER_TRAFFIC,
    NODE_SHARDS,
    NODE_TRAFFIC,
    ShardMap,
    Traffic,
    merge_shard_maps,
    sum_traffic,
)
from p2pfs.health.member_states import count_states, shown_state
from p2pfs.health.node_shortage import Shortage, find_shortage
from p2pfs.health.parity import ParitySurvey
from p2pfs.health.recorders import TrafficLog
from p2pfs.health.space import SpaceSurvey
from p2pfs.health.stripe_health import stripe_shard_state
from p2pfs.health.survey import ClusterHealth, HealthSurvey
from p2pfs.health.tolerance import Away, count_zones, majority_of, while_away
from p2pfs.health.verbs import HEALTH, HealthReport, Parity, ParityNote
from p2pfs.mirror.node_services import MirrorSite
from p2pfs.mirror.report import mirror_states, mirrored_by
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.protocol.rights import Right
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.audit.audit_counts import DEGRADED, HEALTHY, UNKNOWN
from p2pfs.repair.scrub.scrub import Scrub
from p2pfs.repair.verbs import RepairState
from p2pfs.transfers.streams import send_rows
from p2pfs.units import format_size
from p2pfs.version import VERSION
from p2pfs.worker import Worker

MAX_LISTED_ROOTS = 100
"""The maximum number of unreadable roots that STATUS lists."""
LOW_SPACE_FRACTION = 0.1
"""A node counts as nearly full when less than this fraction of its space is free."""


@dataclass
class StatusHandlers:
    """Gathers what each subject has to report."""

    config: Callable[[], Config]
    started: float
    local: LocalStore
    buffer_pools: Sequence[BufferPool]
    cluster: Cluster
    replicator: Replicator
    audit: Audit
    disk_reports: DiskReports
    scrub: Scrub
    traffic: TrafficLog
    workers: list[Worker]
    catalog: ReplicatedCatalog
    policies: Policies
    space: SpaceSurvey
    parity: ParitySurvey
    health: HealthSurvey
    site: MirrorSite
    alerts: dict[str, TargetState] = field(default_factory=dict)
    """What this node knows about each of its targets for alerts."""

    @handles(NODE_SHARDS)
    def node_shards(self, session: Session, request: None) -> ShardMap:
        """Return the state of the shards that this node counts."""
        return merge_shard_maps(self._own_shards())

    def _own_shards(self) -> list[str]:
        results = [self.audit.diff.shards]
        if stripes := self.audit.stripes.counts_by_shard:
            states = {shard: stripe_shard_state(counts) for shard, counts in stripes.items()}
            results.append("".join(states.get(shard, UNKNOWN) for shard in range(SHARDS)))
        return results

    @handles(CLUSTER_SHARDS)
    def cluster_shards(self, session: Session, request: None) -> ShardMap:
        """Return the state of all shards."""
        own, responses = self._own_shards(), self.cluster.query_peers(NODE_SHARDS)
        merged = merge_shard_maps([*own, *responses.results.values()])
        # With a shortage no shard is fully replicated, even before the audits have recounted.
        return ShardMap(
            merged.replace(HEALTHY, DEGRADED)
        ) if self.parity.policy_shortage(responses.failures) else merged

    @handles(NODE_TRAFFIC)
    def node_traffic(self, session: Session, request: None) -> Traffic:
        """Return this node's traffic."""
        return Traffic.of(sum_traffic([self.traffic.samples()]))

    @handles(CLUSTER_TRAFFIC)
    def cluster_traffic(self, session: Session, request: None) -> Traffic:
        """Return the sum of all members' traffic."""
        own, others = self.traffic.samples(), self.cluster.query_peers(NODE_TRAFFIC).results.values()
        return Traffic.of(sum_traffic([own, *map(Traffic.samples, others)]))

    @handles(HEALTH)
    def own_health(self, session: Session, request: None) -> HealthReport:
        """Tell a member this node's audit results."""
        audit = self.audit
        repair = RepairState(
            self.catalog.run(self.catalog.catalog.lacks_records), audit.missing_shards, audit.lost_shards,
            is_busy=audit.pace.clients.is_busy(time.monotonic()), is_stuck=audit.trouble.is_stuck,
            relied_s=self.replicator.relied_s(), places_caller=session.peer.id in self.cluster.order(0),
            borrowed_s=self.replicator.uncommitted.borrowed_s(),
        )
        return HealthReport(self.health.node_health(), repair)

    @handles(PEERS, admits_limited=True)
    def peers(self, session: Session, request: None) -> None:
        """Send a row for each member, sorted by name. Their space would tell a limited caller what others store."""
        rows = self._peer_rows()
        if Right.READ not in session.peer.rights:
            rows = (it._replace(used=None, free=None) for it in rows)
        send_rows(session, rows)

    @handles(STATUS)
    def status(self, session: Session, request: None) -> Status:
        """Report the health of this node and of the cluster."""
        return self.status_report()

    def _peer_rows(self) -> Iterator[Peer]:
        cluster, voters = self.cluster, self.health.ledger.status().voters
        clock_offset = time.time() - time.monotonic()
        for member, _, seen, rtt_s, _ in sorted(cluster.membership.known(), key=lambda known: known.member.name):
            is_self = member.id == cluster.id
            peer = cluster.peers.known(member.id)
            refusal = too_old_message(member.name) if cluster.peers.releases.is_refused(member.id) else ""
            recent_error = peer.recent_error if peer and member.id not in cluster.away else ""
            last_seen = time.time() if is_self else None if seen is None else clock_offset + seen
            yield Peer(
                member.name, member.id, ",".join(member.addresses), shown_state(cluster, member), is_self, member.zone,
                member.capacity, used=self.local.usage().bytes if is_self else member.used_bytes,
                incarnation=member.incarnation, version=member.version, last_seen=last_seen and round(last_seen, 3),
                rtt_ms=None if rtt_s is None else round(1000 * rtt_s, 3),
                clock_ahead_s=round(peer.clock_ahead_s, 3) if peer else 0.0,
                error=refusal or member.fault or recent_error,
                free=self.local.run(self.local.store.free_bytes) if is_self else member.free_bytes,
                is_voter=member.id in voters,
            )

    def status_report(self) -> Status:
        """Return this node's view of its own and the cluster's health. docs/reference/OUTPUT.md explains each field."""
        cluster, config = self.cluster, self.config()
        members = cluster.members()
        usage = self.local.usage()
        free = self.local.run(self.local.store.free_bytes)
        counts = self.catalog.run(self.catalog.catalog.counts)
        summary = self.health.cluster_health()
        notes = self._parity_notes(summary)
        remarks = [
            *(_remark(f"{it.what}; {it.do}", "inspect") for it in notes if it.is_wrong),
            *self.space.repair_remarks(summary.disks), *self._warnings(free, counts),
        ]
        advice = [*summary.health.advice, *((it.text, remedy) for it in remarks for remedy in it.advice)]
        shortage = find_shortage(members, summary.unresponsive, config.cluster.replicas)
        replicas = self.possible_replicas(shortage)
        holders = [it for it in members if it.is_staying and not it.fault]
        return Status(
            summary.health.verdict, [*summary.health.reasons, *(it.text for it in remarks)], cluster.name, cluster.id,
            VERSION, address=",".join(cluster.membership.me.addresses), uptime_s=round(time.time() - self.started, 1),
            members=dict(sorted(count_states(cluster).items())),
            replicas=config.cluster.replicas, replicas_possible=replicas,
            replicas_kept=(not shortage and self.disk_reports.kept_replicas()) or replicas,
            write_quorum=max(cluster.quorum(config.cluster.write_quorum), self.disk_reports.quorum()),
            pins=counts.live, tombstones=counts.removed, scarce_pins=self.audit.live_set.low_replica_pins.count,
            blocks=usage.blocks, stored_bytes=usage.bytes, is_counted=usage.is_exact, free_bytes=free,
            quarantined=self.local.run(self.local.store.quarantined),
            buffers_in_use=sum(pool.in_use for pool in self.buffer_pools), memory_bytes=_resident_bytes(),
            left_bytes=summary.health.left_bytes, time_to_go_s=summary.health.time_to_go_s,
            health=summary.counts, lost_pins=summary.lost, audit=self._audit_state(), scrub=self.scrub.state(),
            is_draining=cluster.is_draining, problems=[ListedProblem(it.verdict, it.text) for it in summary.problems],
            shortage=summary.shortage.text if summary.shortage else "", ledger=summary.ledger, disks=summary.disks,
            stripes=summary.stripes, parity=self._parity(notes), parity_notes=notes, conversions=summary.conversions,
            temporary_bytes=sum(it.temporary_bytes for it in summary.reports.values()),
            advice=[Remedy(text, it.action, it.node, it.subject, list(it.command), it.only_if) for text, it in advice],
            workers=[worker.describe() for worker in self.workers],
            mirrors=mirror_states(self.site), mirrored_by=mirrored_by(self.site),
            zones=count_zones(holders, bool(cluster.away)), away=self._away(summary, holders),
            majority=summary.ledger and majority_of(summary.ledger, members),
        )

    def _away(self, summary: ClusterHealth, holders: Sequence[Member]) -> Away | None:
        cluster, policy = self.cluster, self.policies.default_policy()
        if not (away := [it for it in cluster.members() if it.id in cluster.away]):
            return None
        planned = policy_survival(self.parity.stripes.exchange.topology(), policy) if policy.is_coded else None
        replicas = Redundancy.of_replicas(min(policy.replicas, sum(it.all_disks for it in holders) or 1))
        always_on = sum(not it.is_part_time and cluster.is_reachable(it) for it in holders)
        return while_away(away, always_on, replicas, filter(None, (planned, summary.stripes.survival)))

    def _audit_state(self) -> AuditState:
        passes, report = self.audit.passes, self.audit.report
        return AuditState(
            bool(passes.phase), passes.phase, passes.done, passes.total, passes.last_end, round(report.seconds, 3),
            self.audit.is_current, report.gc_blocker, list(report.unreadable[:MAX_LISTED_ROOTS]),
        )

    def _parity_notes(self, summary: ClusterHealth) -> list[ParityNote]:
        reports = sorted(summary.reports.items())
        return list(self.parity.parity_notes([name for name, it in reports if it.lacks_isal]))

    def _parity(self, notes: list[ParityNote]) -> Parity | None:
        if not (policy := self.policies.default_policy()).is_coded:
            return None
        survival = None if any(it.is_wrong for it in notes) else self.parity.new_stripe_survival(policy)
        return Parity(str(policy), survival)

    def possible_replicas(self, shortage: Shortage | None) -> int:
        """Return the replicas that a new block can have now."""
        if shortage:
            return shortage.available
        on_disks = self.disk_reports.replicas()
        return self.cluster.cap_replicas(self.config().cluster.replicas) if on_disks is None else on_disks

    def _warnings(self, free: int, counts: RecordCounts) -> Iterator[Problem]:
        """Yield remarks on conditions that do not endanger data yet, but will cause problems."""
        for member in self.cluster.members():
            is_self = member.id == self.cluster.id
            left, used = (free, self.local.usage().bytes) if is_self else (member.free_bytes, member.used_bytes)
            if member.is_reachable and (left or used) and left < LOW_SPACE_FRACTION * (left + used):
                yield _remark(
                    f"{member.name} is nearly full: {format_size(left)} are left; add a node, remove something, or "
                    "raise "
                    "its limits", "add-space", member.name,
                )
        if self.cluster.missing_members() and not self.cluster.live_peers():
            yield _remark(
                "no other member responds at its last known address; if the addresses have changed, list the new ones "
                "in "
                "[cluster] seeds of this node, and reload it", "inspect",
            )
        for target, state in self.alerts.items():
            if state.error:
                text = f"{self.cluster.name} cannot send alerts to {target}; `p2pfs-cli test-alert` there says why"
                yield Problem("healthy", text)
        max_pins = self.config().storage.max_pins
        if sum(counts) > (1 - LOW_SPACE_FRACTION) * max_pins:
            yield _remark(
                f"the catalog is nearly full: {sum(counts)} of {max_pins} records; remove something, or raise "
                "[storage] "
                "max_pins", "inspect",
            )
        pause_reason = self.audit.report.gc_blocker
        if pause_reason and self.audit.report.waiting.blocks and not self.audit.passes.has_untried_gaps:
            yield _remark(f"garbage collection is paused on {self.cluster.name}: {pause_reason}", "inspect")


def _remark(text: str, action: str, node: str = "") -> Problem:
    return Problem("healthy", text, (Advice(action, node),))


def _resident_bytes() -> int:
    with open("/proc/self/statm", encoding="ascii") as statm:
        return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
