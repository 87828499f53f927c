"""Chooses the disks that hold a copy of the node's metadata, and starts their updates in each disk's own threads."""

from __future__ import annotations

import contextlib
import errno
import logging
import math
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.store.blocks.disk_store import DiskStore
from p2pfs.store.disks.disk_queue import DiskStalled, Job
from p2pfs.store.disks.disk_set import DiskSet
from p2pfs.store.disks.mounted_disk import Disk
from p2pfs.store.disks.registry import ACTIVE
from p2pfs.store.meta import clock_file
from p2pfs.store.metadata_copy.disk_copy import COPIES, JOURNALS, SMALL_FILES, MetadataCopy, Source
from p2pfs.store.metadata_copy.rollback_guard import RollbackGuard

log = logging.getLogger(__name__)

STEP_S = 0.5
SHARED_INTERVAL_S = 60.0
"""How often the journals are copied while other members have them too, and how often an idle copy is looked at."""
VERIFY_INTERVAL_S = 24 * 3600.0
RETRY_S = 10.0
FLUSH_TIMEOUT_S = 5.0
_RESTART_GAP = 10**9
"""Exceeds the difference between the sequence numbers of copies that were written together."""

Sources = dict[str, Source]


@dataclass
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

    @property
    def is_idle(self) -> bool:
        return self.job is None or self.job.is_done

    @property
    def is_usable(self) -> bool:
        return self.disk.is_writable and not self.disk.queue.stalled_s


class MetadataCopier:
    """Keeps the metadata on up to COPIES disks. `step` and `flush` block on `data_dir`; one thread calls them."""

    def __init__(self, disks: DiskSet, guard: RollbackGuard, ledger_lacks_rows: Callable[[], bool] = bool) -> None:
        self.guard = guard
        self.problem = ""
        """Why no disk can take a copy; empty if one can, or if the node has no disks."""
        self._disks = disks
        self._ledger_lacks_rows = ledger_lacks_rows
        self._targets: list[_Target] = []
        self._lock = threading.Lock()
        self._sequence = 0

    def step(self, is_shared: bool) -> None:
        """Start the updates that are due. `is_shared` means that other members have the catalog and the ledger."""
        if (sources := self._read_sources()) is None:
            return
        self._follow_disks()
        holders = self._choose()
        for target in self._targets:
            if target.is_idle and time.monotonic() >= target.retry_at:
                self._advance(target, holders, sources, is_shared)
        is_expected = any(it.mode == ACTIVE for it in self._disks.registry.records.values())
        is_starting = any(disk.is_starting for disk in self._disks.disks)
        if not is_expected or is_starting or any(it.is_usable and not it.error for it in self._targets):
            self.problem = ""
        else:
            self.problem = next((f"{it.disk.path}: {it.error}" for it in self._targets if it.error), "no disk works")

    def flush(self) -> None:
        """Bring the copies up to date at shutdown, waiting at most FLUSH_TIMEOUT_S for the disks."""
        end = time.monotonic() + FLUSH_TIMEOUT_S
        while self._disks.is_used and (sources := self._read_sources()) is not None:
            self.step(is_shared=False)
            unread = [it for it in self._targets if it.copy is None and it.is_usable and not it.error]
            behind = [it for it in self._choose() if it.copied is None or self._changes(it, sources)] + unread
            if not behind:
                return
            if time.monotonic() > end:
                log.warning("the copy of the metadata on %s is not up to date", behind[0].disk.path)
                return
            if behind[0].job is not None:
                behind[0].job.wait(STEP_S)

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

    def _follow_disks(self) -> None:
        known = {id(target.store): target for target in self._targets}
        self._targets = [
            known.get(id(store)) or _Target(disk, store)
            for disk in self._disks.disks[1:] if (store := disk.store) is not None
        ]

    def _choose(self) -> list[_Target]:
        """Prefer disks on devices of their own, and then those that have a copy."""
        rest = [it for it in self._targets if it.is_usable and it.copy is not None and not it.error]
        chosen: list[_Target] = []
        while rest and len(chosen) < COPIES:
            devices = {self._disks.data_dir.device, *(it.disk.device for it in chosen)}
            rest.sort(key=lambda it: (it.disk.device in devices, it.copied is None, not (it.copy and it.copy.exists)))
            chosen.append(rest.pop(0))
        return chosen

    def _advance(self, target: _Target, holders: list[_Target], sources: Sources, is_shared: bool) -> None:
        is_holder = any(it is target for it in holders)
        if target.copy is None:
            self._start(target, None)
        elif is_holder or (target.error and target.is_usable and len(holders) < COPIES):
            if target.error or self._is_due(target, sources, is_shared):
                self._start(target, sources)
        elif target.copy.exists and not target.disk.fault and _is_replaced(target.copy, holders):
            self._start(target, None)  # an outdated copy is of no use, and holds secrets

    def _is_due(self, target: _Target, sources: Sources, is_shared: bool) -> bool:
        if target.copied is None:
            return True
        changes = self._changes(target, sources)
        if time.monotonic() - target.updated_at > SHARED_INTERVAL_S:
            return bool(changes) or self._disks.sleep.allows_routine()
        return bool(changes.difference(JOURNALS if is_shared else ()))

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
                reason = (error.strerror if isinstance(error, OSError) else None) or str(error)
                if reason != target.error:
                    log.warning("cannot copy the metadata to %s: %s", target.disk.path, reason)
                target.error, target.retry_at = reason, time.monotonic() + RETRY_S

        if target.job is not None:
            job, target.job = target.job, None
            with contextlib.suppress(DiskStalled):
                job.result()  # raises what `run` did not expect
        target.job = target.disk.submit(run, is_long=True)

    def _load(self, target: _Target) -> None:
        self.guard.admit(target.disk)
        disks = self._disks
        copy = MetadataCopy(target.disk.path, disks.data_dir.path, disks.registry.node_id, self._ledger_lacks_rows)
        with self._lock:
            self._sequence = max(self._sequence, copy.manifest.sequence + _RESTART_GAP if copy.manifest else 0)
        target.copy = copy

    def _update(self, target: _Target, copy: MetadataCopy, sources: Sources) -> None:
        with self._lock:  # the number grows even if the clock was set back
            sequence = self._sequence = max(self._sequence + 1, self.guard.start.sequence, time.time_ns())
        now = time.monotonic()
        verify = now - target.verified_at > VERIFY_INTERVAL_S
        copy.update(sequence, verify)
        target.copied, target.updated_at = sources, now
        if verify:
            target.verified_at = now


def _is_replaced(copy: MetadataCopy, holders: list[_Target]) -> bool:
    return bool(holders) and all(it.copied and it.copy and not copy.has_more_than(it.copy) for it in holders)
