"""Logs a warning when a fault makes the cluster unhealthy, and another line when the fault is resolved.

This happens whether or not anyone runs `status`. Each node logs only what it knows locally, so no requests are needed.
Disk failures are logged by `repair/disks/disk_monitor.py`.
"""

import logging
import time
from dataclasses import dataclass

from p2pfs import green
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.disk_health.reports import DiskReports
from p2pfs.formats.problems import without_amounts
from p2pfs.health.event_history import History
from p2pfs.health.survey import HealthSurvey
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.repair.audit.audit import Audit
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

INTERVAL_S = 2.0
HEALTHY_INTERVAL_S = 10.0
"""How often a healthy node looks for the faults that no signal announces, such as an address that it has lost."""


@dataclass(eq=False)
class HealthMonitor(Worker):
    """A node's background worker that watches its faults and logs the changes."""

    cluster: Cluster
    catalog: ReplicatedCatalog
    raft_node: RaftNode
    audit: Audit
    disk_reports: DiskReports
    health: HealthSurvey
    history: History

    def __post_init__(self) -> None:
        super().__init__("health")
        self._seen: set[str] = set()
        self._logged: dict[str, str] = {}
        self._audited_peers: set[str] = set()
        self._audit_at, self._pause_s = 0.0, INTERVAL_S
        changes = self.cluster.changes, self.catalog.changes, self.raft_node.changes
        self._add_loop("monitor", self._step, INTERVAL_S, changes)

    def _step(self) -> green.Pause:
        before = self._seen
        self.log_changes(self.health.local_faults())
        is_counted = self.audit.is_current and self._seen <= self._logged.keys()
        self.history.note_faults(time.time(), [*self._logged.values()], is_counted, self._what_works())
        if before and not self._seen and self.audit.report.gc_blocker:
            self.audit.retry_collection()  # otherwise `status` shows the stale reason for up to an hour
        self._recheck_catalog(time.monotonic())
        is_healthy = is_counted and not (self._seen or self._logged)
        return green.Idle(INTERVAL_S, HEALTHY_INTERVAL_S) if is_healthy else INTERVAL_S

    def _what_works(self) -> dict[str, bool]:
        members = {it.name: it.state != "dead" for it in self.cluster.members()}
        disks = self.disk_reports.own()
        return members | {it.title: it.is_working or it.state in ("draining", "drained") for it in disks}

    def log_changes(self, faults: list[str]) -> None:
        """Log each fault once it is seen twice in a row. Faults that differ only in their numbers count as one."""
        current = {without_amounts(text): text for text in faults}
        for key, text in current.items():
            if key in self._seen and key not in self._logged:
                log.warning("unhealthy: %s", text)
                self._logged[key] = text
        for key in self._logged.keys() - current.keys() - self._seen:
            log.info("resolved: %s", self._logged.pop(key))
        self._seen = set(current)

    def _recheck_catalog(self, now: float) -> None:
        """Run audits while the catalog is incomplete: only an audit detects that it is complete again.

        One may come too early, such as during an election. So they repeat, at doubling intervals until peers change.
        """
        is_incomplete = self.health.local_problems.is_catalog_incomplete()
        peers = {peer.member.id for peer in self.cluster.live_peers()} if is_incomplete else set()
        if peers != self._audited_peers:
            self._audited_peers, self._audit_at, self._pause_s = peers, now, INTERVAL_S
        if peers and now >= self._audit_at:
            self.audit.run()
            self._pause_s *= 2
            self._audit_at = now + self._pause_s
