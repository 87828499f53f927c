"""Chooses the redundancy policy of a write, and checks that the cluster can carry it."""

from __future__ import annotations

from collections import Counter
from typing import Any

from p2pfs import errors
from p2pfs.core.redundancy import Redundancy, codes_for
from p2pfs.node.services import Services

NO_PARITY = "off"


def requested_policy(services: Services, options: dict[str, Any]) -> Redundancy:
    """Return the policy that the options `parity` and `replicas` ask for, or the cluster's. Raises UsageError."""
    config = services.config
    parity = options.get("parity", NO_PARITY if "replicas" in options else config.cluster.parity)
    if parity == NO_PARITY:
        return Redundancy.of_replicas(options.get("replicas", config.cluster.replicas))
    if "replicas" in options:
        raise errors.UsageError("give either replicas or parity: content with parity K+M has M+1 replicas where needed")
    return Redundancy.parse(parity)


def too_few_disks(services: Services, policy: Redundancy) -> str:
    """Return why the members cannot carry a code even when all are up, and what they can; or an empty string."""
    topology = services.stripes.exchange.topology()
    disks = Counter({it.id: topology.hosts[it.id].disks for it in services.cluster.members() if not it.drains})
    if disks.total() < policy.width:  # failed disks are not gossiped, but they count like dead members
        reported = services.disk_reports.of_cluster()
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


def require_capacity(services: Services, policy: Redundancy) -> None:
    """Raise Refused if the cluster cannot carry a code."""
    if reason := too_few_disks(services, policy):
        raise errors.Refused(reason)


def needed_replicas(services: Services) -> int:
    """Return the replicas for which a lack of nodes counts as a shortage. With parity K+M, that is at most M+1."""
    config = services.config.cluster
    return config.replicas if config.parity == "off" else min(config.replicas, Redundancy.parse(config.parity).replicas)
