"""Handles METRICS, after updating the gauges that are sampled."""

import importlib
import json
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from p2pfs import errors, metrics
from p2pfs.access.node_identity import Identity
from p2pfs.admin.status import StatusHandlers
from p2pfs.admin.status_verbs import METRICS
from p2pfs.buckets.events.notifier import Notifier
from p2pfs.buckets.rows import BUCKET, OBJECT, PART, VERSION
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.swim.member import STATES
from p2pfs.config import Config
from p2pfs.disk_health.reports import DiskReports
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.problems import VERDICTS
from p2pfs.formats.stripes.status_records import Backlog
from p2pfs.health.local_problems import LocalProblems
from p2pfs.health.member_states import AWAY, count_states
from p2pfs.health.node_shortage import find_shortage
from p2pfs.health.survey import query_health
from p2pfs.ledger.bulk import all_rows
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.storage.reader import LedgerReader, LedgerUsage
from p2pfs.mirror.node_services import MirrorSite
from p2pfs.mirror.report import refresh_mirror_gauges
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.audit.audit_counts import AuditCounts
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.repair.scrub.scrub import Scrub

NAMED_BUCKETS = 200
OTHER = "(other)"
"""The label for the sum of all further buckets. No bucket can have this name."""
NEAR_QUOTA = 0.8
"""From this share of its quota, a bucket is named before larger ones."""
REUSE_S = 30.0
"""How long the figures of more than NAMED_BUCKETS are reused. Anyone may scrape, and each bucket costs a few rows."""


class BucketUsage(NamedTuple):
    """What a bucket holds."""

    name: str
    bytes: int
    objects: int
    versions: int
    quota: int = 0

    @property
    def quota_ratio(self) -> float:
        """The used share of the quota, or 0 without one."""
        return self.bytes / self.quota if self.quota else 0.0


