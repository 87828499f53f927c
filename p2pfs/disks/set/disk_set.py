"""The disks of a node: follows the configuration, ranks the disks for each shard, and reports their states."""

import contextlib
import functools
import os
import threading
import time
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.disks import layout
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.datadir import WITH_DISKS, Packing, has_feature, upgrade_format
from p2pfs.disks.fill_level import Fill
from p2pfs.disks.set.disk_queue import DiskStalled, Job
from p2pfs.disks.set.disk_sleep import DiskSleep
from p2pfs.disks.set.failing_disks import FailingDisks
from p2pfs.disks.set.mounted_disk import DATA_DIR_ID, READ_ONLY, DataDirDisk, Disk, DiskContext
from p2pfs.disks.set.registry import ACTIVE, DRAINED, DRAINING, FORGOTTEN, DiskRecord, Registry
from p2pfs.formats.placement import Candidate, Placement

POLL_S = 0.1
RECOVERY_S = 30.0
"""How long a start waits for a disk that has answered, and is recovering from a crash. Reads would fail without it."""
CLOSE_SPIN_UP_S = 8.0
"""How long `close` waits for disks that still spin up. With the last copy of the metadata, it must fit in a stop."""


class Copies(NamedTuple):
    """On how many of its disks a node keeps the blocks of a shard."""

    target: int = 1
    quorum: int = 1
    """A write fails with fewer, unless fewer disks are working."""


class DiskStatus(NamedTuple):
    """The state of one disk, or of a listed directory without one."""

    id: str
    path: str
    state: str
    """ok, full, draining, drained, read-only, stalled, failed, missing, starting, or unused (not a disk of the node).
    """
    reason: str
    size: int
    blocks: int
    used_bytes: int
    free_bytes: int
    quarantined: int


