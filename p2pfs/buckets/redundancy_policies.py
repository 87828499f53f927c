"""Chooses the redundancy policy of a write, and checks that the cluster can carry it.

A bucket's parity setting is a ledger row of its own: early releases could not read a bucket's row with another field.
"""

from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.rows import DEFAULT_PARITY, bucket_row_key, parity_row_key
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.content.stripes.components import StripeStore
from p2pfs.disk_health.reports import DiskReports
from p2pfs.formats.redundancy import Redundancy, codes_for
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import EXISTS, RowKey, Txn, value_of
from p2pfs.protocol import wire

NO_PARITY = "off"


@dataclass
class Policies:
    """The redundancy of new content: what a request, its bucket or the cluster asks for."""

    config: Callable[[], Config]
    cluster: Cluster
    ledger: ReplicatedLedger
    objects: Objects
    stripes: StripeStore
    disk_reports: DiskReports

    def requested_policy(self, parity: str | None = None, replicas: int | None = None) -> Redundancy:
        """Return the policy that a request asks for, or else the cluster's. Raises UsageError."""
        config = self.config().cluster
        if parity is None:
            parity = config.parity if replicas is None else NO_PARITY
        if parity == NO_PARITY:
            return Redundancy.of_replicas(replicas or config.replicas)
        if replicas is not None:
            raise errors.UsageError(
                "give either replicas or parity: content with parity K+M has M+1 replicas where needed"
            )
        return Redundancy.parse(parity)

    def too_few_disks(self, policy: Redundancy) -> str:
        """Return why the members cannot carry a code even when all are up, and what they can; or an empty string."""
        topology = self.stripes.exchange.topology()
        disks = Counter({it.id: topology.hosts[it.id].disks for it in self.cluster.members() if not it.drains})
        if disks.total() < policy.width:  # failed disks are not gossiped, but they count like dead members
            reported = self.disk_reports.of_cluster()
            listed = Counter(it.node_id for it in reported if it.id and not it.state.startswith("drain"))
            disks |= Counter({id: count for id, count in listed.items() if id in disks})
        if disks.total() >= policy.width:
            return ""
        codes = "".join(
            f"parity {it} ({1 / it.overhead:.0%} usable, survives {it.parity} lost disk{'s' * (it.parity > 1)}) or "
            for it in codes_for(disks.total(), policy.parity)
        )
        return (
            f"parity {policy} needs {policy.width} disks, and this cluster has {disks.total()} in {len(disks)} "
            f"node{'s' * (len(disks) != 1)}; add disks or nodes, or use {codes}replicas"
        )

    def require_capacity(self, policy: Redundancy) -> None:
        """Raise Refused if the cluster cannot carry a code."""
        if reason := self.too_few_disks(policy):
            raise errors.Refused(reason)

    def needed_replicas(self) -> int:
        """Return the replicas for which a lack of nodes counts as a shortage. With parity K+M, that is at most M+1."""
        config = self.config().cluster
        return config.replicas if config.parity == "off" else min(
            config.replicas, Redundancy.parse(config.parity).replicas
        )

    # --- buckets -----------------------------------------------------------------------------------------

    def read_settings(self, buckets: Collection[str]) -> dict[str, str]:
        """Return each bucket's setting from this node's ledger replica."""
        rows = self.ledger.raft_node.cached_rows(list(map(parity_row_key, buckets)))
        return {
            row_key.bucket: DEFAULT_PARITY if row is None else value_of(row).get("parity", DEFAULT_PARITY)
            for row_key, row in rows.items()
        }

    def policy_of(self, setting: str) -> Redundancy:
        """Return the policy that a setting means now."""
        return self.requested_policy(None if setting == DEFAULT_PARITY else setting)

    def bucket_policies(self, buckets: Collection[str]) -> dict[str, Redundancy]:
        """Return the policy for new objects in each bucket, from this node's ledger replica. Raises Unready."""
        return {name: self.policy_of(setting) for name, setting in self.read_settings(buckets).items()}

    def bucket_policy(self, bucket: str) -> Redundancy:
        """Like `bucket_policies`, for one bucket."""
        return self.bucket_policies([bucket])[bucket]

    def check_setting(self, setting: str) -> str:
        """Return a setting in its canonical form. Raises UsageError, and Refused if the cluster cannot carry it."""
        if setting in (NO_PARITY, DEFAULT_PARITY):
            return setting
        policy = Redundancy.parse(setting)
        if self.cluster.is_undiscovered:
            raise errors.Refused("this node has met no other member yet; try again when they are up")
        self.require_capacity(policy)
        return str(policy)

    def set_bucket_parity(self, bucket: str, setting: str) -> None:
        """Set `K+M`, `off` or `default` for a bucket's new objects. Raises NotFound, and as `check_setting` does."""
        setting = self.check_setting(setting)
        self.objects.bucket(bucket)
        change = Txn((parity_row(bucket, setting),), ((bucket_row_key(bucket), EXISTS),))
        self.ledger.proposer.commit(change)
        self.objects.bucket(bucket)  # also brings this node's replica up to date

    def default_policy(self) -> Redundancy:
        """Return the policy of a store that asks for none."""
        return self.requested_policy()


def parity_row(bucket: str, setting: str) -> tuple[RowKey, str | None]:
    """Return the write that stores a checked setting."""
    return parity_row_key(bucket), None if setting == DEFAULT_PARITY else wire.dump_json({"parity": setting}).decode()
