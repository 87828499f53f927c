"""Keeps the copy of the metadata on the `[storage] disks` up to date."""

from p2pfs import errors, green
from p2pfs.cluster import revoked_file
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.formats.problems import Advice, Problem
from p2pfs.metadata_copy.copier import MetadataCopier
from p2pfs.metadata_copy.disk_copy import SMALL_FILES
from p2pfs.worker import Worker

STEP_S = 0.5
IDLE_S = 10.0
"""For files that change without a job of `LocalStore`, as a journal does when it is compacted."""
REVOCATION_TIMEOUT_S = 25.0
"""Long enough for disks to spin up."""


class MetadataCopyWorker(Worker):
    """Runs the steps of a `MetadataCopier`."""

    def __init__(self, copier: MetadataCopier, disks: DiskSet, local: LocalStore, cluster: Cluster) -> None:
        super().__init__("copy-metadata", green.Group("node"))
        self.guard = copier.guard
        self._copier, self._disks, self._local, self._cluster = copier, disks, local, cluster
        self._add_loop("copy-metadata", self._step, wakes_on=[local.changes, cluster.changes])

    def stop(self) -> None:
        """Stop, and copy the last changes. The catalog and the ledger should be closed first."""
        super().stop()
        self._local.run(self._copier.flush)

    def await_revocations(self) -> None:
        """Wait until the disks have the revoked ids, which are in no tail. Raises DeadlinePassed."""
        if disk := self._local.run(self._copier.flush, revoked_file.COPIES, REVOCATION_TIMEOUT_S):
            raise errors.DeadlinePassed(f"it is revoked, but the disk {disk} does not have that yet; try again")

    def await_settings(self) -> None:
        """Give the disks a few seconds to take a change of disks or members. A lost one can simply be made again."""
        self._local.run(self._copier.flush, SMALL_FILES)

    def _step(self) -> green.Idle:
        if not self._disks.is_used or self._cluster.has_disk_fault:
            return green.Idle(STEP_S)
        due_s = self._local.run_check(self._copier.step, bool(self._cluster.live_peers()), may_wait=True)
        return green.Idle(STEP_S, min(IDLE_S, due_s))

    def problems(self) -> list[Problem]:
        """Report disks with newer metadata than `data_dir`, and copies that fail."""
        guard, name = self.guard, self._cluster.membership.me.name
        if guard.newer:
            path = min(guard.newer.values())
            return [Problem("at-risk", (
                f"the disk {path} of {name} has newer metadata than its data_dir, so files are missing and no garbage "
                f"is collected; restart the node, or stop it and run `{guard.restore_command()}` first"
            ), (Advice("restart-node", name, path),))]
        if self._copier.is_making_first_copies:
            return [Problem("degraded", (
                f"{name} is still copying its metadata to its disks, so the loss of its data_dir could lose files"
            ), (Advice("inspect", name),))]
        if not (reason := self._copier.problem):
            return []
        return [Problem("degraded", (
            f"{name} {reason}, so the loss of its data_dir could lose recent changes; repair a disk, or free some "
            "space on one"
        ), (Advice("inspect", name), Advice("add-space", name)))]
