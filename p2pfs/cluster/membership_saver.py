"""Saves the list of members and the revoked IDs in the data directory whenever they change."""

import logging
import time
from collections.abc import Callable
from pathlib import Path

from p2pfs import errors, green
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.members_file import save_members
from p2pfs.cluster.revoked_file import save_revoked
from p2pfs.disks.local_store import LocalStore
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

SAVE_INTERVAL_S = 5.0
SAVE_DEAD_INTERVAL_S = 30.0


class MembershipSaver(Worker):
    """The revocations that are known when it is created must be in their file."""

    def __init__(
        self, data_dir: Path, local: LocalStore, cluster: Cluster, allows_routine: Callable[[], bool] = lambda: True
    ) -> None:
        """`allows_routine` is that of `DiskSleep`: the file is copied to the disks, so each save wakes them."""
        super().__init__("save-members", green.Group("node"))
        self._data_dir, self._local, self._cluster = data_dir, local, cluster
        self.has_changes = True
        """Set it when a member's row changes."""
        self._revoked = cluster.membership.revoked
        self._revoked_saved = len(self._revoked)
        self._save_lock = green.Semaphore(1)
        self._allows_routine = allows_routine
        self._saved_at = self._saved_dead_s = 0.0
        """When the file was saved, and the shortest time for which it has a member as dead."""
        self._saved_disks: dict[str, int] = {}
        self._revoked_changed = green.Signal()
        self._add_loop("save-members", self.save_members, SAVE_INTERVAL_S, [cluster.changes])
        self._add_loop("save-revoked", self.save_revoked, SAVE_INTERVAL_S, [self._revoked_changed])

    def stop(self) -> None:
        """Stop, and save the last changes."""
        super().stop()
        self.save_members()
        self.save_revoked()

    def save_revoked(self) -> green.Idle:
        """Save new revocations now."""
        with self._save_lock:
            count = len(self._revoked)
            if count != self._revoked_saved:
                self._revoked_changed.notify()  # the loop tries again if this fails
                self._local.run(save_revoked, self._data_dir, self._revoked.all())
                self._revoked_saved = count
        return green.Idle(SAVE_INTERVAL_S)

    def save_members(self) -> green.Pause:
        """Save the members now if that is due."""
        # Serialize saves: a second writer could corrupt the file, or overwrite newer rows with older ones.
        with self._save_lock:
            self._save_members_now()
        return SAVE_INTERVAL_S if self.has_changes or self._cluster.dead_members() else green.Idle(SAVE_INTERVAL_S)

    def _save_members_now(self) -> None:
        if self._cluster.has_lost_members and self._cluster.is_undiscovered:
            return  # an empty list would claim that this node is alone
        # The file records how long each dead member has been down, so that a restart does not reset `out_after`.
        out_after_s = min(map(self._cluster.out_after, self._cluster.members()))
        is_old = time.monotonic() - self._saved_at > SAVE_DEAD_INTERVAL_S
        is_old &= self._allows_routine() or self._saved_dead_s < out_after_s
        # With an old number of a dead member's disks, a restart would take over its extra copies.
        self.has_changes |= self._saved_disks != self._cluster.disk_counts
        is_due = self.has_changes or (is_old and self._cluster.dead_members())
        if is_due and not self._cluster.membership.me.fault:  # never write into an empty mount point
            self.has_changes = False
            self._saved_at, self._saved_disks = time.monotonic(), self._cluster.disk_counts
            rows = self._cluster.membership.snapshot()[1:]
            self._saved_dead_s = min((it.dead_s for it in rows if it.state == "dead"), default=0)
            try:
                self._local.run(save_members, self._data_dir, rows)
            except errors.P2pfsError as error:
                self.has_changes = True
                log.warning("the list of members cannot be saved: %s", error)
