"""One directory of `[storage] disks`: finds the disk that is mounted there, opens it, and watches it."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import secrets
import time
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from p2pfs import errors
from p2pfs.store import layout
from p2pfs.store.blocks.disk import DiskStore
from p2pfs.store.datadir import DataDirLock, is_data_dir, lock_data_dir, make_folder
from p2pfs.store.disks import registry
from p2pfs.store.disks.disk_queue import DiskQueue, DiskStalled, Job
from p2pfs.store.disks.registry import ACTIVE, FORGOTTEN, Registry

log = logging.getLogger(__name__)

T = TypeVar("T")
DATA_DIR_ID = "data_dir"
HUNG_S = 50.0
"""After a stall of this length, the disk's blocks count as lost and are replaced."""
RECOUNT_RETRY_S = 60.0
READ_ONLY = os.strerror(errno.EROFS).lower()
_STARTING = "it is being opened"


class DiskContext(NamedTuple):
    """What the disks of one node share."""

    data_dir: str
    registry: Registry
    is_direct: bool
    claim: Callable[[str, Disk], str | None]
    """Reserves a disk id for a directory. Returns the path of another directory that already has it."""


class Disk:
    """A configured directory, and the disk in it, if any. All I/O runs in `queue`; attributes may be read anywhere."""

    def __init__(self, path: str, context: DiskContext, timeout_s: float) -> None:
        self.path = path
        self.queue = DiskQueue(f"disk {path}", timeout_s)
        self.id = ""
        self.store: DiskStore | None = None
        self.fault = _STARTING
        """Why the disk is not open, or rejects writes; empty if it works."""
        self.is_blank = False
        """Whether the directory has no marker, so that it may be a new disk or an empty mount point."""
        self.device = 0
        self.size = self.free_bytes = self.quarantined = 0
        self.rebuilds = 0
        """How often the index was rebuilt, which may reveal lost blocks."""
        self._context = context
        self._lock: DataDirLock | None = None
        self._check: Job[None] | None = None
        self._recount: Job[None] | None = None
        self._recount_at = 0.0
        self._is_retired = False

    @property
    def mode(self) -> str:
        """The mode in the registry."""
        record = self._context.registry.records.get(self.id)
        return record.mode if record else ACTIVE

    @property
    def is_starting(self) -> bool:
        """Whether the first check is still to end."""
        return self.fault == _STARTING

    @property
    def is_readable(self) -> bool:
        """Whether the blocks on this disk count as replicas. A short stall does not change that."""
        return self.store is not None and self.fault in ("", READ_ONLY) and self.queue.stalled_s < HUNG_S

    @property
    def is_writable(self) -> bool:
        """Whether blocks belong on this disk."""
        return self.is_readable and not self.fault and self.mode == ACTIVE

    def submit(self, call: Callable[[DiskStore], T], is_long: bool = False) -> Job[T]:
        """Queue a call to the disk's store. Its result raises DiskStalled if the disk does not respond or is closed."""
        store = self.store

        def run() -> T:
            if store is None or store is not self.store:
                raise DiskStalled
            return call(store)

        return self.queue.submit(run, is_long)

    # --- periodic checks -----------------------------------------------------------------------------

    def check(self, adopt: bool = False) -> Job[None]:
        """Start a check, unless one is running. With `adopt`, a blank directory becomes a new disk."""
        if self._check is None or self._check.is_done:
            self._check = self.queue.submit(lambda: self._run_check(adopt), is_long=True)
        return self._check

    def _run_check(self, adopt: bool) -> None:
        # The steps are jobs of their own, so that a disk that hangs in one of them shows as stalled.
        try:
            if self.store is not None:
                self.queue.submit(self._probe).result()
            if self.store is None and not self._is_retired:
                self._open(self.queue.submit(lambda: self._identify(adopt)).result())
                self.queue.submit(self._probe).result()
        except DiskStalled:
            pass
        except OSError as error:
            self.fault = (error.strerror or str(error)).lower()
        except errors.P2pfsError as error:
            self.fault = str(error)

    def _probe(self) -> None:
        store = self.store
        if store is None:
            return
        if not self._is_same_disk(store) or self.mode == FORGOTTEN:
            self._release(is_clean=self.mode == FORGOTTEN)
            self.fault = _STARTING
            return
        self.fault = store.fault()
        stats = os.statvfs(self.path)
        self.size, self.device = stats.f_blocks * stats.f_frsize, os.stat(self.path).st_dev
        self.free_bytes, self.quarantined = store.free_bytes(), store.quarantined()
        if not self.fault:
            with contextlib.suppress(errors.P2pfsError):  # a full disk keeps its previous marker
                self._update_marker()
        is_counted = store.check_index() and store.usage().is_exact
        if not is_counted and time.monotonic() >= self._recount_at:
            self.start_recount()

    def _is_same_disk(self, store: DiskStore) -> bool:
        if not store.is_mounted:
            return False
        with contextlib.suppress(errors.Refused):  # a damaged marker of an open disk is rewritten
            marker = registry.read_marker(self.path)
            return marker.disk == self.id if marker else os.path.isdir(os.path.join(self.path, layout.BLOCKS))
        return True

    def _update_marker(self) -> None:
        known = self._context.registry
        # The size of some file systems changes with their use (ZFS), and a change of weight moves blocks.
        if abs(known.records[self.id].size - self.size) > self.size / 20:
            known.update(self.id, size=self.size)
        registry.write_marker(self.path, known.marker(self.id))

    def start_recount(self) -> Job[None]:
        """Count the disk's blocks in the background, unless that is under way. This rebuilds an incomplete index."""
        def recount(store: DiskStore) -> None:
            was_complete = store.index.is_complete
            try:
                store.recount()
            finally:
                self._recount_at = time.monotonic() + RECOUNT_RETRY_S
            self.rebuilds += not was_complete

        if self._recount is None or self._recount.is_done:
            self._recount = self.submit(recount, is_long=True)
        return self._recount

    # --- opening and closing -------------------------------------------------------------------------

    def _identify(self, adopt: bool) -> str:
        """Return the id of the disk in this directory. Raises Refused, OSError."""
        known = self._context.registry
        self.is_blank = False
        marker = registry.read_marker(self.path)
        if marker is None:
            self.is_blank = True
            self._check_adoptable()
            if not adopt:
                raise errors.Refused("it is not a disk of this node yet; reload the node to add it")
            return self._adopt()
        if marker.node != known.node_id:
            raise errors.Refused(f"it belongs to the node {marker.node}; empty the directory to use it here")
        known.merge(marker)
        if known.records[marker.disk].mode == FORGOTTEN:
            raise errors.Refused(f"it holds the forgotten disk {marker.disk}; remove it from [storage] disks")
        return marker.disk

    def _check_adoptable(self) -> None:
        known = self._context.registry
        if any(it.path == self.path and it.mode != FORGOTTEN for it in known.records.values()):
            raise errors.Refused("it is not mounted, or was replaced")
        if not os.path.isdir(self.path):
            raise errors.Refused("there is no such directory; create it, and reload the node")
        expected = known.mount_points.get(self.path)
        if expected not in (None, registry.mount_point(self.path)):
            raise errors.Refused(f"it is not on a disk mounted at {expected}, as it was before")
        if is_data_dir(self.path) or (expected is None and os.path.lexists(os.path.join(self.path, layout.BLOCKS))):
            raise errors.Refused("it holds the blocks of an unknown node; empty the directory to use it here")

    def _adopt(self) -> str:
        id, known = secrets.token_hex(4), self._context.registry
        stats = os.statvfs(self.path)
        record = registry.DiskRecord(id, self.path, stats.f_blocks * stats.f_frsize)
        marker = known.marker(id)
        registry.write_marker(self.path, marker._replace(records=[*marker.records, record]))
        known.merge(marker._replace(records=[record]))
        self.is_blank = False
        log.info("%s is a new disk, with the id %s", self.path, id)
        return id

    def _open(self, id: str) -> None:
        context = self._context
        if other := context.claim(id, self):
            raise errors.Refused(
                f"it has the same id as {other}: one is a copy of the other, or both are one directory"
            )
        try:
            self.queue.submit(self._acquire_lock).result()
            context.registry.update(id, registry.mount_point(self.path), path=self.path)
            make_folder(folder := os.path.join(context.data_dir, layout.INDEX))
            index_path = os.path.join(folder, f"{id}.sqlite")
            self.store = DiskStore(self.path, is_direct=context.is_direct, index_path=index_path)
        except BaseException:
            self._release(is_clean=False)
            raise
        self._recount_at = 0.0
        self.start_recount()

    def _acquire_lock(self) -> None:
        if self._lock is None and not os.statvfs(self.path).f_flag & os.ST_RDONLY:
            self._lock = lock_data_dir(self.path)

    def _release(self, is_clean: bool) -> None:
        store, lock, self.store, self._lock = self.store, self._lock, None, None
        try:
            if store is not None:
                store.stop_recount()
                with contextlib.suppress(errors.P2pfsError, OSError):  # the next open then recovers as after a crash
                    store.close() if is_clean else store.abandon()
        finally:
            self.id, self.free_bytes = "", 0
            if lock is not None:
                lock.close()

    def close(self) -> Job[None]:
        """Close the disk for good."""
        self._is_retired = True
        return self.queue.submit(lambda: self._release(is_clean=True))


class DataDirDisk(Disk):
    """The blocks in `data_dir`. They move to the other disks unless `data_dir` is listed too."""

    def __init__(self, store: DiskStore, context: DiskContext, timeout_s: float) -> None:
        super().__init__(context.data_dir, context, timeout_s)
        self.id, self.store, self.fault = DATA_DIR_ID, store, ""
        self.is_listed = True

    @property
    def mode(self) -> str:
        """See `Disk.mode`."""
        return ACTIVE if self.is_listed else registry.DRAINING

    def _is_same_disk(self, store: DiskStore) -> bool:
        return True  # `DiskMonitor` stops the node if another data directory appears

    def _update_marker(self) -> None:
        self._context.registry.save()