class DiskSet:
    """All disks of a node. Thread-safe. Methods that do I/O wait for a disk only until its timeout."""

    def __init__(
        self, data_dir: str, store: DiskStore, node_id: str, is_direct: bool = True,
        copies: Callable[[int], Copies] = lambda shard: Copies(),
    ) -> None:
        """`store` is the open store in `data_dir`. Raises Refused if a newer version wrote the list of disks."""
        data_dir = os.path.abspath(data_dir)
        self.registry = Registry(data_dir, node_id)
        store.packs.packing = Packing.of(data_dir)
        self.copies = copies
        """Returns the copies for a shard. Any thread may call it."""
        self.sleep = DiskSleep()
        self.failing = FailingDisks(data_dir)
        self._context = DiskContext(data_dir, self.registry, is_direct, self._claim, self._limits_of, self.sleep)
        self.data_dir = DataDirDisk(store, self._context, is_sole=not self._known())
        self.disks: tuple[Disk, ...] = (self.data_dir,)
        self._closing: tuple[Disk, ...] = ()
        """Disks that are no longer listed, and may still be open because they stall."""
        self._lock = threading.Lock()
        self._limits: tuple[int | None, int] = (None, 0)
        self._placement = Placement(())
        self._is_configured = False
        self._idle_check: Job[None] | None = None
        self._conditions: list[object] = []

    @property
    def sole(self) -> DiskStore | None:
        """The store in `data_dir`, unless the node has other disks, should have some, or had some since its start.

        With no other disk to turn to, a caller waits for this one. So its calls need neither a queue nor a copy of the
        caller's buffer. It is not checked either: its faults are those of the node (`DiskMonitor`).
        """
        return self.data_dir.store if self.data_dir.is_sole else None

    @property
    def is_used(self) -> bool:
        """Whether `[storage] disks` is in use, so that there is no `sole` disk."""
        return not self.data_dir.is_sole

    def _known(self) -> list[DiskRecord]:
        return [it for it in self.registry.records.values() if it.mode != FORGOTTEN]

    def _claim(self, id: str, disk: Disk) -> str | None:
        with self._lock:
            if other := next((it for it in self.disks + self._closing if it.id == id and it is not disk), None):
                return other.path
            disk.id = id
            return None

    # --- configuration -------------------------------------------------------------------------------

    def configure(self, paths: Sequence[str], timeout_s: float) -> None:
        """Use these directories, and make new disks of the blank ones. Call it at the start and on each reload."""
        data_dir, previous = self.data_dir, {disk.path: disk for disk in self.disks[1:]}
        listed = dict.fromkeys(map(os.path.abspath, paths))
        new = {path: Disk(path, self._context, timeout_s) for path in listed if path not in previous}
        aliases = self._aliases_of_data_dir(new.values())
        disks = [new.get(path) or previous.pop(path) for path in listed if path not in aliases]
        data_dir.is_listed = not disks or bool(aliases)
        self._closing = (*(it for it in self._closing if not it.is_closed), *previous.values())
        self.disks = (data_dir, *disks)
        for disk in self.disks:
            disk.queue.timeout_s = timeout_s
        _wait({disk: disk.close() for disk in previous.values()}, timeout_s)
        if disks or self.is_used:
            try:
                self._open_all(timeout_s)
            finally:
                data_dir.is_sole = False  # only now, since it takes the writes until the others are open
            for record in self._known():
                is_removed = record.path not in listed and not any(disk.id == record.id for disk in disks)
                if record.mode == DRAINED and is_removed:
                    with contextlib.suppress(errors.NoSpace):  # the list is saved later
                        self._forget(record)
        self._is_configured = True
        self.refresh()

    def _aliases_of_data_dir(self, disks: Collection[Disk]) -> set[str]:
        """Return the paths that lead to `data_dir`, also through a symbolic link or a bind mount."""
        aliases = {disk.path for disk in disks if disk.path == self.data_dir.path}
        jobs = {
            disk: disk.queue.submit(functools.partial(os.path.samefile, disk.path, self.data_dir.path))
            for disk in disks if disk.path not in aliases
        }
        for disk, job in jobs.items():
            with contextlib.suppress(DiskStalled, OSError):
                if job.result():
                    aliases.add(disk.path)
        return aliases

    def _open_all(self, timeout_s: float) -> None:
        # Known paths come first, so that a disk wins over a copy of it.
        paths = {self.data_dir.path, *(it.path for it in self._known())}
        known = {disk: disk.check() for disk in self.disks if disk.path in paths}
        _wait(known, timeout_s if self._is_configured else max(timeout_s, RECOVERY_S))
        _wait({disk: disk.check() for disk in self.disks if disk.path not in paths}, timeout_s)
        # All markers were read, so the list now says whether a blank directory is the mount point of a known disk.
        is_list_lost = not self.registry.records and has_feature(self.data_dir.path, WITH_DISKS)
        if self._is_configured or not is_list_lost:
            _wait({disk: disk.check(adopt=True) for disk in self.disks if not disk.id}, timeout_s)

    def check(self) -> None:
        """Start a check of each disk, without waiting for it or waking it."""
        for disk in self.disks:
            if disk.is_resting:
                disk.queue.submit(disk.check_mount)
            else:
                disk.check()
        for disk in self._closing:
            if not disk.is_closed:
                disk.check()
        self.refresh()

    def watch(self, is_idle: bool) -> bool:
        """Start the checks that are due, and return whether the last ones may have found something. Call it often.

        While the node `is_idle` and all is well, one thread looks at all disks, since waking a thread costs more than
        that. If it hangs, the disks' own checks show which one is the cause.
        """
        before, self._conditions = self._conditions, [disk.condition for disk in self.disks]
        has_fault = any(disk.fault or disk.stalled_s for disk in self.disks)
        self._conditions.append(has_fault)
        last, is_closing = self._idle_check, not all(disk.is_closed for disk in self._closing)
        if last is not None and last.is_done:
            self._idle_check = None
            with contextlib.suppress(DiskStalled, errors.Busy):
                last.result()  # raises what nobody expected
        if is_idle and not (has_fault or is_closing or self._idle_check):
            self._idle_check = self.data_dir.queue.submit(self._check_changed, is_long=True)
        else:
            self.check()
        return has_fault or self._conditions != before

    def _check_changed(self) -> None:
        for disk in self.disks:
            disk.check_if_changed()

    def failing_reasons(self) -> dict[str, str]:
        """Count the damage that was found since the last call, and return why disks are failing, by id. Does no I/O."""
        for disk in self.disks:
            if (id := disk.id) and (store := disk.store):
                self.failing.note_damage(id, *store.take_damaged())
        return self.failing.reasons

    def set_limits(self, max_size: int | None, reserve_free: int) -> None:
        """Set the node's limits. The disks share `max_size` by their sizes, and each keeps `reserve_free`."""
        self._limits = (max_size, reserve_free)
        self.refresh()

    @property
    def has_max_size(self) -> bool:
        """Whether `[storage] max_size` is set."""
        return self._limits[0] is not None

    def refresh(self) -> None:
        """Recompute the ranks and limits from the current states of the disks."""
        # Disks on one device form a zone, so that copies go to different devices where possible.
        writable = {id: disk for disk in self.disks if (id := disk.id) and disk.is_writable}
        candidates = tuple(sorted(Candidate(id, self._weight(disk), str(disk.device)) for id, disk in writable.items()))
        for disk in self.disks:
            if (store := disk.store) is not None:
                store.set_limits(*self._limits_of(disk))
        if candidates != self._placement.candidates:
            self._placement = Placement(candidates)

    def _limits_of(self, disk: Disk) -> tuple[int | None, int]:
        max_size, reserve_free = self._limits
        return max_size and max_size * self._weight(disk) // (self.active_size() or 1), reserve_free

    def _weight(self, disk: Disk) -> int:
        record = self.registry.records.get(disk.id)
        return max(1, record.size if record else disk.size >> 30 << 30 or disk.size)

    def wake(self) -> list[Job[None]]:
        """Start to spin up the disks if they may be asleep, and return the checks that end when they have."""
        self.sleep.note_use()
        return [disk.check() for disk in self.disks[1:] if self.sleep.ready_at > time.monotonic()]

    def close(self) -> None:
        """Close all disks but `data_dir`. One that does not respond in time is left as after a crash."""
        timeout_s = max(self.data_dir.queue.timeout_s, min(CLOSE_SPIN_UP_S, self.sleep.ready_at - time.monotonic()))
        _wait({disk: disk.close() for disk in self.disks[1:] + self._closing}, timeout_s)

    # --- placement -----------------------------------------------------------------------------------

    def ranked(self, shard: int) -> list[Disk]:
        """Return the disks on which blocks may be written, in the shard's order of preference."""
        writable = {disk.id: disk for disk in self.disks if disk.is_writable}
        ranked = [writable.pop(id) for id in self._placement.order(shard) if id in writable]
        return [*ranked, *writable.values()]  # one that has just returned has no rank before the next check

    def preferred(self, shard: int, holders: Container[Disk]) -> list[Disk]:
        """Like `ranked`, for a block that is on `holders`: without full disks, and with the nearly full ones last.

        After those come the failing disks that lack it. The others keep their blocks until the operator decides.
        """
        def cost(disk: Disk) -> tuple[bool, int, bool]:
            pressure = disk.fill.pressure(is_receiving := disk not in holders)
            return is_receiving and disk.id in self.failing.reasons, pressure, bool(pressure) and is_receiving

        return sorted((it for it in self.ranked(shard) if it in holders or not it.fill.is_full), key=cost)

    @property
    def is_short(self) -> bool:
        """Whether some disk that takes blocks is short of space."""
        return any(disk.fill.is_short for disk in self.disks if disk.is_writable)

    def readable(self) -> list[Disk]:
        """Return the disks whose blocks count as replicas."""
        return [disk for disk in self.disks if disk.is_readable]

    def with_id(self, id: str) -> Disk | None:
        """Return the readable disk with this id."""
        return next((disk for disk in self.disks if disk.id == id and disk.is_readable), None)

    def readable_ids(self) -> set[str]:
        """Return the ids of those disks."""
        return {disk.id for disk in self.disks if disk.is_readable}

    def working(self) -> tuple[int, tuple[str, ...], int]:
        """Return how many of `[storage] disks` accept blocks, the ids of the full ones, and how many more should."""
        disks = [disk for disk in self.disks if disk.is_writable]
        full = tuple(disk.id for disk in disks if disk.fill.is_full)
        return len(disks), full, max(0, self.active_count() - len(disks))

    def fill(self) -> Fill:
        """Return how full the disks that accept blocks are together. Directories on one device share its space."""
        fills = [(disk.device, disk.fill) for disk in self.disks if disk.is_writable]
        free = [it.free for _, it in fills] if self.has_max_size else {device: it.free for device, it in fills}.values()
        return Fill(sum(it.used for _, it in fills), sum(free))

    def active_count(self) -> int:
        """Return the number of disks that should hold blocks, including those that are failed or missing."""
        return self.data_dir.is_listed + sum(it.mode == ACTIVE for it in self._known())

    def active_size(self) -> int:
        """Return the total size in bytes of those disks."""
        sizes = sum(it.size for it in self._known() if it.mode == ACTIVE)
        return sizes + self.data_dir.is_listed * self._weight(self.data_dir)

    def unavailable(self) -> list[DiskRecord]:
        """Return the known disks whose blocks cannot be read now."""
        readable = self.readable_ids()
        return [it for it in self._known() if it.id not in readable and it.mode != DRAINED]

    def topology(self) -> object:
        """Return a value that changes whenever blocks may have to move between the disks.

        Placements compare by identity, so a change shows even if it was undone before the caller looks again.
        """
        return self._placement, self.contents(), self.active_count()

    def layout(self) -> str:
        """Return a text that changes with `topology` and `pressures`, but not when the same disks are opened again."""
        if not self.is_used:
            return ""
        devices = [it.zone for it in self._placement.candidates]  # their numbers may differ after a reboot
        ranks = [(it.id, it.weight, devices.index(it.zone)) for it in self._placement.candidates]
        states = [(it.id, it.is_writable) for it in self.readable()]
        return repr((ranks, states, self.active_count(), self.pressures()))

    def pressures(self) -> object:
        """Return a value that changes when blocks may have to make room on a disk, or may return to it."""
        levels = [disk.fill.pressure() // 2 for disk in self.disks if disk.is_writable]  # moves lower it by more
        return [*levels, *(disk.id for disk in self.disks if disk.id in self.failing.reasons)]

    def contents(self) -> object:
        """Return a value that changes whenever blocks may have appeared or vanished other than by a request."""
        return [(disk.id, disk.rebuilds) for disk in self.readable()]

    # --- operator actions ----------------------------------------------------------------------------

    def allow_packs(self) -> None:
        """Change to the latest format. Each disk follows once its marker says so. Raises NoSpace, Busy, Refused."""
        for feature in Packing.ALL.features:
            upgrade_format(self.data_dir.path, feature)
        assert self.data_dir.store is not None
        self.registry.packing = self.data_dir.store.packs.packing = Packing.ALL
        self.sleep.note_use()
        for _ in range(2):  # the first check may have begun earlier
            _wait({disk: disk.check() for disk in self.readable() if not disk.is_sole}, self.data_dir.queue.timeout_s)

    def without_packs(self) -> list[str]:
        """Return the paths of the disks that take blocks, and give a file to some that they could pack."""
        return [it.path for it in self.disks if it.is_writable and (store := it.store) and store.packs.is_held_back]

    def drain(self, name: str, cancel: bool = False) -> DiskRecord:
        """Move all blocks off a disk, or use it again, even after `forget`. Raises NotFound, Refused, NoSpace."""
        record = self._find(name, with_forgotten=cancel)
        if not cancel and not any(disk.is_writable and disk.id != record.id for disk in self.disks):
            raise errors.Refused(f"no other disk of this node can take the blocks of {record.path}; add one first")
        self.data_dir.is_sole = False  # a node that had forgotten all its disks expects this one again
        if cancel or record.mode == ACTIVE:
            self.registry.update(record.id, mode=ACTIVE if cancel else DRAINING)
        self.sleep.note_use()  # the markers have the list too
        self.check()
        return self.registry.records[record.id]

    def accept(self, name: str) -> DiskRecord:
        """Trust a failing disk again, until it gives a new reason. Raises NotFound, Refused, NoSpace."""
        is_data_dir = name == DATA_DIR_ID or os.path.normpath(name) == self.data_dir.path
        record = DiskRecord(DATA_DIR_ID, self.data_dir.path, 0) if is_data_dir else self._find(name, False)
        self.failing_reasons()
        self.failing.accept(record.id)
        self.failing.save()
        return record

    def forget(self, name: str) -> DiskRecord:
        """Stop expecting a disk that is drained, failed or missing. Raises NotFound, Refused, NoSpace."""
        record = self.forgettable(name)
        self._forget(record)
        self.sleep.note_use()
        self.check()
        return self.registry.records[record.id]

    def forgettable(self, name: str) -> DiskRecord:
        """Return the disk that `forget` would give up. Raises NotFound, Refused."""
        record = self._find(name, with_forgotten=False)
        store = disk.store if (disk := self.with_id(record.id)) else None
        if store is not None and (record.mode != DRAINED or store.usage().blocks):
            raise errors.Refused(f"{record.path} still holds readable blocks; drain it first")
        return record

    def _forget(self, record: DiskRecord) -> None:
        self.registry.update(record.id, mode=FORGOTTEN)
        for suffix in ("", "-wal"):
            with contextlib.suppress(OSError):
                os.unlink(os.path.join(self.data_dir.path, layout.INDEX, f"{record.id}.sqlite{suffix}"))

    def _find(self, name: str, with_forgotten: bool) -> DiskRecord:
        path = os.path.normpath(name)
        if name == DATA_DIR_ID or path == self.data_dir.path:
            raise errors.Refused("data_dir is drained by listing other disks, and not it, in [storage] disks")
        matches = [it for it in self._known() if name == it.id or path == it.path]
        if not matches and with_forgotten:
            matches = [it for it in self.registry.records.values() if name == it.id or path == it.path]
        if not matches:
            raise errors.NotFound(f"this node has no disk with the id or path {name!r}; see `p2pfs-cli disk ls`")
        if len(matches) > 1:
            raise errors.Refused(
                f"several disks were at {path}; name one by its id: {', '.join(it.id for it in matches)}"
            )
        return matches[0]

    # --- status --------------------------------------------------------------------------------------

    def statuses(self) -> list[DiskStatus]:
        """Return the state of every disk as of its last check, without I/O."""
        rows = [_status(disk) for disk in self.disks if disk.id]
        if not self.data_dir.is_listed and not rows[0].blocks:
            del rows[0]
        empty = {disk.path: disk for disk in self.disks if not disk.id}
        for record in self._known():
            if not any(row.id == record.id for row in rows):
                disk = empty.pop(record.path, None)
                state, reason = _unopened(disk) if disk else ("missing", "it is not at any path in [storage] disks")
                rows.append(DiskStatus(record.id, record.path, state, reason, record.size, 0, 0, 0, 0))
        for disk in empty.values():
            state, reason = _unopened(disk)
            state = state if state in ("stalled", "starting") else "unused"
            rows.append(DiskStatus("", disk.path, state, reason, 0, 0, 0, 0, 0))
        return sorted(rows, key=lambda row: row.path)


def _unopened(disk: Disk) -> tuple[str, str]:
    if disk.is_indexing and not disk.has_failed:
        return "starting", "its packs are being indexed"
    if stalled_s := disk.stalled_s:
        return "stalled", f"it has not responded for {stalled_s:.0f} s"
    return "starting" if disk.is_starting else "missing" if disk.is_blank else "failed", disk.fault


def _status(disk: Disk) -> DiskStatus:
    store = disk.store
    blocks, used_bytes, _ = store.usage() if store else (0, 0, False)
    if disk.queue.stalled_s or disk.fault not in ("", READ_ONLY):
        state, reason = _unopened(disk)
    elif disk.fault:
        state, reason = "read-only", disk.fault
    else:
        state, reason = disk.mode if disk.mode != ACTIVE else "full" if disk.fill.is_full else "ok", ""
    return DiskStatus(
        disk.id, disk.path, state, reason, disk.size, blocks, used_bytes, disk.fill.free, disk.quarantined
    )


def _wait(jobs: Mapping[Disk, Job[Any]], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    for disk, job in jobs.items():
        while not disk.stalled_s and time.monotonic() < deadline and not job.wait(POLL_S):
            pass
