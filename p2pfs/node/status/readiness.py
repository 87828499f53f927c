"""Says from this node's own state, without a request to a peer, whether S3 writes would succeed."""

from __future__ import annotations

from typing import Any

from p2pfs.node.gateway_process import GatewaySupervisor
from p2pfs.node.meta.raft_transport import member_of
from p2pfs.node.services import Services


def unserved(services: Services) -> list[str]:
    """Return the names of the gateways that are configured, and would not serve a new client."""
    return [it.name for it in services.workers if isinstance(it, GatewaySupervisor) and it.is_down]


def readiness(services: Services) -> dict[str, Any]:
    """Return the `readiness` of a ROWS response. A linearizable read has to show that the Raft leader answers."""
    cluster, raft = services.cluster, services.raft_node.raft
    members = cluster.members()
    reachable = {it.id for it in members if cluster.is_reachable(it)} | {cluster.id}
    writable = {it.id for it in members if it.id in reachable and it.capacity and not it.drains and not it.is_full}
    quorum = cluster.quorum(services.config.cluster.write_quorum)
    voters = [member_of(it) for it in raft.voters]
    can_commit = bool(voters) or not cluster.dead_members()  # the first change needs every member
    has_majority_without = 2 * sum(it in reachable and it != cluster.id for it in voters) > len(voters)
    return {
        "is_down": services.s3_gateway.is_down,
        "is_provisioning": services.is_provisioning, "write_quorum": quorum,
        "can_write": can_commit and len(writable) >= quorum,
        "others_can_read": has_majority_without,
        "others_can_write": has_majority_without and len(writable - {cluster.id}) >= quorum,
    }
