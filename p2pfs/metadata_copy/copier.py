"""Chooses the disks that hold a copy of the node's metadata, and writes to them in each disk's own threads."""

import contextlib
import errno
import functools
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.cluster import clock_file
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.set.disk_queue import DiskStalled, Job
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.mounted_disk import Disk
from p2pfs.disks.set.registry import ACTIVE
from p2pfs.metadata_copy.disk_copy import COPIES, JOURNALS, LARGE_BYTES, SMALL_FILES, MetadataCopy, Source
from p2pfs.metadata_copy.rollback_guard import RollbackGuard
from p2pfs.metadata_copy.tail import Batch, LedgerChange

log = logging.getLogger(__name__)

SHARED_INTERVAL_S = 60.0
"""How often the journals are copied while other members have them too, and how often an idle copy is looked at."""
BUSY_INTERVAL_S = 15.0
"""How often they are copied otherwise while they keep changing. An update costs ten seeks, and the tail has it all."""
VERIFY_INTERVAL_S = 24 * 3600.0
RETRY_S = 10.0
FLUSH_TIMEOUT_S = 5.0
FIRST_COPY_TIMEOUT_S = 60.0
POLL_S = 0.02
_RESTART_GAP = 10**9
"""Exceeds the difference between the sequence numbers of copies that were written together."""

Sources = dict[str, Source]


@dataclass(eq=False)
class _Target:
    """An open disk, and the state of its copy."""

    disk: Disk
    store: DiskStore
    copy: MetadataCopy | None = None
    """None until the manifests have been read."""
    job: Job[None] | None = None
    copied: Sources | None = None
    """The files of `data_dir` as they were before the last successful update."""
    updated_at: float = -math.inf
    verified_at: float = -math.inf
    error: str = ""
    retry_at: float = 0.0

    def fail(self, error: OSError | errors.P2pfsError) -> None:
        reason = (error.strerror if isinstance(error, OSError) else None) or str(error)
        if reason != self.error:
            log.warning("cannot copy the metadata to %s: %s", self.disk.path, reason)
        self.error, self.retry_at = reason, time.monotonic() + RETRY_S

    @property
    def is_idle(self) -> bool:
        return self.job is None or self.job.is_done

    @property
    def may_lag(self) -> bool:
        """Whether its journals are recent, and its tail has room."""
        is_recent = time.monotonic() - self.updated_at < BUSY_INTERVAL_S
        return is_recent and self.copy is not None and self.copy.tail.has_spare_file(self.copy.covered)

    @property
    def is_usable(self) -> bool:
        return self.disk.is_writable and not self.disk.queue.stalled_s


