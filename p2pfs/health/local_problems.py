"""Collects the faults that make the cluster unhealthy: those of the workers, and those that no worker watches."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from p2pfs import green
from p2pfs.access.access_keys import AccessKeys
from p2pfs.access.gateway_endpoints import Gateways, Provisioning
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.swim.member import Member
from p2pfs.config import Config
from p2pfs.content.stripes.components import StripeStore
from p2pfs.disk_health.reports import DiskReports
from p2pfs.disk_health.verbs import DiskReport
from p2pfs.disks.set.mounted_disk import DATA_DIR_ID
from p2pfs.formats.problems import Advice, Problem, limit_problems, run
from p2pfs.health import verbs
from p2pfs.health.duplicate_members import duplicate_problems
from p2pfs.health.space import SpaceSurvey
from p2pfs.health.verbs import Readiness
from p2pfs.ledger.raft_transport import member_of
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.net.handler_session import Session, handles
from p2pfs.repair.audit.audit import Audit
from p2pfs.worker import Worker


@dataclass
class LocalProblems:
    """The faults that this node knows of without asking another."""

    config: Callable[[], Config]
    cluster: Cluster
    ledger: ReplicatedLedger
    access_keys: AccessKeys
    stripes: StripeStore
    audit: Audit
    disk_reports: DiskReports
    workers: list[Worker]
    catalog: ReplicatedCatalog
    provisioning: Provisioning
    gateways: Gateways
    space: SpaceSurvey

    def own_problems(self) -> list[Problem]:
        """Return this node's problems, worst first, without querying other nodes."""
        return limit_problems([
            *(problem for worker in self.workers for problem in worker.problems()),
            *self._catalog_problems(), *self._key_problems(), *_worker_problems(self.cluster.name),
            *self._map_problems(), *duplicate_problems(self.cluster.members()), *self._drain_problems(),
            *self.space.write_problems(), *self._provisioning_problems(), *self._index_problems(),
        ])

    def is_catalog_incomplete(self) -> bool:
        """Report whether the catalog has lost records.

        Returns False while the disk is failing: that is reported anyway, and a read might hang.
        """
        return not self.cluster.has_disk_fault and self.catalog.run(
            self.catalog.catalog.lacks_records
        )

    def _catalog_problems(self) -> list[Problem]:
        if not self.is_catalog_incomplete():
            return []
        members = "it recovers from any member with a complete catalog. Otherwise, " * (self.cluster.size > 1)
        return [Problem("at-risk", (
            f"the catalog of {self.cluster.name} was damaged or restored and may lack the last changes, so it frees no "
            f"space; {members}run `p2pfs-node accept` on its machine, which shows what the node has before it asks. If "
            "files from `p2pfs-cli store` are missing, put catalog.jsonl back from a backup (p2pfs-cli manual recovery)"
        ), (*[Advice("wait")] * (self.cluster.size > 1), Advice("inspect", self.cluster.name)))]

    def _drain_problems(self) -> list[Problem]:
        """A drain is refused if too few would remain. But the setting may be raised, or others forgotten, later."""
        cluster, config = self.cluster, self.config().cluster
        problems = list(member_drain_problems(cluster.members(), config.replicas, config.write_quorum))
        if cluster.is_drain_resumed and self.audit.is_drained:
            problems.append(restarted_problem(self.cluster.name))
        disks = [it for it in self.disk_reports.own() if it.id != DATA_DIR_ID or it.is_working]
        quorum = config.write_quorum if cluster.size == 1 else 1
        return [*problems, *disk_drain_problems(disks, self.disk_reports.target_copies(), quorum)]

    def _index_problems(self) -> list[Problem]:
        return [] if self.stripes.loader.is_loaded else [Problem("degraded", (
            f"{self.cluster.name} is still indexing its stripes; until then it repairs none, and a read that needs a "
            "rebuild may fail there unless it names a pin or an object"
        ), (Advice("wait"),))]

    def _map_problems(self) -> list[Problem]:
        if not (count := sum(self.stripes.loader.unreadable.values())):
            return []
        text = (
            f"{self.cluster.name} cannot read {count} block{'s' * (count > 1)} of stripe maps, so it cannot rebuild "
            "the leaves in their stripes"
        )
        if self.audit.passes.has_untried_gaps:
            return [
                Problem("at-risk", f"{text}; wait, since it is trying a disk that has just arrived", (Advice("wait"),))
            ]
        return [Problem(
            "at-risk", f"{text}; bring back the nodes or disks that are away, or store the affected files again",
            (*(Advice("bring-back-node", it.name) for it in self.cluster.dead_members()[:5]), Advice("store-again")),
        )]

    def _key_problems(self) -> list[Problem]:
        if self.cluster.has_disk_fault or not self.ledger.status().voters:
            return []
        if not (keys := self.access_keys.unusable()):
            return []
        return [Problem("degraded", (
            f"{self.cluster.name} cannot decrypt the access keys {', '.join(keys[:5])}{' and more' * (len(keys) > 5)}: "
            "put back the secret that they were made with, as `p2pfs-node restore` does with a recovery kit; or "
            f"replace them (`p2pfs-cli s3 key rm {keys[0]}`, `p2pfs-cli s3 key new`)"
        ), (Advice("inspect", self.cluster.name),))]

    def _provisioning_problems(self) -> list[Problem]:
        node = self.cluster.name
        text = f"{node} has not created the access key and buckets of its environment yet; its log says why"
        return [Problem("degraded", text, (Advice("inspect", node),))] if self.provisioning.is_pending else []

    @handles(verbs.UNSERVED)
    def unserved(self, session: Session, request: None) -> list[str]:
        """Name the gateways that are down. This needs no ledger."""
        return self.gateways.unserved()

    @handles(verbs.CLUSTER_READINESS)
    def cluster_readiness(self, session: Session, request: None) -> Readiness:
        """A linearizable read shows that the Raft leader answers."""
        self.ledger.proposer.refresh()
        return self._readiness()

    @handles(verbs.NODE_READINESS)
    def readiness(self, session: Session, request: None) -> Readiness:
        """Say from this node's own state whether S3 requests would succeed."""
        return self._readiness()

    def _readiness(self) -> Readiness:
        self.ledger.raft_node.read(lambda reader: None)  # raises unless its replica can be read
        cluster, raft = self.cluster, self.ledger.raft_node.raft
        members = cluster.members()
        reachable = {it.id for it in members if cluster.is_reachable(it)} | {cluster.id}
        writable = {it.id for it in members if it.id in reachable and it.capacity and not it.drains and not it.is_full}
        quorum = cluster.quorum(self.config().cluster.write_quorum)
        voters = [member_of(it) for it in raft.voters]
        can_commit = bool(voters) or not cluster.missing_members()  # the first change needs them
        has_majority_without = 2 * sum(it in reachable and it != cluster.id for it in voters) > len(voters)
        return Readiness(
            is_up=not (self.gateways.s3.is_down or self.provisioning.is_pending), write_quorum=quorum,
            can_write=can_commit and len(writable) >= quorum, others_can_read=has_majority_without,
            others_can_write=has_majority_without and len(writable - {cluster.id}) >= quorum,
        )


