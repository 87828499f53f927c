"""Keeps the packs of each disk in shape, within the repair rate: compacts them, and packs small block files."""

import logging
import time
from collections.abc import Callable, Iterator

from p2pfs import errors, green
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.packs.pack_store import ROUND_S
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.mounted_disk import Disk
from p2pfs.formats.placement import SHARDS
from p2pfs.formats.problems import Problem
from p2pfs.repair.audit.audit import Audit
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

INTERVAL_S = 5.0
RETRY_S = 60.0
REPORT_AFTER_S = 300.0


class PackWorker(Worker):
    """Each disk with work to do gets a greenlet, so that a slow one holds up no other."""

    def __init__(self, local: LocalStore, disks: DiskSet, audit: Audit, node: str) -> None:
        super().__init__("packs")
        self._local, self._disks, self._audit, self._node = local, disks, audit, node
        self._busy: set[Disk] = set()
        self._retry_at: dict[Disk, float] = {}
        self._errors: dict[Disk, str] = {}
        self._failing_since: dict[Disk, float] = {}
        self._add_loop("look", self._look, INTERVAL_S, [local.changes])

    def progress(self) -> str:
        """Return how much is left to pack."""
        left = max(map(_unpacked, self._disks.disks))
        return f"{left} of {SHARDS} shards to pack" if left else ""

    def problems(self) -> list[Problem]:
        """Return a remark for each disk whose work keeps failing. The audit reports the blocks that this costs."""
        lasting = (disk for disk, since in self._failing_since.items() if time.monotonic() > since + REPORT_AFTER_S)
        return [Problem("healthy", f"{self._node}: {it}") for it in map(self._obstacle, lasting) if it]

    def _obstacle(self, disk: Disk) -> str:
        return (self._errors.get(disk) or store.packs.obstacle()) if (store := disk.store) else ""

    def _look(self) -> green.Pause:
        failing = filter(self._obstacle, self._disks.readable())
        self._failing_since = {it: self._failing_since.get(it, time.monotonic()) for it in failing}
        self._retry_at = {disk: at for disk, at in self._retry_at.items() if at > time.monotonic()}
        for disk in self._disks.readable():
            if (store := disk.store) is None or disk in self._busy or disk in self._retry_at or disk.is_resting:
                continue
            if _unpacked(disk) or store.packs.has_work():
                self._busy.add(disk)
                self._group.spawn("disk", self._work, disk, store)
            else:
                self._errors.pop(disk, None)
        has_doubts = any(store.index.packs.doubted for disk in self._disks.disks if (store := disk.store))
        is_waiting = self._busy or self._retry_at or self._failing_since or has_doubts
        return INTERVAL_S if is_waiting else green.Idle(INTERVAL_S)

    def _work(self, disk: Disk, store: DiskStore) -> None:
        try:
            dead_bytes, are_clients_busy = store.index.packs.dead_bytes, self._audit.pace.are_clients_busy
            self._run(disk, lambda it: it.maintain_packs(are_clients_busy))
            if store.index.packs.dead_bytes < dead_bytes:
                self._audit.passes.space_freed()
            until = time.monotonic() + ROUND_S  # then compaction has its turn again
            while _unpacked(disk) and disk.store is store and time.monotonic() < until:
                self._run(disk, lambda it: it.packer.steps())
        except errors.P2pfsError as error:
            self._errors[disk] = f"the packs of {disk.path} have to wait: {error}"
            log.info("%s", self._errors[disk])
            self._retry_at[disk] = time.monotonic() + RETRY_S
        else:
            self._errors.pop(disk, None)
        finally:
            self._busy.discard(disk)

    def _run(self, disk: Disk, begin: Callable[[DiskStore], Iterator[int]]) -> None:
        for moved_bytes in self._local.steps(disk.steps(begin)):
            self._audit.pace.throttle(moved_bytes)


def _unpacked(disk: Disk) -> int:
    """A disk that takes no blocks, such as an unlisted `data_dir`, packs none."""
    store = disk.store
    return len(store.index.unpacked_shards) if store and store.packs.takes(0) and disk.is_writable else 0
