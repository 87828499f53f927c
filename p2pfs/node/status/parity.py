"""Reports on erasure coding for STATUS, ROOM and METRICS: what the cluster's policy gives, and what is in its way."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from typing import NamedTuple

from p2pfs.cluster.own_disks import current_members
from p2pfs.content.stripes.isal import fastest_multiply_add
from p2pfs.content.stripes.rules.counts import StripeCounts, total_counts
from p2pfs.content.stripes.rules.placement import Topology
from p2pfs.content.stripes.rules.survival import Survival, policy_survival, writable_survival
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes import reed_solomon
from p2pfs.health.node_shortage import Shortage, find_shortage
from p2pfs.node.content.redundancy_policy import needed_replicas, requested_policy, too_few_disks
from p2pfs.node.services import Services
from p2pfs.repair.disks.disk_health import replicas_on_disks


class ParityNote(NamedTuple):
    """Something that the operator should know about erasure coding. It does not change the verdict."""

    what: str
    do: str
    is_wrong: bool
    """Whether new content cannot get the configured parity."""


def default_policy(services: Services) -> Redundancy:
    """Return the policy of a store that asks for none."""
    return requested_policy(services, {})


def policy_shortage(services: Services, unresponsive: Container[str]) -> Shortage | None:
    """Like `find_shortage`, but a cluster with parity K+M needs no more than M+1 nodes for its replicas."""
    return find_shortage(services.cluster.members(), unresponsive, needed_replicas(services))


def lacks_isal(services: Services) -> bool:
    """Return whether this node has to compute parity, and can only do so in Python."""
    is_needed = services.stripes.here.has_parity or default_policy(services).is_coded
    return is_needed and fastest_multiply_add() is reed_solomon.multiply_add


def new_stripe_survival(services: Services, policy: Redundancy) -> Survival | None:
    """Return what content with stripes would survive if written now, or None if it would get replicas instead."""
    topology = services.stripes.exchange.topology()
    survival = writable_survival(topology, policy)
    possible = policy.parity if services.cluster.down_members() else policy_survival(topology, policy).nodes
    nodes = min(possible, services.config.cluster.write_quorum - 1)
    if survival.disks != policy.parity or survival.nodes < nodes:
        return None
    branch_copies = services.disk_reports.replicas(wanted=policy.replicas) or policy.replicas
    return survival._replace(disks=branch_copies - 1)


def stored_stripes(services: Services, by_node: Iterable[StripeCounts]) -> StripeCounts:
    """Sum the members' counts. The content survives no more lost disks than its branches have disks for."""
    totals = total_counts(by_node)
    if (survival := totals.survival) is None or survival.disks < 2:
        return totals
    members, owners = current_members(services.cluster, services.stripes.here.disks), services.cluster.order(0)
    holders = (it._replace(full_disks=()) for it in members if it.id in owners)
    copies = replicas_on_disks(holders, (), survival.disks + 1)
    return totals._replace(survival=survival._replace(disks=copies - 1)) if copies else totals


def parity_notes(services: Services, without_isal: Sequence[str]) -> Iterator[ParityNote]:
    """Explain what keeps `[cluster] parity` from working, or from healing. `without_isal` are names of members."""
    if (policy := default_policy(services)).is_coded and (note := _layout_note(services, policy)):
        yield note
    if without_isal:
        yield ParityNote(
            f"ISA-L is missing on {', '.join(without_isal)}, so parity is computed much more slowly",
            "install pyeclib or libisal2 there, and restart the node", False,
        )


def _layout_note(services: Services, policy: Redundancy) -> ParityNote | None:
    fallback = "new content gets replicas, and is converted later"
    if (survival := new_stripe_survival(services, policy)) is not None:
        if survival.disks < policy.parity:
            return ParityNote(
                f"a node lacks the disks for its share of the blocks outside stripes, so content survives fewer lost "
                f"disks than parity {policy} does", "bring back absent disks, or make room on full ones", False,
            )
        return _spare_note(services.stripes.exchange.topology().for_new_blocks(), policy)
    if reason := too_few_disks(services, policy):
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
