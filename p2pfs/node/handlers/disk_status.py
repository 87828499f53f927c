"""Reports this node's disks for DISKS, HEALTH, ROOM and METRICS, without I/O."""

from __future__ import annotations

from collections.abc import Container

from p2pfs import metrics
from p2pfs.core.disk_report import MAX_DISKS, DiskReport, printable_text
from p2pfs.core.placement import copies_on_member
from p2pfs.core.problems import Problem
from p2pfs.core.redundancy import Redundancy
from p2pfs.core.status.disk_health import DiskCopies, copy_problems, disk_problems, space_problems
from p2pfs.core.status.disk_replicas import replicas_on_disks
from p2pfs.core.status.foreign_disks import Owner, foreign_problems
from p2pfs.node.handlers.services import Services
from p2pfs.node.members.own_disks import current_members
from p2pfs.store.disks.registry import DRAINED


def own_disks(services: Services) -> list[DiskReport]:
    """Return this node's disks. The list is empty if it keeps its blocks in `data_dir` alone."""
    disks = services.disk_manager.disks
    if not disks.is_used:
        return []
    drained = {it.id for it in list(disks.registry.records.values()) if it.mode == DRAINED}
    return [
        DiskReport(
            services.caller.name, services.cluster.id, it.id, printable_text(it.path),
            DRAINED if it.id in drained else it.state,  # a drained disk may be removed, which is no fault
            printable_text(it.reason), it.size, it.blocks, it.used_bytes, max(0, it.free_bytes), it.quarantined,
        )
        for it in disks.statuses()[:MAX_DISKS]
    ]


def target_copies(services: Services) -> int:
    """Return the most disks on which this node should keep a block."""
    replicas = services.config.cluster.replicas
    return copies_on_member(replicas, services.cluster.quorum(replicas), 0)


def needed_replicas(services: Services) -> int:
    """Return the replicas for which a lack of nodes counts as a shortage. With parity K+M, that is at most M+1."""
    config = services.config.cluster
    return config.replicas if config.parity == "off" else min(config.replicas, Redundancy.parse(config.parity).replicas)


def disk_quorum(services: Services) -> int:
    """Return how many of this node's disks must take a block. It is more than 1 only on a single machine."""
    config = services.config.cluster
    if services.cluster.quorum(config.replicas) > 1:
        return 1
    return max(1, min(config.write_quorum, sum(it.is_working for it in own_disks(services))))


def own_disk_problems(services: Services) -> list[Problem]:
    """Return the problems of this node's disks and of the replicas on them."""
    if not (disks := own_disks(services)):
        return []
    manager = services.disk_manager
    copies = DiskCopies(
        target_copies(services), manager.short_blocks, manager.single_blocks if services.cluster.size == 1 else 0,
        manager.has_unchecked_copies,
    )
    name, owners = services.caller.name, _owners(services)
    return [
        *foreign_problems(name, owners, _restore_into(services)), *disk_problems(disks, owners),
        *copy_problems(name, disks, copies),
        *(space_problems(name, disks, disk_quorum(services)) if services.cluster.size == 1 else ()),
    ]


def _owners(services: Services) -> dict[str, Owner]:
    """Return the owners of the listed directories that are other nodes' disks, by path."""
    found = {it.path: owner for it in services.disk_manager.disks.disks if (owner := it.owner) is not None}
    names = {it.id: it.name for it in services.cluster.membership.snapshot()} if found else {}
    return {path: Owner(id, names.get(id, "")) for path, id in found.items()}


def _restore_into(services: Services) -> str:
    """See `foreign_problems`. A node without content gives up its directory."""
    if services.cluster.size > 1 or services.cluster.has_seeds:
        return ""
    return f"{services.disk_manager.disks.data_dir.path}{'-restored' * bool(services.local.usage().blocks)}"


def disk_replicas(services: Services, unresponsive: Container[str] = (), wanted: int | None = None) -> int | None:
    """Return the replicas that a new block can have now, if the members' disks add any. Otherwise return None."""
    cluster = services.cluster
    if cluster.is_undiscovered:
        return None
    members = current_members(services.cluster, services.disk_manager.disks)
    return replicas_on_disks(members, unresponsive, wanted or services.config.cluster.replicas)


def refresh_disk_gauges(services: Services) -> None:
    """Update the metrics of each disk. Those of a removed disk or an earlier state disappear."""
    for gauge in (metrics.DISK_STATE, metrics.DISK_SIZE, metrics.DISK_USED, metrics.DISK_FREE):
        gauge.clear()
    for disk in own_disks(services):
        metrics.DISK_STATE.labels(disk.id, disk.path, disk.state).set(1)
        if disk.id and not disk.is_unreadable:
            metrics.DISK_SIZE.labels(disk.id, disk.path).set(disk.size)
            metrics.DISK_USED.labels(disk.id, disk.path).set(disk.used_bytes)
            metrics.DISK_FREE.labels(disk.id, disk.path).set(disk.free_bytes)
    manager = services.disk_manager
    metrics.DISK_SHORT_BLOCKS.set(manager.short_blocks)
    metrics.DISK_PENDING_SHARDS.set(manager.pending_shards)
    metrics.DISK_MOVED_BYTES.set(manager.moved_bytes)
