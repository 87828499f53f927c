"""Reports the disks of this node, without I/O, and of the cluster, and how many replicas they can hold."""

import contextlib
import logging
import time
from collections.abc import Callable, Container
from typing import Any

from p2pfs import errors, green
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.own_disks import copies_by_rank, current_members, disk_quorum
from p2pfs.config import Config
from p2pfs.disk_health.hardware import Hardware, HardwareTable
from p2pfs.disk_health.problems import (
    DiskCopies,
    Owner,
    copy_problems,
    disk_problems,
    failing_problems,
    foreign_problems,
    replicas_on_disks,
    shared_devices,
    space_problems,
)
from p2pfs.disk_health.verbs import NODE_DISKS, DiskReport
from p2pfs.disks.fill_level import MAX_DISKS
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.mounted_disk import DATA_DIR_ID, Disk
from p2pfs.disks.set.registry import DRAINED
from p2pfs.formats.problems import Problem, printable_text
from p2pfs.formats.redundancy import parity_replicas
from p2pfs.protocol import wire
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

REFRESH_S = 300.0
"""smartd itself looks every half hour."""


class HardwareWatch:
    """Logs the states of the disks, keeps the table of their hardware current, and finds those on one device.

    Only `step` does I/O.
    """

    def __init__(self, disks: DiskSet, local: LocalStore) -> None:
        self.table = HardwareTable(disks)
        self.shared: tuple[list[list[str]], list[str]] = [], []
        """The groups of listed disks on one drive, and the disks on the file system of an unlisted `data_dir`."""
        self.disks_changed = green.Signal()
        self._disks = disks
        self._local = local
        self._states: dict[tuple[str, str], str] = {}

    def notice_changes(self) -> None:
        """Count the damage that the disks have found, log their states, and wake `step` if either has changed."""
        self._disks.failing_reasons()
        if not self._disks.failing.is_saved:
            self.disks_changed.notify()
        if self._disks.is_used:
            self._log_states()

    def _log_states(self) -> None:
        previous, rows = self._states, self._disks.statuses()
        self._states = {(row.id, row.path): row.state for row in rows}
        if self._states != previous:
            self.disks_changed.notify()
        for row in rows:
            before = previous.get((row.id, row.path), "ok")
            if row.state != before and "starting" not in (row.state, before if row.state == "ok" else ""):
                level = logging.WARNING if row.reason or row.state == "full" else logging.INFO
                log.log(level, "the disk %s is %s%s", row.path, row.state, row.reason and f": {row.reason}")

    def step(self) -> green.Idle:
        """Refresh the table, and save what speaks against the disks."""
        self._refresh()
        if not self._disks.failing.is_saved:
            with contextlib.suppress(errors.P2pfsError):  # the next step tries again, and `status` names the fault
                self._local.run(self._disks.failing.save)
        if (shared := self._find_shared()) != self.shared:
            groups, with_data_dir = self.shared = shared
            for paths in groups:
                log.warning("%s are on one device, so they fail together; is a disk not mounted?", " and ".join(paths))
            if with_data_dir:
                log.warning("data_dir is on the same device as %s; is a disk not mounted?", " and ".join(with_data_dir))
        return green.Idle(max_s=REFRESH_S)

    def _refresh(self) -> None:
        self._local.run(self.table.refresh, time.time())

    def _find_shared(self) -> tuple[list[list[str]], list[str]]:
        def number(disk: Disk) -> int:
            return min((it.device for it in disks if not names[it].isdisjoint(names[disk])), default=disk.device)

        data_dir, volumes = self._disks.data_dir, self.table.volumes
        disks = [it for it in self._disks.disks if it.id and it.device and (it is not data_dir or data_dir.is_listed)]
        names = {it: volume.shares if (volume := volumes.get(it.id)) else set() for it in disks}
        with_data_dir = [it.path for it in disks if it.device == data_dir.device and not data_dir.is_listed]
        return shared_devices({it.path: number(it) for it in disks}), sorted(with_data_dir)


