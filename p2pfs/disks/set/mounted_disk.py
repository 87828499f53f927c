"""One disk of a node: finds what is mounted at its directory, opens it, watches it, and runs the calls to it."""

import contextlib
import errno
import itertools
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from p2pfs import errors
from p2pfs.disks import layout
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.blocks.mount_check import MountCheck
from p2pfs.disks.datadir import RESOURCE_ERRNOS, WITH_DISKS, has_feature, make_folder, read_file
from p2pfs.disks.fill_level import Fill
from p2pfs.disks.set import registry
from p2pfs.disks.set.disk_identity import (
    Directory,
    ForeignDisk,
    accept_marker,
    adopt,
    check_adoptable,
    explaining_owner,
)
from p2pfs.disks.set.disk_queue import DiskQueue, DiskStalled, Job
from p2pfs.disks.set.disk_sleep import DiskSleep
from p2pfs.disks.set.registry import ACTIVE, FORGOTTEN, Registry

DATA_DIR_ID = "data_dir"
HUNG_S = 50.0
"""After a stall of this length, the disk's blocks count as lost and are replaced."""
RECOUNT_RETRY_S = 60.0
SHARD_FOLDERS_TTL_S = 1.0
FREE_STEPS = 256
"""An idle disk is checked when its free space has changed by about one part in this many."""
READ_ONLY = os.strerror(errno.EROFS).lower()
_STARTING = "it is being opened"
_UNMOUNTED = "it is not mounted any more"


class DiskContext(NamedTuple):
    """The settings and services that all disks of one node share."""

    data_dir: str
    registry: Registry
    is_direct: bool
    claim: Callable[[str, Disk], str | None]
    """Reserves a disk id for a directory. Returns the path of another directory that already has it."""
    limits: Callable[[Disk], tuple[int | None, int]]
    """Returns a disk's share of `max_size`, and `reserve_free`."""
    sleep: DiskSleep