@dataclass
class Gauges:
    """Samples the node's gauges."""

    config: Callable[[], Config]
    identity: Identity
    local: LocalStore
    cluster: Cluster
    ledger: ReplicatedLedger
    notifier: Notifier
    audit: Audit
    disk_manager: DiskManager
    disk_reports: DiskReports
    scrub: Scrub
    backlog: Callable[[], Backlog]
    local_problems: LocalProblems
    reports: StatusHandlers
    site: MirrorSite

    @handles(METRICS)
    def metrics_text(self, session: Session, request: None) -> bytes:
        """Refresh the gauges, and return all metrics in the Prometheus text format."""
        self.local.run(importlib.import_module, "prometheus_client")  # the first import would stall the event loop
        self.refresh_gauges()
        return metrics.render()

    def refresh_gauges(self) -> None:
        """Update the gauges that are sampled rather than counted as events happen."""
        refresh_audit_gauges(self.audit.diff.counts)
        oldest_s = self.scrub.oldest_s()
        metrics.SCRUB_OLDEST.set(math.inf if oldest_s is None else oldest_s)
        members, me = self.cluster.members(), self.cluster.membership.me
        metrics.FAILED_DISKS.set(sum(bool(row.fault) and row.is_reachable for row in members))
        metrics.CLOCK_SKEW.set(max((abs(peer.clock_ahead_s) for peer in self.cluster.live_peers()), default=0.0))
        usage = self.local.usage()
        metrics.STORED_BLOCKS.set(usage.blocks)
        metrics.STORED_BYTES.set(usage.bytes)
        metrics.DISK_FAILING.set(bool(me.fault))
        for gauge in (metrics.RAFT_UNAVAILABLE, metrics.RAFT_UNAVAILABLE_ALIAS):
            gauge.set(bool(self.ledger.raft_cluster.outage_reason))
        suspects = {member.id for member in members if member.state == "suspect"}
        metrics.REPLICAS_POSSIBLE.set(
            self.reports.possible_replicas(find_shortage(members, suspects, self.config().cluster.replicas))
        )
        self._refresh_limits()
        self._refresh_raft()
        self.notifier.refresh_metrics()
        refresh_mirror_gauges(self.site)
        self._refresh_disk_gauges()
        self._refresh_stripe_gauges()
        problems = self.local_problems.own_problems()
        for verdict in VERDICTS[1:]:
            metrics.PROBLEMS.labels(verdict).set(sum(it.verdict == verdict for it in problems))
        if me.fault:  # the scrape that reports the failed disk must not block on it
            export_buckets([])
        else:
            BUCKET_GAUGES.refresh(self.ledger.raft_node)
            metrics.FREE_BYTES.set(self.local.run(self.local.store.free_bytes))
            metrics.QUARANTINED.set(self.local.run(self.local.store.quarantined))
        metrics.IS_PART_TIME.set(self.cluster.is_optional(me))
        counts = count_states(self.cluster)
        for state in (*STATES, AWAY):
            metrics.MEMBERS.labels(state).set(counts[state])

    def _refresh_raft(self) -> None:
        cluster, raft = self.cluster, self.ledger.status()
        leaders = {peer.member.id for peer in cluster.live_peers()} & {raft.leader}
        metrics.RAFT_TERM.set(raft.term)
        metrics.RAFT_VOTERS.set(len(raft.voters))
        metrics.RAFT_IS_VOTER.set(raft.can_vote)
        metrics.RAFT_IS_LEADER.set(raft.leader == cluster.id)
        metrics.RAFT_APPLIED.set(raft.applied)
        if not raft.voters or raft.leader == cluster.id:
            metrics.RAFT_LAG.set(0)
            return
        reported = [report.ledger.raft for report in query_health(cluster, leaders).values() if report.ledger.raft]
        metrics.RAFT_LAG.set(max(0, reported[0].applied - self.ledger.status().applied) if reported else math.nan)

    def _refresh_limits(self) -> None:
        """Export the configured limits, so that alert rules need not duplicate each node's configuration."""
        config = self.config()
        metrics.AUDIT_INTERVAL.set(config.repair.audit_interval)
        metrics.SCRUB_PERIOD.set(config.storage.scrub_period)
        metrics.REPLICAS_WANTED.set(config.cluster.replicas)
        metrics.MAX_PINS.set(config.storage.max_pins)
        metrics.MAX_CONNECTIONS.set(config.node.max_connections)
        for subject, end in self.identity.expiries.items():
            metrics.CERTIFICATE_EXPIRY.labels(subject).set(end)

    def _refresh_disk_gauges(self) -> None:
        """Update the metrics of each disk. Those of a removed disk or an earlier state disappear."""
        for gauge in (metrics.DISK_STATE, metrics.DISK_SIZE, metrics.DISK_USED, metrics.DISK_FREE):
            gauge.clear()
        for disk in self.disk_reports.own():
            metrics.DISK_STATE.labels(disk.id, disk.path, disk.state).set(1)
            if disk.id and not disk.is_unreadable:
                metrics.DISK_SIZE.labels(disk.id, disk.path).set(disk.size)
                metrics.DISK_USED.labels(disk.id, disk.path).set(disk.used_bytes)
                metrics.DISK_FREE.labels(disk.id, disk.path).set(disk.free_bytes)
        for gauge, field in (
            (metrics.DISK_FREE_INODES, "free_inodes"), (metrics.DISK_RECLAIMABLE, "reclaimable_bytes")
        ):
            gauge.clear()
            for disk in self.disk_reports.of_node():
                if (value := getattr(disk, field)) is not None:
                    gauge.labels(disk.id, disk.path).set(value)
        manager = self.disk_manager
        metrics.DISK_SHORT_BLOCKS.set(manager.short_blocks)
        metrics.DISK_PENDING_SHARDS.set(manager.pending_shards)
        metrics.DISK_MOVED_BYTES.set(manager.mover.moved_bytes)

    def _refresh_stripe_gauges(self) -> None:
        """Set the gauges of the stripes that this node counts, and of conversions."""
        counts = self.audit.stripes.counts
        weak = {
            "degraded": counts.degraded, "at-risk": counts.at_risk, "unreachable": counts.unreachable,
            "lost": counts.lost,
        }
        for state, count in {"healthy": counts.stripes - sum(weak.values()), **weak}.items():
            metrics.STRIPES.labels(state).set(count)
        metrics.STRIPE_CONTENT_BYTES.set(counts.content_bytes)
        metrics.STRIPE_STORED_BYTES.set(counts.stored_bytes)
        metrics.STRIPE_LEFT_BYTES.set(counts.left_bytes)
        metrics.PENDING_CONVERSIONS.set(self.backlog().pending)