def _worker_problems(node: str) -> list[Problem]:
    return [
        Problem(
            "degraded", f"worker {it.name} of {node} keeps failing ({it.error[:300]}); see the log of that node",
            (Advice("inspect", node),),
        )
        for it in green.failing_workers()
    ]


def member_drain_problems(members: Sequence[Member], replicas: int, write_quorum: int) -> Iterator[Problem]:
    """Yield a problem for each draining member that is needed. Every node produces the same text."""
    staying, wanted = sum(not it.drains for it in members), min(replicas, len(members))
    effect = _effect("nodes", staying, wanted, write_quorum)
    for member in (it for it in members if it.drains and staying < wanted):
        yield Problem(
            "degraded", f"{member.name} is draining, {effect}; run `p2pfs-cli drain --cancel` there, or add a node",
            (run("drain", "--cancel", node=member.name),),
        )


def disk_drain_problems(disks: Sequence[DiskReport], copies: int, write_quorum: int) -> Iterator[Problem]:
    """Like `member_drain_problems`, for the listed disks of one node, which should keep each block `copies` times."""
    leaving = [it for it in disks if it.state in ("draining", "drained")]
    staying = sum(bool(it.id) for it in disks) - len(leaving)
    wanted = min(copies, staying + len(leaving))
    effect = _effect("disks", staying, wanted, write_quorum)
    for disk in leaving if staying < wanted else ():
        yield Problem("degraded", (
            f"{disk.title} is {disk.state}, {effect}; run `p2pfs-cli disk drain --cancel {disk.id}` there, or add a "
            "disk"
        ), (run("disk", "drain", "--cancel", disk.id, node=disk.node, subject=disk.path),))


def restarted_problem(name: str) -> Problem:
    """Return the problem of a node that runs again although its drain is complete."""
    return Problem("degraded", (
        f"{name} was drained, has been started again, and takes no data; run `p2pfs-cli drain --cancel` there to use "
        "it, or stop it for good"
    ), (run("drain", "--cancel", node=name),))


def _effect(what: str, staying: int, wanted: int, write_quorum: int) -> str:
    quorum = min(wanted, write_quorum)
    lowered = f", and writes are acknowledged by {staying} instead of {quorum}" if 0 < staying < quorum else ""
    return f"so only {staying} of the {wanted} {what} needed for the replicas can take new content{lowered}"
