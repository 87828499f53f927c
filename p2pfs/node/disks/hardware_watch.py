"""Logs the states of the disks, keeps the table of their hardware current, and finds those on one device."""

from __future__ import annotations

import contextlib
import logging
import time

from p2pfs import errors, green
from p2pfs.core.status.disk_health import shared_devices
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.disks.disk_set import DiskSet
from p2pfs.store.disks.hardware import HardwareTable
from p2pfs.store.disks.mounted_disk import Disk

log = logging.getLogger(__name__)

REFRESH_S = 300.0
"""smartd itself looks every half hour."""


class HardwareWatch:
    """Only `step` does I/O."""

    def __init__(self, disks: DiskSet, local: LocalStore) -> None:
        self.table = HardwareTable(disks)
        self.shared: tuple[list[list[str]], list[str]] = [], []
        """The groups of listed disks on one drive, and the disks on the file system of an unlisted `data_dir`."""
        self.disks_changed = green.Event()
        self._disks = disks
        self._local = local
        self._states: dict[tuple[str, str], str] = {}

    def notice_failing(self) -> None:
        """Count the damage that the disks have found, and have `step` save it."""
        self._disks.failing_reasons()
        if not self._disks.failing.is_saved:
            self.disks_changed.set()

    def log_states(self) -> None:
        """Log the states that have changed since the last call, and have `step` look at the hardware again."""
        previous, rows = self._states, self._disks.statuses()
        self._states = {(row.id, row.path): row.state for row in rows}
        if self._states != previous:
            self.disks_changed.set()
        for row in rows:
            before = previous.get((row.id, row.path), "ok")
            if row.state != before and "starting" not in (row.state, before if row.state == "ok" else ""):
                level = logging.WARNING if row.reason or row.state == "full" else logging.INFO
                log.log(level, "the disk %s is %s%s", row.path, row.state, row.reason and f": {row.reason}")

    def step(self) -> float:
        """Refresh the table, save what speaks against the disks, and wait until that is due again."""
        self.disks_changed.clear()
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
        self.disks_changed.wait(REFRESH_S)
        return 0.0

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
