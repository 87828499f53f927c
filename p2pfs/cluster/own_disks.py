"""This node's disks in the cluster: their present state, which gossip lags behind, and the copies that they keep."""

from xxhash import xxh3_128_hexdigest

from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.swim.member import Member
from p2pfs.config import Config
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.registry import DRAINED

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


def members_on_reserve(cluster: Cluster) -> set[str] | None:
    """Return the members that repair must not fill further, by their last reports, or None if it may fill all."""
    if not cluster.is_rebuilding_for_absent:
        return None
    return {it.id for it in cluster.members() if it.is_reachable and it.used_bytes and it.fill.is_on_reserve}


def layout_of(cluster: Cluster, disks: DiskSet) -> str:
    """Return a digest of all that decides where blocks belong and who counts them. A restart does not change it.

    Nor does a member that is only away, unless its copies are needed because something else is missing too.
    """
    members = current_members(cluster, disks)
    is_whole = has_all_members(cluster) and not any(it.fault or it.absent_disks for it in members)
    rows = sorted((
        it.id, it.zone, is_whole or it.is_reachable, is_whole or cluster.is_reachable(it), it.drains, bool(it.fault),
        it.is_full, it.disks, sorted(it.full_disks), it.absent_disks,
    ) for it in members)
    return xxh3_128_hexdigest(repr((rows, cluster.placement.candidates, disks.layout())).encode())


def has_all_members(cluster: Cluster) -> bool:
    """Return whether this node reaches every member but those that are only away."""
    return all(it.id in cluster.away or cluster.is_reachable(it) for it in cluster.members())


def copies_by_rank(cluster: Cluster, replicas: int) -> dict[tuple[str, ...], int]:
    """Return the most copies that this node may have to keep at each rank, by the peers that then precede it."""
    if cluster.cap_by_members(replicas) == replicas:
        return {(): 1}
    counts = cluster.disk_counts
    others = sorted(counts.keys() - {cluster.id}, key=lambda id: (counts[id], id))
    return {
        tuple(sorted(others[:it])): cluster.own_copies([*others[:it], cluster.id, *others[it:]], replicas)
        for it in range(len(others) + 1)
    }


def disk_quorum(cluster: Cluster, disks: DiskSet, config: Config) -> int:
    """Return how many of this node's disks must take a block. It is more than 1 only on a single machine."""
    if cluster.cap_by_members(config.cluster.replicas) > 1 or not disks.is_used:
        return 1
    drained = {it.id for it in list(disks.registry.records.values()) if it.mode == DRAINED}
    working = sum(it.state in ("ok", "full") and it.id not in drained for it in disks.statuses())
    return max(1, min(config.cluster.write_quorum, working))