def refresh_audit_gauges(counts: AuditCounts) -> None:
    """Set the gauges from the audit's current counts."""
    # Setting them only after a full comparison would not do: repair continues afterwards, and the next comparison may
    # be an hour away.
    metrics.REPAIR_BACKLOG_BYTES.set(counts.missing_bytes)
    metrics.LIVE_BLOCKS.set(counts.live_blocks)
    metrics.UNDER_REPLICATED_BLOCKS.set(counts.below_blocks)
    metrics.SINGLE_REPLICA_BLOCKS.set(counts.single_blocks)
    metrics.UNREACHABLE_BLOCKS.set(counts.silent_blocks)
    metrics.LOST_BLOCKS.set(counts.lost_blocks)


class BucketGauges:
    """Sets the gauges of buckets."""

    def __init__(self) -> None:
        self._due = 0.0

    def refresh(self, raft_node: RaftNode) -> None:
        """Update the gauges. Without a complete ledger they disappear, since zeros would be wrong."""
        if time.monotonic() < self._due:
            return
        try:
            buckets = raft_node.read(_ranked_buckets)
        except errors.P2pfsError:  # a problem reports it, in the metrics that must still be served
            buckets = []
        self._due = time.monotonic() + REUSE_S if len(buckets) > NAMED_BUCKETS else 0.0
        export_buckets(buckets)


BUCKET_GAUGES = BucketGauges()


def export_buckets(buckets: Sequence[BucketUsage]) -> None:
    """Replace all series with those of the first buckets, and the sum of the others."""
    named, rest = list(buckets[:NAMED_BUCKETS]), buckets[NAMED_BUCKETS:]
    if rest:
        named.append(BucketUsage(
            OTHER, sum(it.bytes for it in rest), sum(it.objects for it in rest), sum(it.versions for it in rest)
        ))
    for gauge in (metrics.BUCKET_BYTES, metrics.BUCKET_OBJECTS, metrics.BUCKET_VERSIONS, metrics.BUCKET_QUOTA):
        gauge.clear()
    for it in named:
        metrics.BUCKET_BYTES.labels(it.name).set(it.bytes)
        metrics.BUCKET_OBJECTS.labels(it.name).set(it.objects)
        metrics.BUCKET_VERSIONS.labels(it.name).set(it.versions)
        if it.quota:
            metrics.BUCKET_QUOTA.labels(it.name).set(it.quota)
    metrics.FULLEST_QUOTA.set(max((it.quota_ratio for it in buckets), default=0.0))


def _ranked_buckets(reader: LedgerReader) -> list[BucketUsage]:
    with reader.read_transaction():
        return sorted(_read_buckets(reader), key=lambda it: (-max(it.quota_ratio, NEAR_QUOTA), -it.bytes))


def _read_buckets(reader: LedgerReader) -> Iterator[BucketUsage]:
    usage = reader.usage_by_bucket()
    for row in all_rows(reader, BUCKET):
        name, quota = row.row_key.key, json.loads(row.value or "{}").get("quota")
        current, older, parts = (usage.get((kind, name), LedgerUsage(0, 0)) for kind in (OBJECT, VERSION, PART))
        size = current.bytes + older.bytes + parts.bytes
        yield BucketUsage(name, size, current.rows, older.rows, quota if type(quota) is int else 0)
