"""Checks that the disks that remain after a drain can hold the stripes that exist."""

from __future__ import annotations

from p2pfs import errors
from p2pfs.node.handlers.services import Services


def require_disks_for_stripes(services: Services, own_disks_left: int) -> None:
    """Raise Refused if some stripe would have more blocks than there are disks, or Unready if that is not known."""
    stripes, cluster = services.stripes, services.cluster
    if not stripes.loader.has_seen_parity:
        return
    stripes.loader.await_index()
    if not stripes.loader.is_loaded or stripes.loader.unreadable:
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
