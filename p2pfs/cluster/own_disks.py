"""Gives the member list the present state of this node's disks. What the node gossips about them is a moment old."""

from __future__ import annotations

from xxhash import xxh3_128_hexdigest

from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.swim.member import Member
from p2pfs.disks.set.disk_set import DiskSet

PresentDisks = frozenset[tuple[str, int]]


def current_members(cluster: Cluster, disks: DiskSet) -> list[Member]:
    """Return all members, sorted by name. This takes no I/O."""
    if not disks.is_used:
        return cluster.members()
    (working, full, absent), fill = disks.working(), disks.fill()
    me = cluster.membership.me._replace(
        disks=working, full_disks=full, absent_disks=absent, used_bytes=fill.used, free_bytes=fill.free
    )
    return [me if it.id == me.id else it for it in cluster.members()]


def present_disks(cluster: Cluster, disks: DiskSet) -> PresentDisks:
    """Return a set that gains an element whenever a disk of any member arrives or returns. This takes no I/O."""
    own = ((disk.id, disk.rebuilds) for disk in disks.readable())
    peers = (it for it in cluster.members() if it.id != cluster.id and not it.fault)
    return frozenset((*own, *((it.id, number) for it in peers for number in range(max(1, it.disks)))))


def is_short_of_space(cluster: Cluster, disks: DiskSet) -> bool:
    """Return whether this node should free what it can without the usual delays."""
    return disks.is_short if disks.is_used else cluster.membership.me.fill.is_short


def layout_of(cluster: Cluster, disks: DiskSet) -> str:
    """Return a digest of all that decides where blocks belong and who counts them. A restart does not change it."""
    members = sorted((
        it.id, it.zone, it.is_reachable, cluster.is_reachable(it), it.drains, bool(it.fault), it.is_full, it.disks,
        sorted(it.full_disks), it.absent_disks,
    ) for it in current_members(cluster, disks))
    return xxh3_128_hexdigest(repr((members, cluster.placement.candidates, disks.layout())).encode())


def has_all_members(cluster: Cluster) -> bool:
    """Return whether this node reaches every member."""
    return all(map(cluster.is_reachable, cluster.members()))