class MetadataCopier:
    """Keeps the metadata on the disks. The methods block. Only one thread at a time may call `append`."""

    def __init__(
        self, disks: DiskSet, guard: RollbackGuard, replicas: Callable[[], int], ledger_lacks_rows: Callable[[], bool],
        journals_behind: Callable[[], Collection[str]],
    ) -> None:
        """`replicas` returns on how many disks a block is, and so a record must be."""
        self.guard = guard
        self._disks, self._replicas = disks, replicas
        self._ledger_lacks_rows, self._journals_behind = ledger_lacks_rows, journals_behind
        self._targets: list[_Target] = []
        self._step_lock = threading.Lock()
        self._lock = threading.Lock()
        """For `_targets` and `_sequence`. It is never held during I/O."""
        self._sequence = 0
        self._last_sources: Sources = {}
        self._is_large = False
        """Whether a whole copy takes too long for a write to wait for it."""

    @property
    def problem(self) -> str:
        """What keeps the metadata from enough disks, as a predicate; empty if nothing does. Does not block."""
        usable = [it for it in self._follow_disks() if it.is_usable]
        failing = [f"{it.disk.path}: {it.error}" for it in self._targets if it.error]
        working, needed = sum(not it.error for it in usable), min(self._replicas(), len(usable))
        is_expected = any(it.mode == ACTIVE for it in self._disks.registry.records.values())
        if not is_expected or any(disk.is_starting for disk in self._disks.disks):
            return ""
        if not working:
            return f"cannot copy its metadata to any of its disks ({next(iter(failing), 'no disk works')})"
        if working < needed:
            return f"can copy its metadata to only {working} of the {needed} disks that should have it ({failing[0]})"
        return ""

    @property
    def is_making_first_copies(self) -> bool:
        """Whether writes go on although too few disks have a copy so far. Does not block."""
        return self._is_large and self._lacks_manifests()

    def step(self, is_shared: bool, may_wait: bool = False) -> float:
        """Start the updates that are due, and return for how long none will be, unless the files or the disks change.

        `is_shared` means that other members have the catalog and the ledger. If it `may_wait`, it does so for journals
        that have changed since the last step.
        """
        with self._step_lock:
            finished = {it.job for it in self._targets if it.is_idle}
            if (sources := self._read_sources()) is None:
                return 0.0
            self._is_large = sum(it.size for it in sources.values()) >= LARGE_BYTES
            is_busy, self._last_sources = may_wait and sources != self._last_sources, sources
            targets, holders = self._follow_disks(), self._choose()
            for target in targets:
                if target.is_idle and time.monotonic() >= target.retry_at:
                    self._advance(target, holders, sources, is_shared or (is_busy and target.may_lag))
            if (is_busy and not is_shared) or any(it.error or it.job not in finished for it in targets):
                return 0.0
            left_s = (it.updated_at + SHARED_INTERVAL_S - time.monotonic() for it in holders)
            return min((it for it in left_s if it > 0), default=math.inf)

    def append(self, pins: str, ledger: Sequence[tuple[int, str]]) -> None:
        """Sync changes that `data_dir` has to the tails of as many disks as have each block.

        Like a write of blocks, this makes do with fewer disks if the others fail, which `status` reports. Raises Busy
        if no disk has taken them although one may only be slow.
        """
        self._await_first_copies()
        batch, needed = Batch(self._next_sequence(), pins, tuple(map(LedgerChange._make, ledger))), self._replicas()
        tried: list[_Target] = []
        synced = 0
        while targets := [it for it in self._tail_holders() if it not in tried][: needed - synced]:
            tried += targets
            for job in [it.disk.submit(functools.partial(_append, it, batch)) for it in targets]:
                with contextlib.suppress(DiskStalled):
                    synced += job.result()
        stalled = [it.disk.path for it in self._targets if it.disk.is_writable and it.disk.queue.stalled_s]
        if stalled and not synced:
            raise errors.Busy(f"the disk {stalled[0]} does not respond")

    def _tail_holders(self) -> list[_Target]:
        """A tail needs no free space, so a disk whose update has failed is better than none."""
        return self._choose() + [it for it in self._targets if it.is_usable and it.copy is not None and it.error]

    def _await_first_copies(self) -> None:
        """A tail is of no use without a copy on some disk. This waits only just after a start or a change of disks."""
        end = time.monotonic() + FIRST_COPY_TIMEOUT_S
        while self._expects_copies() and self._has_data_dir():
            if time.monotonic() > end:
                raise errors.Busy("the first copy of the metadata is still being written")
            self.step(is_shared=False)
            _pause()

    def _expects_copies(self) -> bool:
        is_starting = any(disk.is_starting for disk in self._disks.disks[1:])  # first, since it then becomes unread
        unread, holders = self._unread(), self._choose()
        if (unread and len(holders) < self._replicas()) or (is_starting and not holders):
            return True
        return self._lacks_manifests() and not self._is_large

    def _unread(self) -> list[_Target]:
        return [it for it in self._follow_disks() if it.copy is None and it.is_usable and not it.error]

    def _lacks_manifests(self) -> bool:
        copies = [it.copy for it in self._targets if it.copy is not None and it.is_usable and not it.error]
        return sum(it.manifest is not None for it in copies) < min(self._replicas(), len(copies))

    def flush(self, names: Collection[str] = (*JOURNALS, *SMALL_FILES), timeout_s: float = FLUSH_TIMEOUT_S) -> str:
        """Wait until the copies have these files as they are now. Returns a disk that lacks one in the end, or ""."""
        end = time.monotonic() + timeout_s
        while (sources := self._read_sources()) is not None:
            self.step(is_shared=False)
            behind = self._unread()
            behind += [it for it in self._choose() if it.copied is None or self._changes(it, sources) & {*names}]
            if not behind:
                break
            if time.monotonic() > end:
                log.warning("the copy of the metadata on %s is not up to date", behind[0].disk.path)
                return behind[0].disk.path
            _pause()
        return ""

    def _read_sources(self) -> Sources | None:
        """Return None if `data_dir` cannot be read, so that the copies stay as they are."""
        sources = {}
        try:
            for name in (*JOURNALS, *SMALL_FILES):
                with contextlib.suppress(FileNotFoundError):
                    sources[name] = Source.of(os.stat(os.path.join(self._disks.data_dir.path, name)))
        except OSError:
            return None
        return sources if self._has_data_dir() else None

    def _has_data_dir(self) -> bool:
        store = self._disks.data_dir.store
        return store is not None and store.is_mounted

    def _follow_disks(self) -> list[_Target]:
        with self._lock:
            known = {id(target.store): target for target in self._targets}
            self._targets = [
                known.get(id(store)) or _Target(disk, store)
                for disk in self._disks.disks[1:] if (store := disk.store) is not None
            ]
            return self._targets

    def _copies(self) -> int:
        return max(COPIES, self._replicas())

    def _choose(self) -> list[_Target]:
        """Prefer disks on devices of their own, and then those that have a copy."""
        rest = [it for it in self._targets if it.is_usable and it.copy is not None and not it.error]
        chosen: list[_Target] = []
        while rest and len(chosen) < self._copies():
            devices = {self._disks.data_dir.device, *(it.disk.device for it in chosen)}
            rest.sort(key=lambda it: (it.disk.device in devices, it.copied is None, not (it.copy and it.copy.exists)))
            chosen.append(rest.pop(0))
        return chosen

    def _advance(self, target: _Target, holders: list[_Target], sources: Sources, skips_journals: bool) -> None:
        is_holder = any(it is target for it in holders)
        if target.copy is None:
            self._start(target, None)
        elif is_holder or (target.error and target.is_usable and len(holders) < self._copies()):
            if target.error or self._is_due(target, sources, skips_journals):
                self._start(target, sources)
        elif target.copy.exists and not target.disk.fault and _is_replaced(target.copy, holders):
            self._start(target, None)  # an outdated copy is of no use, and holds secrets

    def _is_due(self, target: _Target, sources: Sources, skips_journals: bool) -> bool:
        if target.copied is None:
            return True
        changes = self._changes(target, sources)
        if time.monotonic() - target.updated_at > SHARED_INTERVAL_S:
            return bool(changes) or self._disks.sleep.allows_routine()
        return bool(changes.difference(JOURNALS if skips_journals else ()))

    def _changes(self, target: _Target, sources: Sources) -> set[str]:
        """The mere passing of time wakes no disk. An old `clock` only makes a restored node wait before it expires."""
        copied = target.copied or {}
        changes = {name for name in copied.keys() | sources.keys() if copied.get(name) != sources.get(name)}
        return changes if self._disks.sleep.allows_routine() else changes - {clock_file.FILE}

    def _start(self, target: _Target, sources: Sources | None) -> None:
        """Read the manifests if that is still to do. Otherwise update the copy, or remove it without `sources`."""
        def run(store: DiskStore) -> None:
            try:
                if store is not target.store or not store.is_mounted:
                    raise OSError(errno.ENOENT, "it is not mounted any more")
                if target.copy is None:
                    self._load(target)
                elif sources is not None:
                    self._update(target, target.copy, sources)
                else:
                    target.copied = None
                    target.copy.remove()
                target.error = ""
            except (OSError, errors.P2pfsError) as error:
                target.fail(error)

        if target.job is not None:
            job, target.job = target.job, None
            with contextlib.suppress(DiskStalled):
                job.result()  # raises what `run` did not expect
        target.job = target.disk.submit(run, is_long=True)

    def _load(self, target: _Target) -> None:
        self.guard.admit(target.disk)
        disks = self._disks
        copy = MetadataCopy(target.disk.path, disks.data_dir.path, disks.registry.node_id, self._ledger_lacks_rows)
        last = max(copy.manifest.sequence if copy.manifest else 0, copy.tail.last)
        with self._lock:
            self._sequence = max(self._sequence, last + _RESTART_GAP)
        target.copy = copy

    def _next_sequence(self) -> int:
        with self._lock:  # the number grows even if the clock was set back
            self._sequence = max(self._sequence + 1, self.guard.start.sequence, time.time_ns())
            return self._sequence

    def _update(self, target: _Target, copy: MetadataCopy, sources: Sources) -> None:
        sequence, now = self._next_sequence(), time.monotonic()  # before it asks which journals are behind
        verify = now - target.verified_at > VERIFY_INTERVAL_S
        copy.update(sequence, verify, self._journals_behind())
        target.copied, target.updated_at = sources, now
        if verify:
            target.verified_at = now


def _pause() -> None:
    threading.Event().wait(POLL_S)  # time.sleep belongs to gevent


def _append(target: _Target, batch: Batch, store: DiskStore) -> bool:
    assert target.copy is not None, "only a disk whose copy was read is chosen"
    if store is not target.store:
        raise DiskStalled
    try:
        target.copy.exists = True
        target.copy.tail.append(batch, target.copy.covered)
    except OSError as error:
        if not target.error:  # or steady writes would put off its next update for ever
            target.fail(error)
        return False
    return True


def _is_replaced(copy: MetadataCopy, holders: list[_Target]) -> bool:
    return bool(holders) and all(
        it.copied and it.copy and not copy.has_more_than(it.copy) and it.copy.covered >= copy.tail.last
        for it in holders
    )
