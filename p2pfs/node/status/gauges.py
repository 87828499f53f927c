"""Updates the gauges for METRICS."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from p2pfs import errors, metrics
from p2pfs.buckets.rows import BUCKET, OBJECT, PART, VERSION
from p2pfs.formats.problems import VERDICTS
from p2pfs.health.node_shortage import find_shortage
from p2pfs.ledger.bulk import all_rows
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.storage.reader import LedgerReader, LedgerUsage
from p2pfs.node.mirror.report import refresh_mirror_gauges
from p2pfs.node.services import Services
from p2pfs.node.status.health import query_health
from p2pfs.node.status.local_problems import own_problems
from p2pfs.node.status.report import possible_replicas
from p2pfs.repair.audit.audit_counts import AuditCounts

NAMED_BUCKETS = 200
OTHER = "(other)"
"""The label for the sum of all further buckets. No bucket can have this name."""
NEAR_QUOTA = 0.8
"""From this share of its quota, a bucket is named before larger ones."""
REUSE_S = 30.0
"""How long the figures of more than NAMED_BUCKETS are reused. Anyone may scrape, and each bucket costs a few rows."""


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


def refresh_gauges(services: Services) -> None:
    """Update the gauges that are sampled rather than counted as events happen."""
    refresh_audit_gauges(services.audit.diff.counts)
    oldest_s = services.scrub.oldest_s()
    metrics.SCRUB_OLDEST.set(math.inf if oldest_s is None else oldest_s)
    members, me = services.cluster.members(), services.cluster.membership.me
    metrics.FAILED_DISKS.set(sum(bool(row.fault) and row.is_reachable for row in members))
    metrics.CLOCK_SKEW.set(max((abs(peer.clock_ahead_s) for peer in services.cluster.live_peers()), default=0.0))
    usage = services.local.usage()
    metrics.STORED_BLOCKS.set(usage.blocks)
    metrics.STORED_BYTES.set(usage.bytes)
    metrics.DISK_FAILING.set(bool(me.fault))
    for gauge in (metrics.RAFT_UNAVAILABLE, metrics.RAFT_UNAVAILABLE_ALIAS):
        gauge.set(bool(services.raft_cluster.outage_reason))
    suspects = {member.id for member in members if member.state == "suspect"}
    metrics.REPLICAS_POSSIBLE.set(
        possible_replicas(services, find_shortage(members, suspects, services.config.cluster.replicas))
    )
    _refresh_limits(services)
    _refresh_raft(services)
    services.notifier.refresh_metrics()
    refresh_mirror_gauges(services)
    _refresh_disk_gauges(services)
    _refresh_stripe_gauges(services)
    problems = own_problems(services)
    for verdict in VERDICTS[1:]:
        metrics.PROBLEMS.labels(verdict).set(sum(it.verdict == verdict for it in problems))
    if me.fault:  # the scrape that reports the failed disk must not block on it
        export_buckets([])
    else:
        BUCKET_GAUGES.refresh(services.raft_node)
        metrics.FREE_BYTES.set(services.local.run(services.local.store.free_bytes))
        metrics.QUARANTINED.set(services.local.run(services.local.store.quarantined))


def _refresh_raft(services: Services) -> None:
    cluster, raft = services.cluster, services.ledger.status()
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
    metrics.RAFT_LAG.set(max(0, reported[0].applied - services.ledger.status().applied) if reported else math.nan)


def _refresh_limits(services: Services) -> None:
    """Export the configured limits, so that alert rules need not duplicate each node's configuration."""
    config = services.config
    metrics.AUDIT_INTERVAL.set(config.repair.audit_interval)
    metrics.SCRUB_PERIOD.set(config.storage.scrub_period)
    metrics.REPLICAS_WANTED.set(config.cluster.replicas)
    metrics.MAX_PINS.set(config.storage.max_pins)
    metrics.MAX_CONNECTIONS.set(config.node.max_connections)
    for subject, end in services.identity.expiries.items():
        metrics.CERTIFICATE_EXPIRY.labels(subject).set(end)


def _refresh_disk_gauges(services: Services) -> None:
    """Update the metrics of each disk. Those of a removed disk or an earlier state disappear."""
    for gauge in (metrics.DISK_STATE, metrics.DISK_SIZE, metrics.DISK_USED, metrics.DISK_FREE):
        gauge.clear()
    for disk in services.disk_reports.own():
        metrics.DISK_STATE.labels(disk.id, disk.path, disk.state).set(1)
        if disk.id and not disk.is_unreadable:
            metrics.DISK_SIZE.labels(disk.id, disk.path).set(disk.size)
            metrics.DISK_USED.labels(disk.id, disk.path).set(disk.used_bytes)
            metrics.DISK_FREE.labels(disk.id, disk.path).set(disk.free_bytes)
    for gauge, field in ((metrics.DISK_FREE_INODES, "free_inodes"), (metrics.DISK_RECLAIMABLE, "reclaimable_bytes")):
        gauge.clear()
        for disk in services.disk_reports.of_node():
            if (value := getattr(disk, field)) is not None:
                gauge.labels(disk.id, disk.path).set(value)
    manager = services.disk_manager
    metrics.DISK_SHORT_BLOCKS.set(manager.short_blocks)
    metrics.DISK_PENDING_SHARDS.set(manager.pending_shards)
    metrics.DISK_MOVED_BYTES.set(manager.mover.moved_bytes)


def _refresh_stripe_gauges(services: Services) -> None:
    """Set the gauges of the stripes that this node counts, and of conversions."""
    counts = services.audit.stripes.counts
    weak = {
        "degraded": counts.degraded, "at-risk": counts.at_risk, "unreachable": counts.unreachable,
        "lost": counts.lost,
    }
    for state, count in {"healthy": counts.stripes - sum(weak.values()), **weak}.items():
        metrics.STRIPES.labels(state).set(count)
    metrics.STRIPE_CONTENT_BYTES.set(counts.content_bytes)
    metrics.STRIPE_STORED_BYTES.set(counts.stored_bytes)
    metrics.STRIPE_LEFT_BYTES.set(counts.left_bytes)
    metrics.PENDING_CONVERSIONS.set(services.conversions.backlog.records)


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
