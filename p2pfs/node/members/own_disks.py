"""Gives the member list the present state of this node's disks. What the node gossips about them is a moment old."""

from __future__ import annotations

from p2pfs.core.swim.member import Member
from p2pfs.node.members.cluster_view import Cluster
from p2pfs.store.disks.disk_set import DiskSet


def current_members(cluster: Cluster, disks: DiskSet) -> list[Member]:
    """Return all members, sorted by name. This takes no I/O."""
    if not disks.is_used:
        return cluster.members()
    me, (working, full) = cluster.membership.me, disks.working()
    me = me._replace(disks=working, full_disks=full)
    if me.is_full:  # it may have space again
        me = me._replace(free_bytes=sum(it.fill.free for it in disks.disks if it.is_writable))
    return [me if it.id == me.id else it for it in cluster.members()]