class Disk:
    """A configured directory, and the disk in it, if any. Its I/O runs in `queue`; attributes may be read anywhere."""

    _marker_file = registry.MARKER_FILES[0]

    def __init__(self, path: str, context: DiskContext, timeout_s: float) -> None:
        self.path = path
        self.queue = DiskQueue(f"disk {path}", timeout_s, lambda: context.sleep.ready_at)
        self.id = ""
        self.store: DiskStore | None = None
        self.fault = _STARTING
        """Why the disk is not open, or rejects writes; empty if it works."""
        self.is_blank = False
        """Whether the directory has no marker, so that it may be a new disk or an empty mount point."""
        self.owner: str | None = None
        """If the directory is another node's disk, `ForeignDisk.owner`."""
        self.is_sole = False
        """Whether it is `data_dir`, and the node has no other disk. See `DiskSet.sole`."""
        self.device = 0
        self.size = self.quarantined = 0
        self._probed = Fill(0, 0)
        self.rebuilds = 0
        """How often the disk was opened or its index rebuilt, which may reveal lost blocks."""
        self._context = context
        self._directory: Directory | None = None
        self._is_open_read_only = False
        self._opening_since = time.monotonic()
        self._indexed_at = -math.inf
        """When a running rebuild of the index last made progress."""
        self._checking = threading.Lock()
        """Serializes checks, and with them opening and closing."""
        self._calls_changed = threading.Condition()
        self._calls = 0
        """The running calls to `store`."""
        self._check: Job[None] | None = None
        self._appearance: object = None
        """That of the disk just before the last check began, if `check_if_changed` began it."""
        self._recount: Job[None] | None = None
        self._recount_at = 0.0
        self._is_retired = False
        self._shard_folders = (-SHARD_FOLDERS_TTL_S, frozenset[str]())

    @property
    def mode(self) -> str:
        """The mode in the registry."""
        record = self._context.registry.records.get(self.id)
        return record.mode if record else ACTIVE

    @property
    def fill(self) -> Fill:
        """How full it is: as of its last check, and with this node's own writes and removals since."""
        used = store.usage().bytes if (store := self.store) else 0
        return Fill(used, max(0, sum(self._probed) - used))

    @property
    def stalled_s(self) -> float:
        """For how long the disk has not responded, or 0. Opening it counts as a stall only after HUNG_S."""
        opening_s = time.monotonic() - self._opening_since if self.fault == _STARTING else 0.0
        return self.queue.stalled_s or (opening_s if opening_s > HUNG_S else 0.0)

    @property
    def is_starting(self) -> bool:
        """Whether the disk is being opened, and is worth waiting for."""
        return self.fault == _STARTING and not self.stalled_s

    @property
    def is_indexing(self) -> bool:
        """Whether its packs are being indexed. That holds up all calls, but is no sign of a bad disk."""
        return time.monotonic() - self._indexed_at < HUNG_S

    @property
    def has_failed(self) -> bool:
        """Whether it cannot be opened, or rejects writes although it is mounted writable."""
        return self.fault not in ("", _STARTING, READ_ONLY)

    def _note_indexing(self, goes_on: bool) -> None:
        if not goes_on:  # the rest of an opening gets its own time
            self._opening_since = time.monotonic()
        self._indexed_at = time.monotonic() if goes_on else -math.inf

    @property
    def is_closed(self) -> bool:
        """Whether `close` has completed."""
        return self._is_retired and self.store is None and not self._checking.locked()

    @property
    def is_readable(self) -> bool:
        """Whether the blocks on this disk count as replicas. A short stall does not change that."""
        is_working = self.store is not None and self.fault in ("", READ_ONLY) and self.queue.stalled_s < HUNG_S
        return is_working and self.mode != FORGOTTEN

    @property
    def is_writable(self) -> bool:
        """Whether blocks belong on this disk."""
        return self.is_readable and not self.fault and self.mode == ACTIVE

    @property
    def may_sleep(self) -> bool:
        """Whether `[storage] wake_at` applies to it."""
        return self._context.sleep.is_enabled

    @property
    def is_resting(self) -> bool:
        """Whether the disk is to be left alone. One with a fault is not, so that its return is noticed."""
        return self._context.sleep.is_resting() and not (self.fault or self._calls or self.queue.stalled_s)

    def submit[T](self, call: Callable[[DiskStore], T], is_long: bool = False, is_patient: bool = False) -> Job[T]:
        """Queue a call to the disk's store. Its result raises DiskStalled if the disk does not respond or is closed.

        One that `is_patient` sits out a stall, as over a bad sector, for as long as the disk's blocks count.
        """
        store = self.store
        self._context.sleep.note_use()

        def run() -> T:
            with self._calls_changed:
                if store is None or store is not self.store:
                    raise DiskStalled
                self._calls += 1
            try:
                # At an empty mount point, the store would take its blocks for lost and drop them from the index.
                if not store.is_mounted:
                    self.fault = _UNMOUNTED
                    raise DiskStalled
                return call(store)
            finally:
                if is_long and not store.is_mounted:
                    store.index.set_complete(False)
                self._context.sleep.note_use()
                with self._calls_changed:
                    self._calls -= 1
                    self._calls_changed.notify_all()

        return self.queue.submit(run, is_long, HUNG_S * is_patient)

    def steps[T](self, begin: Callable[[DiskStore], Iterator[T]]) -> Iterator[T]:
        """Advance an iterator over the store, in a job for each item. Raises Busy if the disk stalls or closes."""
        def advance(store: DiskStore) -> list[T]:
            if store is not opened:
                raise DiskStalled
            return list(itertools.islice(items, 1))

        if self.is_sole and self.store:
            yield from _while_mounted(self.store, begin(self.store))
            return
        try:
            opened, items = self.submit(lambda store: (store, begin(store)), is_patient=True).result()
            while step := self.submit(advance, is_long=True, is_patient=True).result():
                yield from step
        except DiskStalled:
            raise errors.Busy(f"the disk {self.path} does not respond") from None

    def may_have(self, shard: int, only_files: bool = False) -> bool:
        """Return False if the disk has no directory and no index entry for a shard, so that listing it is pointless.

        A pass over all shards then lists `blocks` about once a second, instead of queueing a job for every shard.
        """
        if self.is_sole:  # it takes no job
            return True
        listed_at, names = self._shard_folders
        if shard == 0 or time.monotonic() - listed_at > SHARD_FOLDERS_TTL_S:
            job = self.submit(lambda _: frozenset(os.listdir(os.path.join(self.path, layout.BLOCKS))), is_long=True)
            try:
                names = job.result()
            except (DiskStalled, OSError):
                return True
            self._shard_folders = time.monotonic(), names
        if layout.SHARD_FOLDERS[shard] in names or (store := self.store) is None:
            return True
        if only_files:
            return store.index.has_had_files(shard)
        return not store.index.is_complete or store.index.blocks(shard) != set()

    # --- periodic checks -----------------------------------------------------------------------------

    def check(self, adopt: bool = False) -> Job[None]:
        """Start a check, unless one is running. With `adopt`, start one in any case, and make a blank directory a disk.
        """
        self._appearance = None
        if adopt or not self._is_checking:
            self._check = self.queue.submit(lambda: self._run_check(adopt), is_long=True)
        assert self._check is not None
        return self._check

    @property
    def _is_checking(self) -> bool:
        return self._check is not None and not self._check.is_done

    def check_mount(self) -> None:
        """Check only that it is mounted, in this thread. Its directory is open, so the kernel answers from memory."""
        if (store := self.store) is not None and not store.is_mounted:
            self.fault = _UNMOUNTED

    def check_if_changed(self) -> None:
        """Start a check if it may find something. This takes a few system calls in the caller's thread."""
        if self.is_resting:
            self.check_mount()
        elif not self._is_checking:
            store, appearance = self.store, None
            with contextlib.suppress(OSError):  # the check names the fault
                appearance = None if store is None else self._read_appearance(store)
            if store is None or not appearance or appearance != self._appearance or store.is_check_due:
                self.check()
                self._appearance = appearance

    def _read_appearance(self, store: DiskStore) -> object:
        """Return a value that changes with all that a check reads from the kernel's caches."""
        stats = os.statvfs(self.path)
        free = [int(FREE_STEPS * math.log1p(it)) for it in (stats.f_bavail, stats.f_favail)]
        marker = read_file(os.path.join(self.path, self._marker_file), registry.MAX_FILE_BYTES)
        has_blocks = os.path.isdir(os.path.join(self.path, layout.BLOCKS))
        return store.is_mounted, stats.f_flag, stats.f_blocks, free, marker, has_blocks

    @property
    def condition(self) -> object:
        """A value that changes when a check finds something on which a worker may have to act. Does no I/O."""
        fill, index = self.fill, store.index if (store := self.store) else None
        findings = None if index is None else (len(index.lost_shards), len(index.packs.doubted))
        return self.id, self.rebuilds, self.mode, fill.is_full, fill.is_short, fill.pressure(), findings

    def _run_check(self, may_adopt: bool) -> None:
        with self._checking:
            try:
                if self.store is not None and not self._is_retired and self._step(self._probe_if_same):
                    return
                if self.store is not None:
                    self._opening_since, self.fault = time.monotonic(), _STARTING
                    self._release(is_clean=self._is_retired or self.mode == FORGOTTEN)
                if not self._is_retired:
                    with explaining_owner(self.path):
                        self._open(may_adopt)
                    self._step(self._probe)
            except (DiskStalled, errors.Busy):  # the process is short of descriptors or threads: no fault of the disk
                pass
            except OSError as error:
                if error.errno not in RESOURCE_ERRNOS:
                    self.fault, self.owner = (error.strerror or str(error)).lower(), None
            except errors.P2pfsError as error:
                self.fault, self.owner = str(error), error.owner if isinstance(error, ForeignDisk) else None

    def _step[T](self, call: Callable[[], T]) -> T:
        """Run part of a check as a job of its own, so that a hang shows as a stall, and wait however long it takes."""
        job = self.queue.submit(call)
        while not job.wait(HUNG_S):
            pass
        return job.result()

    def _probe_if_same(self) -> bool:
        """Both share a job, since waking a thread costs more than either."""
        if is_same := self._is_same_disk():
            self._probe()
        return is_same

    def _is_same_disk(self) -> bool:
        """Return whether the open store can still be used. If not, the disk is closed and opened again."""
        store, directory = self.store, self._directory
        assert store is not None and directory is not None
        if self.mode == FORGOTTEN or self.fault == _UNMOUNTED or not store.is_mounted or not directory.has_blocks():
            return False
        if self._is_open_read_only and not _is_read_only(self.path):
            return False  # crash recovery can now repair it in place
        try:
            marker = directory.read_marker()
        except errors.Refused:
            return True  # a damaged or missing marker of an open disk is rewritten
        except OSError as error:
            if error.errno in RESOURCE_ERRNOS:
                raise
            return False  # open files would keep the operator from unmounting the failed disk
        return marker is None or marker.disk == self.id

    def _probe(self) -> None:
        store = self.store
        assert store is not None
        fault = READ_ONLY if self._is_open_read_only or os.statvfs(self.path).f_flag & os.ST_RDONLY else store.fault()
        self.size, self.device = self._size_and_device()
        self._probed, self.quarantined = Fill(store.usage().bytes, store.free_bytes()), store.quarantined()
        self.fault = fault
        if not fault:
            with contextlib.suppress(errors.P2pfsError):  # a full disk keeps its previous marker
                packing = self._context.registry.packing
                self._update_marker()
                store.packs.packing = max(store.packs.packing, packing)
        is_counted = store.check_index() and store.usage().is_exact
        if not is_counted and time.monotonic() >= self._recount_at:
            self.start_recount()

    def _size_and_device(self) -> tuple[int, int]:
        assert self._directory is not None
        return self._directory.size(), self._directory.device()

    def _update_marker(self) -> None:
        known = self._context.registry
        # The size of some file systems changes with their use (ZFS), and a change of weight moves blocks.
        if abs(known.records[self.id].size - self.size) > self.size / 20:
            known.update(self.id, size=self.size)
        assert self._directory is not None
        self._directory.write_marker(known.marker(self.id))

    def start_recount(self) -> Job[None]:
        """Count the disk's blocks in the background, unless that is under way. This rebuilds an incomplete index."""
        def recount(store: DiskStore) -> None:
            is_first, before = not self._recount_at and store.is_small, store.index.totals()
            try:
                store.recount()
                self._probed = Fill(store.usage().bytes, store.free_bytes())
            finally:
                self._recount_at = time.monotonic() + RECOUNT_RETRY_S
            # An index that was opened as complete may still have been outdated. A large one names the shards.
            self.rebuilds += before is None or (is_first and before != store.index.totals())

        if self._recount is None or self._recount.is_done:
            self._recount = self.submit(recount, is_long=True)
        return self._recount

    # --- opening and closing -------------------------------------------------------------------------

    def _open(self, may_adopt: bool) -> None:
        """Open the disk that is in this directory. Raises DiskStalled, OSError, P2pfsError."""
        context = self._context
        try:
            id = self._step(lambda: self._identify(may_adopt))
            if other := context.claim(id, self):
                raise errors.Refused(f"it has the same id as {other}: one is a copy of the other")
            self._opening_since, self.fault = time.monotonic(), _STARTING
            self._step(self._register)
            make_folder(folder := os.path.join(context.data_dir, layout.INDEX))
            assert self._directory is not None
            self._directory.check_mounted()
            self.store = DiskStore(
                self.path, *context.limits(self), is_direct=context.is_direct,
                index_path=os.path.join(folder, f"{id}.sqlite"), is_read_only=self._is_open_read_only,
                scratch=os.path.join(context.data_dir, layout.TEMP, layout.TEMP_FOLDERS[0]),
                on_indexing=self._note_indexing,
            )
            if marker := self._step(self._directory.read_marker):
                self.store.packs.packing = marker.packing
            self._directory.check_mounted()
        except BaseException:
            self._release(is_clean=False)
            raise
        self.rebuilds += 1
        self._shard_folders = (-SHARD_FOLDERS_TTL_S, frozenset[str]())
        self._recount, self._recount_at = None, 0.0
        self.start_recount()

    def _identify(self, may_adopt: bool) -> str:
        """Lock the directory, and return the id of the disk in it."""
        known = self._context.registry
        try:
            marker = registry.read_marker(self.path)
        except (OSError, errors.Refused):
            self.is_blank = False
            raise
        self.is_blank = marker is None
        if marker is not None:
            accept_marker(marker, known)
        else:
            check_adoptable(self.path, known)
            if not may_adopt:
                raise errors.Refused("it is not a disk of this node yet; reload the node to add it")
        directory = self._directory = Directory(self.path)
        directory.lock()
        if (locked_marker := directory.read_marker()) is None and marker is not None:
            raise errors.Refused(_UNMOUNTED)
        id = adopt(directory, known) if locked_marker is None else accept_marker(locked_marker, known)
        self.is_blank, self.owner = False, None
        return id

    def _register(self) -> None:
        context = self._context
        self._is_open_read_only = _is_read_only(self.path)
        try:
            context.registry.update(self.id, registry.mount_point(self.path), path=self.path)
        except errors.NoSpace:
            # The markers have the list too, so a full `data_dir` need not keep a disk closed.
            if not has_feature(context.data_dir, WITH_DISKS):
                raise

    def _release(self, is_clean: bool) -> None:
        with self._calls_changed:
            store, self.store = self.store, None
            if store is not None:
                store.stop_recount()
            # A call that outlived its store could change files behind the locks and the index of the next one.
            while self._calls:
                self._calls_changed.wait(HUNG_S)
        directory, self._directory = self._directory, None
        try:
            if store is not None:
                with contextlib.suppress(errors.P2pfsError, OSError):  # the next open then recovers as after a crash
                    store.close() if is_clean else store.abandon()
        finally:
            self.id, self._probed = "", Fill(0, 0)
            if directory is not None:
                directory.close()

    def close(self) -> Job[None]:
        """Close the disk for good. If it is stalled, a later `check` does so."""
        self._is_retired = True
        return self.queue.submit(lambda: self._run_check(may_adopt=False), is_long=True)