class DiskReports(Worker):
    """Describes disks for STATUS and DISKS. Only `of_cluster` sends requests to other members."""

    def __init__(
        self, disks: DiskSet, local: LocalStore, cluster: Cluster, config: Callable[[], Config], manager: DiskManager
    ) -> None:
        super().__init__("drives")
        self.hardware = HardwareWatch(disks, local)
        self._disks = disks
        self._local = local
        self._cluster = cluster
        self._config = config
        self._manager = manager
        self._add_loop("hardware", self.hardware.step, wakes_on=[self.hardware.disks_changed])

    def own(self) -> list[DiskReport]:
        """Return this node's disks. The list is empty if it keeps its blocks in `data_dir` alone."""
        disks = self._disks
        if not disks.is_used:
            return []
        drained = {it.id for it in list(disks.registry.records.values()) if it.mode == DRAINED}
        groups = {path: printable_text(it[0]) for it in self.hardware.shared[0] for path in it}
        return [
            self._completed(DiskReport(
                self._cluster.membership.me.name, self._cluster.id, it.id, printable_text(it.path),
                DRAINED if it.id in drained else it.state,  # a drained disk may be removed, which is no fault
                printable_text(it.reason), it.size, it.blocks, it.used_bytes, max(0, it.free_bytes), it.quarantined,
                device_group=groups.get(it.path) if it.id else None,
            ))
            for it in disks.statuses()[:MAX_DISKS]
        ]

    def of_node(self) -> list[DiskReport]:
        """Like `own`, but `data_dir` counts as a disk if there is no other."""
        return self.own() or [self._data_dir()]

    def _data_dir(self) -> DiskReport:
        me, usage = self._cluster.membership.me, self._local.usage()
        state = "failed" if me.fault else "ok" if me.has_space(wire.MAX_BLOCK) else "full"
        path = printable_text(str(self._config().node.data_dir))
        return self._completed(
            DiskReport(me.name, me.id, DATA_DIR_ID, path, state, me.fault, 0, usage.blocks, usage.bytes, me.free_bytes)
        )

    def _completed(self, report: DiskReport) -> DiskReport:
        hardware: dict[str, Any] = {
            name: printable_text(value) if isinstance(value, str) else value
            for name, value in self.hardware.table.by_id.get(report.id, Hardware())._asdict().items()
        }
        report = report._replace(**hardware, failing=self._disks.failing_reasons().get(report.id))
        store = disk.store if (disk := self._disks.with_id(report.id)) else None
        if store is None:
            return report
        inodes, free_inodes = store.inodes
        return report._replace(
            inodes=inodes, free_inodes=free_inodes, reclaimable_bytes=store.index.packs.dead_bytes,
            errors=(report.errors or 0) + report.quarantined,
        )

    def of_cluster(self) -> list[DiskReport]:
        """Return the disks of all members by node name. One that reports none gets a row in the state `unknown`."""
        of_peers = [it.disks for it in self._cluster.query_peers(NODE_DISKS).results.values()]
        reported = {disks[0].node_id: disks for disks in [*of_peers, self.of_node()] if disks}
        rows: list[DiskReport] = []
        for member in self._cluster.members():
            reason = "did not answer" if member.is_reachable else "is dead"
            unknown = DiskReport(
                member.name, member.id, "", "", "unknown", f"the node {reason}",
                used_bytes=member.used_bytes, free_bytes=member.free_bytes,
            )
            rows += reported.get(member.id, [unknown])
        return rows

    def target_copies(self) -> int:
        """Return the most disks on which this node should keep a block, by the cluster's settings."""
        settings = self._config().cluster
        return copies_by_rank(self._cluster, max(settings.replicas, parity_replicas(settings.parity)))[()]

    def quorum(self) -> int:
        """See `disk_quorum`."""
        return disk_quorum(self._cluster, self._disks, self._config())

    def replicas(self, unresponsive: Container[str] = (), wanted: int | None = None) -> int | None:
        """Return the replicas that a new block can have now, if the members' disks add any. Otherwise return None."""
        cluster = self._cluster
        if cluster.is_undiscovered:
            return None
        members = current_members(self._cluster, self._disks)
        return replicas_on_disks(members, unresponsive, wanted or self._config().cluster.replicas)

    def kept_replicas(self) -> int | None:
        """Like `replicas`, for the blocks that are stored already: full disks count."""
        members = (it._replace(full_disks=()) for it in current_members(self._cluster, self._disks))
        wanted = self._config().cluster.replicas
        return None if self._cluster.is_undiscovered else replicas_on_disks(members, (), wanted)

    def problems(self) -> list[Problem]:
        """Return the problems of this node's disks and of the replicas on them."""
        disks, manager = self.own(), self._manager
        # Without blocks, `data_dir` is not among the disks, but it has the metadata.
        is_left_out = DATA_DIR_ID in self._disks.failing_reasons() and all(it.id != DATA_DIR_ID for it in disks)
        failing = list(failing_problems([*disks, self._data_dir()] if is_left_out else disks))
        if not disks:
            return failing
        name, owners, is_alone = self._cluster.membership.me.name, self._owners(), self._cluster.size == 1
        copies = DiskCopies(
            self.target_copies(), manager.short_blocks, manager.single_blocks * is_alone, manager.has_unchecked_copies
        )
        return [
            *foreign_problems(name, owners, self._restore_into()), *disk_problems(disks, owners), *failing,
            *copy_problems(name, disks, copies),
            *(space_problems(name, disks, self.quorum()) if is_alone else ()),
        ]

    def _owners(self) -> dict[str, Owner]:
        """Return the owners of the listed directories that are other nodes' disks, by path."""
        found = {it.path: owner for it in self._disks.disks if (owner := it.owner) is not None}
        names = {it.id: it.name for it in self._cluster.membership.snapshot()} if found else {}
        return {path: Owner(id, names.get(id, "")) for path, id in found.items()}

    def _restore_into(self) -> str:
        """See `foreign_problems`. A node without content gives up its directory."""
        if self._cluster.size > 1 or self._cluster.has_seeds:
            return ""
        return f"{self._disks.data_dir.path}{'-restored' * bool(self._local.usage().blocks)}"
