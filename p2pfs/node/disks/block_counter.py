"""Counts the stored blocks every day, and when the block index has to be rebuilt."""

from __future__ import annotations

import logging

from p2pfs import errors, green
from p2pfs.node.members.cluster_view import Cluster
from p2pfs.node.repair.audit import Audit
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.node.worker import Worker
from p2pfs.store.disks.disk_sleep import LOOK_S, DiskSleep

log = logging.getLogger(__name__)

RECOUNT_RETRY_S = 600.0
"""Delay after a failed recount, since each attempt scans every file up to the unreadable one."""
INDEX_INTERVAL_S = 2.0


class BlockCounter(Worker):
    """The worker that recounts the stored blocks. It waits while the disk is failing."""

    def __init__(self, local: LocalStore, cluster: Cluster, audit: Audit, sleep: DiskSleep | None = None) -> None:
        super().__init__("recount", green.Group("node"))
        self._local, self._cluster, self._audit = local, cluster, audit
        self._sleep = sleep or DiskSleep()
        self._add_loop("recount", self._recount)
        self._add_loop("index", self._check_index, delay_s=INDEX_INTERVAL_S)

    def _recount(self) -> float:
        if not self._sleep.allows_routine():
            return LOOK_S
        if self._cluster.has_disk_fault:  # the mount point may be empty; count later
            return RECOUNT_RETRY_S
        try:
            self._local.recount()
        except errors.Interrupted:  # the node is stopping
            return RECOUNT_RETRY_S
        except errors.P2pfsError as error:
            log.warning("cannot count the stored blocks: %s; retrying in %g s", error, RECOUNT_RETRY_S)
            return RECOUNT_RETRY_S
        return 24 * 3600.0

    def _check_index(self) -> float:
        try:
            if not self._cluster.has_disk_fault and not self._local.run(self._local.store.check_index):
                self._local.recount()
                if not self._local.run(self._local.store.check_index):
                    return RECOUNT_RETRY_S
                self._audit.disks_changed()
        except errors.P2pfsError as error:
            log.info("the block index is not rebuilt yet: %s", error)
            return RECOUNT_RETRY_S
        return INDEX_INTERVAL_S
