"""Reports on free space for STATUS and ROOM: whether writes succeed, what fits, and whether a disk can be repaired."""

from __future__ import annotations

import collections
from collections.abc import Iterable, Iterator, Sequence

from p2pfs.core.advice import Advice
from p2pfs.core.disk_report import DiskReport
from p2pfs.core.placement import copies_on_member
from p2pfs.core.problems import Problem
from p2pfs.core.redundancy import Redundancy
from p2pfs.core.status.capacity import Layout, NodeSpace, fill_level, repair_level
from p2pfs.core.stripes.survival import policy_survival
from p2pfs.core.swim.member import Member
from p2pfs.node.members.own_disks import current_members
from p2pfs.node.services import Services
from p2pfs.node.status.parity import default_policy

REMARK_FROM = 0.9
"""`status` names the repair level from this share of it."""


def node_spaces(services: Services, disks: Sequence[DiskReport]) -> list[NodeSpace]:
    """Return the space of the members that take blocks, from their gossip and these reports of their disks."""
    by_node: dict[str, list[DiskReport]] = collections.defaultdict(list)
    for disk in disks:
        by_node[disk.node_id].append(disk)
    return [NodeSpace.of(it.capacity, it.used_bytes, it.free_bytes, by_node[it.id]) for it in _takers(services)]


def _takers(services: Services) -> list[Member]:
    members = current_members(services.cluster, services.disk_manager.disks)
    return [it for it in members if it.is_reachable and not it.drains and not it.fault]


def coded_layout(services: Services, policy: Redundancy) -> Layout | None:
    """Return how stripes are spread, or None if there are too few disks for them even with free space."""
    survival = policy_survival(services.stripes.exchange.topology(), policy)
    return Layout.of_stripes(policy, survival) if survival.disks == policy.parity else None


def replica_layout(replicas: int, nodes: Sequence[NodeSpace]) -> Layout:
    """Return how replicas are spread. Their number is limited by what the members' disks can hold."""
    per_node = copies_on_member(replicas, sorted((len(it.disks) for it in nodes), reverse=True), 0)
    possible = sum(min(per_node, len(it.disks)) for it in nodes)
    return Layout(Redundancy.of_replicas(max(1, min(replicas, possible))), per_node)


def disk_repair_level(services: Services, nodes: Sequence[NodeSpace]) -> float | None:
    """Return `capacity.repair_level` for the cluster's policy, or None if content has no redundancy to repair from."""
    policy = default_policy(services)
    layout = (coded_layout(services, policy) if policy.is_coded else None) or replica_layout(policy.replicas, nodes)
    return services.local.run(repair_level, nodes, layout) if layout.policy.parity else None


def repair_remarks(services: Services, disks: Sequence[DiskReport]) -> Iterator[Problem]:
    """Yield a remark if the disks are nearly, or already, too full to repair a lost one."""
    nodes = node_spaces(services, disks)
    if (level := disk_repair_level(services, nodes)) and (fill := fill_level(nodes)) >= REMARK_FROM * level:
        yield Problem("healthy", (
            f"the disks are {100 * fill:.0f} % full, and the others can take the blocks of a lost one only up to "
            f"{100 * level:.0f} %; add a disk or a node, or remove content"
        ), (Advice("add-disk"), Advice("add-space")))


def write_problems(services: Services) -> Iterable[Problem]:
    """Yield the problems that make stores fail for lack of space."""
    cluster, catalog = services.cluster, services.replicated_catalog
    members = _takers(services)
    full = [it for it in members if it.is_full]
    config = services.config.cluster
    needed = cluster.quorum(min(config.write_quorum, default_policy(services).replicas))
    # `disk_health.space_problems` names the disks of a single machine.
    if full and len(members) - len(full) < needed and not (cluster.size == 1 and full[0].disks):
        yield Problem("degraded", (
            f"stores need {needed} node{'s' * (needed > 1)} with free space, and {', '.join(it.name for it in full)} "
            f"{'has' if len(full) == 1 else 'have'} none; add a disk or a node, remove content, or raise [storage] "
            "max_size"
        ), (*(Advice("add-space", it.name) for it in full[:4]), Advice("add-node")))
    if catalog.catalog.is_full:
        text = f"{services.caller.name} takes no new pins: {catalog.full_message()}"
        yield Problem("degraded", text, (Advice("inspect", services.caller.name),))