def on_each[T](disks: Iterable[Disk], call: Callable[[DiskStore], T], is_long: bool = False) -> dict[Disk, T]:
    """Make a call on these disks in parallel. Return the results of those that respond without an error.

    A sole disk is not skipped: its call runs in this thread, and raises its error.
    """
    results, jobs = {}, {}
    for disk in disks:
        if disk.is_sole and disk.store:
            results[disk] = call(disk.store)
        else:
            jobs[disk] = disk.submit(call, is_long)
    for disk, job in jobs.items():
        with contextlib.suppress(DiskStalled, errors.NoSpace, errors.Refused):
            results[disk] = job.result()
    return results


def _while_mounted[T](store: DiskStore, items: Iterator[T]) -> Iterator[T]:
    while store.is_mounted:
        if not (step := list(itertools.islice(items, 1))):
            return
        yield from step
    raise errors.NoSpace(_UNMOUNTED)


def _is_read_only(path: str) -> bool:
    """After an error, ext4 may reject writes although the mount's flags allow them, so a write is tried too."""
    check = MountCheck(path)
    check.needs_probe = True
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY) or check.fault() == READ_ONLY


class DataDirDisk(Disk):
    """The blocks in `data_dir`. They move to the other disks unless `data_dir` is listed too."""

    _marker_file = registry.LIST_FILE

    def __init__(self, store: DiskStore, context: DiskContext, is_sole: bool) -> None:
        super().__init__(context.data_dir, context._replace(sleep=DiskSleep()), 0.0)  # it never sleeps
        self.id, self.store, self.fault = DATA_DIR_ID, store, ""
        self.is_listed, self.is_sole = True, is_sole
        store.packs.on_indexing = self._note_indexing

    @property
    def mode(self) -> str:
        """See `Disk.mode`."""
        return ACTIVE if self.is_listed or self.is_sole else registry.DRAINING

    def _is_same_disk(self) -> bool:
        return True  # `DiskMonitor` stops the node if another data directory appears

    def _size_and_device(self) -> tuple[int, int]:
        stats = os.statvfs(self.path)
        return stats.f_blocks * stats.f_frsize, os.stat(self.path).st_dev

    def _update_marker(self) -> None:
        self._context.registry.save()
