"""Handles ACCEPT: lists what waits for the operator after a restore, damage or a clock jump, and accepts it."""

import logging
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.admin import verbs
from p2pfs.admin.verbs import CATALOG, CLOCK, LEDGER, AcceptRequest, Doubt, Doubts, LossAccepted
from p2pfs.catalog.catalog import INCOMPLETE_KEY
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.disks.local_store import LocalStore
from p2pfs.health.survey import query_health
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.metadata_copy.worker import MetadataCopyWorker
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.disks.disk_manager import DiskManager

log = logging.getLogger(__name__)


@dataclass
class AcceptHandlers:
    """Lets the operator give up what a node cannot find."""

    local: LocalStore
    cluster: Cluster
    clock: ClusterClock
    ledger: ReplicatedLedger
    audit: Audit
    disk_manager: DiskManager
    metadata_copy: MetadataCopyWorker
    catalog: ReplicatedCatalog

    @handles(verbs.ACCEPT)
    def accept(self, session: Session, request: AcceptRequest) -> Doubts:
        """Accept the doubts that the request names, and respond with all that the node had."""
        return self.accept_doubts(request.kinds)

    def list_doubts(self) -> Doubts:
        """Return the node's doubts. Just after a start, this waits for the ledger's election."""
        return Doubts(list(self._doubts()), self._obstacle())

    def _doubts(self) -> Iterator[Doubt]:
        catalog = self.catalog
        if catalog.run(catalog.catalog.lacks_records):
            yield Doubt(CATALOG, (
                "Changes are missing if the node made them while its disks were absent, or if its metadata was "
                "damaged. Whatever `p2pfs-cli ls` and `p2pfs-cli ls s3://` lack now is given up, and its space is "
                "freed. Nothing that they list is deleted."
            ))
        if self.ledger.find_loss():
            yield Doubt(LEDGER, (
                "Buckets go on with the objects that are left. The others are given up, and their space is freed. If "
                "you have a newer export, bring it back first with `p2pfs-cli s3 import`."
            ))
        if consequence := self.clock.jump_consequence():
            yield Doubt(CLOCK, consequence, bool(self.clock.problems()))

    def _obstacle(self) -> str:
        """Whatever is absent may have the very metadata that would be given up."""
        if absent := sorted(it.path for it in self.disk_manager.disks.unavailable()):
            return (
                f"{', '.join(absent)} cannot be read, and may have newer metadata. Mount it; if it is dead, run "
                f"`p2pfs-cli disk replace {absent[0]} NEW`, or without a new disk `p2pfs-cli disk forget {absent[0]}`"
            )
        try:
            self.local.run(self.metadata_copy.guard.check_collectable)
        except errors.Unready as error:
            return str(error)
        cluster, reports = self.cluster, query_health(self.cluster)
        # Just after a start, a member that is down still counts as alive.
        if names := ", ".join(it.name for it in cluster.members() if it.id != cluster.id and it.id not in reports):
            return f"{names} is down, and may have newer metadata. Start it; if it is gone, `p2pfs-cli forget` it"
        if disk := next((it for report in reports.values() for it in report.disks if it.is_unreadable), None):
            return f"{disk.title} cannot be read, and may have newer metadata. Mount or replace it"
        if self.cluster.is_undiscovered:
            return (
                "no other member has been reached yet, and they may have newer metadata. Start one of [cluster] seeds"
            )
        return ""

    def accept_doubts(self, kinds: Collection[str]) -> Doubts:
        """Accept the doubts of these kinds, and return all that there were. Raises Refused, Unready, NoSpace."""
        found = self.list_doubts()
        accepted = {it.kind for it in found.doubts if it.kind in kinds}
        if found.obstacle and accepted - {CLOCK}:
            raise errors.Refused(found.obstacle)
        if LEDGER in accepted:  # first, since it may refuse
            self.ledger.accept_loss()
        if CATALOG in accepted:
            catalog = self.catalog
            catalog.run(catalog.catalog.set_meta, INCOMPLETE_KEY, "no")
        if CLOCK in accepted:
            self.clock.accept_jump()
        if accepted:
            log.warning("the operator has accepted the state of the %s", " and the ".join(sorted(accepted)))
            self.audit.retry_collection()  # or `status` would go on saying that it waits for this
        return found

    @handles(verbs.ACCEPTLOSS)
    def accept_loss(self, session: Session, request: None) -> LossAccepted:
        """Accept the loss of metadata, so that buckets become available and garbage collection resumes."""
        return LossAccepted(self.ledger.accept_loss())
