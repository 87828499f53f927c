"""Checks whether a drain is possible, and reports what it waits for."""

from __future__ import annotations

import time
from typing import Any

from p2pfs import errors, green
from p2pfs.buckets.master_keys.master_key_status import keys_needed_here
from p2pfs.node.services import Services
from p2pfs.protocol import wire

DRAINING = "draining"
"""Key in the catalog's notes. Its value is `yes` while this node drains, so that a restart resumes the drain."""
POLL_S = 0.2


def require_disks_for_stripes(services: Services, own_disks_left: int) -> None:
    """Raise Refused if some stripe would have more blocks than there are disks, or Unready if that is not known."""
    stripes, cluster = services.stripes, services.cluster
    if not stripes.loader.has_seen_parity:
        return
    stripes.loader.await_index()
    if not stripes.loader.is_loaded or stripes.loader.lacks_live_maps:
        raise errors.Unready("not all stripes are indexed; try again in a moment, or see `p2pfs-cli status`")
    topology, index = stripes.exchange.topology(), stripes.here.index
    others = [it for it in cluster.members() if it.id != cluster.id and it.is_reachable and it.capacity]
    remaining = sum(topology.hosts[it.id].disks for it in others if not it.drains)
    remaining += 0 if cluster.is_draining else own_disks_left
    for shard in services.local.run(index.occupied_shards):
        for stripe, is_live in services.local.run(index.stripes, shard):
            if is_live and len(stripe.blocks) > remaining:
                raise errors.Refused(
                    f"content with parity {stripe.policy} needs {len(stripe.blocks)} disks, and only {remaining} would "
                    "remain; add a disk or node first, or change its policy with `p2pfs-cli convert`"
                )


def drain_status(services: Services) -> dict[str, Any]:
    """Return the drain's progress. The remainder is sampled when `is_drained` starts, before it queries peers."""
    remaining = remaining_work(services)
    is_done = is_drained(services)
    is_draining = services.cluster.membership.me.drains
    return {
        "is_draining": is_draining, "is_drained": is_draining and is_done, **remaining,
        **({} if is_draining and not is_done else {"waits_for": ""}),
    }


def is_drained(services: Services) -> bool:
    """Report whether this node can leave the cluster.

    That requires its blocks to be on their owners, its pins and master keys to be on a write quorum of other nodes, and
    the node not to be a voter. Queries the peers, which takes a few seconds at most.
    """
    if services.disk_manager.disks.unavailable():  # it may hold the only replicas of some blocks
        return False
    quorum = services.cluster.cap_replicas(services.config.cluster.write_quorum)
    return (
        services.audit.is_drained and not _is_voter(services) and services.anti_entropy.is_known_elsewhere(quorum)
        and not keys_needed_here(services.master_keys, quorum)
    )


def _is_voter(services: Services) -> bool:
    return services.cluster.id in services.ledger.status().voters


def await_drained(services: Services, seconds: float) -> bool:
    """Wait about `seconds` for `is_drained`. Returns False immediately if the node is not draining."""
    deadline = time.monotonic() + seconds
    while services.cluster.membership.me.drains and time.monotonic() < deadline:
        if is_drained(services):
            return True
        green.sleep(POLL_S)
    return False


def remaining_work(services: Services) -> dict[str, Any]:
    """Return the blocks that a drain has yet to hand over, and what it waits for."""
    remaining = services.audit.surplus
    return {"left_blocks": remaining.blocks, "left_bytes": remaining.bytes, "waits_for": _waits_for(services)}


def _waits_for(services: Services) -> str:
    """Describe what the drain is waiting for, such as members that do not hold its blocks yet, and why."""
    audit, cluster = services.audit, services.cluster
    if disks := services.disk_manager.disks.unavailable():
        return f"the unavailable disk {disks[0].path}: bring it back, or run `p2pfs-cli disk forget {disks[0].id}`"
    if audit.is_drained:
        if _is_voter(services):
            return "the leader to remove it from the voters"
        has_keys = bool(services.master_keys.keyring.keys)
        return "other members to receive all pins" + " and to save the master keys" * has_keys
    reasons = []
    for id, blocks in sorted(audit.diff.missing_by_owner.items(), key=lambda item: cluster.name_of(item[0])):
        member = cluster.member(id)
        if not member.is_reachable:
            reason = "dead"
        elif member.fault:
            reason = "its disk accepts no writes"
        else:
            reason = "fetching them" if member.has_space(wire.MAX_BLOCK) else "no free space"
        reasons.append(f"{member.name} to hold {blocks} block{'' if blocks == 1 else 's'} ({reason})")
    reason = ", ".join(reasons) or audit.drain_obstacle
    if not reason and audit.surplus.blocks and (down := cluster.names(it.id for it in cluster.down_members())):
        return f"its blocks to be as safe elsewhere, which may need {down} back, or another node"
    return reason


def require_enough_members(services: Services) -> None:
    """Raise TooFewNodes if the remaining members could not hold the configured number of replicas."""
    cluster = services.cluster
    others = [
        member.name for member in cluster.members()
        if member.state == "alive" and not member.drains and member.id != cluster.id and member.capacity
    ]
    replicas = cluster.cap_replicas(services.config.cluster.replicas)
    if len(others) < replicas:
        raise errors.TooFewNodes(
            f"{replicas} replicas are required and {len(others)} other members would remain to hold them "
            f"({', '.join(others) or 'none'}); add a node first, or lower [cluster] replicas on every node"
        )
