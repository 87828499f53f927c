"""Monitors this node's disk (free space, presence, writability) and publishes its state to all members."""

import logging
import time
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.swim.member import MAX_CAPACITY
from p2pfs.config import Config
from p2pfs.disks.blocks.disk_store import SAMPLE_INTERVAL_S
from p2pfs.disks.fill_level import NO_WRITABLE_DISK
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.disk_sleep import LOOK_S, DiskSleep
from p2pfs.repair.audit.audit import Audit
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 5.0
REPORT_INTERVAL_S = 0.5
"""How soon members can learn that one of `[storage] disks` is full or gone. This takes no I/O."""
HANG_TIMEOUT_S = 50.0
"""A disk that does not respond for this long counts as failed until it responds."""
TERABYTE = 10**12
MIN_CAPACITY = 0.01

RECOUNT_RETRY_S = 600.0
"""Delay after a failed recount, since each attempt scans every file up to the unreadable one."""
INDEX_INTERVAL_S = 2.0


def node_weight(config: Config, disks: DiskSet) -> float:
    """Return the node's placement weight. A missing disk does not change it, so that its absence moves no shards."""
    if config.node.capacity_from != "disks" or not disks.is_used or not disks.active_count():
        return config.node.capacity
    size = min(disks.active_size(), config.storage.max_size or disks.active_size())
    return min(max(float(f"{size / TERABYTE:.3g}"), MIN_CAPACITY), MAX_CAPACITY)


class DiskMonitor(Worker):
    """Updates the disk state in this node's membership record.

    A node with a failed disk keeps its shards for `out_after`, as a dead member does. After that its placement weight
    is 0 until the disk recovers. Blocks that are still readable are served throughout.
    """

    def __init__(
        self, local: LocalStore, cluster: Cluster, config: Callable[[], Config],
        on_disk_replaced: Callable[[errors.P2pfsError], None], disks: DiskSet,
    ) -> None:
        """`on_disk_replaced` is called if a different data directory has replaced the one that the node opened."""
        super().__init__("disk-monitor")
        self._local = local
        self._disks = disks
        self._cluster, self._membership = cluster, cluster.membership
        self._config = config
        self._on_disk_replaced = on_disk_replaced
        self._checker: green.Greenlet | None = None
        self._fault = ""
        self._free_bytes = 0
        self._failed_at: float | None = None
        self._add_loop("disk", self._step)
        self._add_loop("disks", self._report_disks, wakes_on=[local.changes])

    def _report_disks(self) -> green.Idle:
        if self._disks.is_used:
            self._membership.report_disks(*self._disks.working())
        if self._membership.is_alone:  # otherwise gossip does this every second
            self._cluster.changed()
        return green.Idle(REPORT_INTERVAL_S)

    def _step(self) -> float:
        if self._checker is None or self._checker.dead:
            self._checker = self._group.spawn("check", self._check_disk)
        green.wait([self._checker], HANG_TIMEOUT_S)
        self._publish(self._fault if self._checker.dead else "it does not answer", time.monotonic())
        return CHECK_INTERVAL_S

    def _check_disk(self) -> None:
        def check() -> None:
            self._fault = store.fault()
            if not self._fault:  # the listed disks have checks of their own
                self._free_bytes = disks.fill().free if disks.is_used else store.free_bytes()

        store, disks = self._local.store, self._disks
        try:
            self._local.run_check(check)
        except errors.Unready as error:
            self._on_disk_replaced(error)
        except errors.P2pfsError as error:
            self._fault = str(error)

    def _publish(self, fault: str, now: float) -> None:
        config, me = self._config(), self._membership.me
        _log_change(me.fault, fault, config)
        if bool(fault) != bool(me.fault):
            self._failed_at = now if fault else None
        failed_s = 0.0 if self._failed_at is None else now - self._failed_at
        self._membership.report_disk(self._local.usage().bytes, self._free_bytes, fault, int(failed_s))
        is_out = self._failed_at is not None and failed_s >= config.repair.out_after
        self._membership.update_self(capacity=0.0 if is_out else node_weight(config, self._disks))
        self._report_disks()
        if self._membership.me.fill.is_short != me.fill.is_short:
            self._local.changes.notify()


def _log_change(before: str, fault: str, config: Config) -> None:
    """Log each fault under its cause: `data_dir`, or the listed disks."""
    data_dir_works, data_dir = ("", NO_WRITABLE_DISK), config.node.data_dir
    if before in data_dir_works and fault not in data_dir_works:
        log.error("the disk of %s fails: %s; nothing is stored here until it is back", data_dir, fault)
    elif before not in data_dir_works and fault in data_dir_works:
        log.warning("the disk of %s is back", data_dir)
    if fault == NO_WRITABLE_DISK != before:
        log.error("%s; nothing is stored here until one does (`p2pfs-cli disk ls`)", fault)
    elif before == NO_WRITABLE_DISK and not fault:
        log.warning("a disk in [storage] disks accepts writes again")


class BlockCounter(Worker):
    """Counts the stored blocks every day, and when the block index has to be rebuilt. It waits while the disk fails."""

    def __init__(self, local: LocalStore, cluster: Cluster, audit: Audit, sleep: DiskSleep) -> None:
        super().__init__("recount", green.Group("node"))
        self._local, self._cluster, self._audit = local, cluster, audit
        self._sleep = sleep
        self._add_loop("recount", self._recount)
        self._add_loop("index", self._check_index, INDEX_INTERVAL_S, [local.changes])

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

    def _check_index(self) -> green.Pause:
        try:
            if not self._cluster.has_disk_fault and not self._local.run_check(self._local.store.check_index):
                self._local.recount()
                if not self._local.run(self._local.store.check_index):
                    return RECOUNT_RETRY_S
                self._audit.disks_changed()
        except errors.P2pfsError as error:
            log.info("the block index is not rebuilt yet: %s", error)
            return RECOUNT_RETRY_S
        if self._local.store.has_new_losses:
            self._local.changes.notify()
        return green.Idle(INDEX_INTERVAL_S, SAMPLE_INTERVAL_S)
