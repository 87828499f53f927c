"""Monitors this node's disk (free space, presence, writability) and publishes its state to all members."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.config import Config
from p2pfs.core.swim.membership import Membership
from p2pfs.node.transfer.local_store import LocalStore

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 5.0
HANG_TIMEOUT_S = 50.0
"""A disk that does not respond for this long counts as failed until it responds."""


class DiskMonitor:
    """Updates the disk state in this node's membership record.

    A node with a failed disk keeps its shards for `out_after`, as a dead member does. After that its placement weight
    is 0 until the disk recovers. Blocks that are still readable are served throughout.
    """

    def __init__(
        self, local: LocalStore, membership: Membership, config: Callable[[], Config],
        on_disk_replaced: Callable[[errors.P2pfsError], None],
    ) -> None:
        """`on_disk_replaced` is called if a different data directory has replaced the one that the node opened."""
        self._local = local
        self._membership = membership
        self._config = config
        self._on_disk_replaced = on_disk_replaced
        self._group = green.Group("disk-monitor")
        self._checker: green.Greenlet | None = None
        self._fault = ""
        self._free_bytes = 0
        self._failed_at: float | None = None

    def start(self) -> None:
        """Start checking the disk every CHECK_INTERVAL_S seconds."""
        self._group.loop("disk", self._step)

    def stop(self) -> None:
        """Stop the periodic checks."""
        self._group.close()

    def _step(self) -> float:
        if self._checker is None or self._checker.dead:
            self._checker = self._group.spawn("check", self._check_disk)
        green.wait([self._checker], HANG_TIMEOUT_S)
        self._publish(self._fault if self._checker.dead else "it does not answer", time.monotonic())
        return CHECK_INTERVAL_S

    def _check_disk(self) -> None:
        store = self._local.store
        try:
            self._fault = self._local.run(store.fault)
            if not self._fault:
                self._free_bytes = self._local.run(store.free_bytes)
        except errors.Unready as error:
            self._on_disk_replaced(error)
        except errors.P2pfsError as error:
            self._fault = str(error)

    def _publish(self, fault: str, now: float) -> None:
        config, me = self._config(), self._membership.me
        if fault and not me.fault:
            self._failed_at = now
            log.error("the disk of %s fails: %s; nothing is stored here until it is back", config.node.data_dir, fault)
        elif me.fault and not fault:
            self._failed_at = None
            log.warning("the disk of %s is back", config.node.data_dir)
        failed_s = 0.0 if self._failed_at is None else now - self._failed_at
        self._membership.report_disk(self._local.usage().bytes, self._free_bytes, fault, int(failed_s))
        is_out = self._failed_at is not None and failed_s >= config.repair.out_after
        self._membership.update_self(capacity=0.0 if is_out else config.node.capacity)
