"""Reports on erasure coding for STATUS, ROOM and METRICS: what the cluster's policy gives, and what is in its way."""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass

from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.own_disks import current_members
from p2pfs.config import Config
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.isal import fastest_multiply_add
from p2pfs.content.stripes.rules.decisions import total_counts
from p2pfs.content.stripes.rules.placement import Topology
from p2pfs.content.stripes.rules.survival import policy_survival, writable_survival
from p2pfs.disk_health.problems import replicas_on_disks
from p2pfs.disk_health.reports import DiskReports
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes import reed_solomon
from p2pfs.formats.stripes.status_records import StripeCounts, Survival
from p2pfs.health.node_shortage import Shortage, find_shortage
from p2pfs.health.verbs import ParityNote


@dataclass
class ParitySurvey:
    """Judges the cluster's parity by the members and disks that it has now."""

    config: Callable[[], Config]
    cluster: Cluster
    stripes: StripeStore
    disk_reports: DiskReports
    policies: Policies

    def policy_shortage(self, unresponsive: Container[str]) -> Shortage | None:
        """Like `find_shortage`, but a cluster with parity K+M needs no more than M+1 nodes for its replicas."""
        return find_shortage(self.cluster.members(), unresponsive, self.policies.needed_replicas(), self.cluster.away)

    def lacks_isal(self) -> bool:
        """Return whether this node has to compute parity, and can only do so in Python."""
        is_needed = self.stripes.here.has_parity or self.policies.default_policy().is_coded
        return is_needed and fastest_multiply_add() is reed_solomon.multiply_add

    def new_stripe_survival(self, policy: Redundancy) -> Survival | None:
        """Return what content with stripes would survive if written now, or None if it would get replicas instead."""
        topology = self.stripes.exchange.topology()
        survival = writable_survival(topology, policy)
        possible = policy.parity if self.cluster.down_members() else policy_survival(topology, policy).nodes
        nodes = min(possible, self.config().cluster.write_quorum - 1)
        if survival.disks != policy.parity or survival.nodes < nodes:
            return None
        branch_copies = self.disk_reports.replicas(wanted=policy.replicas) or policy.replicas
        return survival._replace(disks=branch_copies - 1)

    def stored_stripes(self, by_node: Iterable[StripeCounts]) -> StripeCounts:
        """Sum the members' counts. The content survives no more lost disks than its branches have disks for."""
        totals = total_counts(by_node)
        if (survival := totals.survival) is None or survival.disks < 2:
            return totals
        members, owners = current_members(self.cluster, self.stripes.here.disks), self.cluster.order(0)
        holders = (it._replace(full_disks=()) for it in members if it.id in owners)
        copies = replicas_on_disks(holders, (), survival.disks + 1)
        return totals._replace(survival=survival._replace(disks=copies - 1)) if copies else totals

    def parity_notes(self, without_isal: Sequence[str]) -> Iterator[ParityNote]:
        """Explain what keeps `[cluster] parity` from working, or from healing. `without_isal` are names of members."""
        if (policy := self.policies.default_policy()).is_coded and (note := self._layout_note(policy)):
            yield note
        if without_isal:
            yield ParityNote(
                f"ISA-L is missing on {', '.join(without_isal)}, so parity is computed much more slowly",
                "install pyeclib or libisal2 there, and restart the node", False,
            )

    def _layout_note(self, policy: Redundancy) -> ParityNote | None:
        fallback = "new content gets replicas, and is converted later"
        if (survival := self.new_stripe_survival(policy)) is not None:
            if survival.disks < policy.parity:
                return ParityNote(
                    "a node lacks the disks for its share of the blocks outside stripes, so content survives fewer "
                    "lost "
                    f"disks than parity {policy} does", "bring back absent disks, or make room on full ones", False,
                )
            return _spare_note(self.stripes.exchange.topology().for_new_blocks(), policy)
        if reason := self.policies.too_few_disks(policy):
            what, _, do = reason.partition("; ")
            return ParityNote(f"{what}, so {fallback}", do, True)
        return ParityNote(
            f"too few disks or nodes are up and have free space for parity {policy}, so {fallback}",
            "bring them back, free up space, or add a disk or a node", True,
        )


def _spare_note(topology: Topology, policy: Redundancy) -> ParityNote | None:
    """Say so if repair could not make up for the loss of a disk, or of the node with the most disks."""
    hosts = [it for it in topology.owners(0) if it.is_usable]
    largest = max(hosts, key=lambda it: it.disks)
    if sum(it.disks for it in hosts) <= policy.width:
        kind = "node" if largest.disks == 1 else "disk"
        return ParityNote(
            f"no spare {kind}: parity {policy} uses all {policy.width}, so if one fails, stripes may survive fewer "
            "losses until it is replaced", f"add a {kind}, and the cluster heals by itself", False,
        )
    now = policy_survival(topology, policy, lambda it: it.is_usable)
    after = policy_survival(topology, policy, lambda it: it.is_usable and it.id != largest.id)
    if now.nodes and not after.covers(now._replace(zones=0)):
        return ParityNote(
            "no spare node: if one fails, stripes may survive fewer losses until it is replaced",
            "add a node, and the cluster heals by itself", False,
        )
    return None
