"""Scrub: rereads and verifies every block on this disk once per `scrub_period`, or immediately on a SCRUB request.

One worker does both. It verifies the shard that `repair.scrub.scrub_schedule` says is due, with one native job
per file or part of a pack, and interrupts that when a full run is requested. The store quarantines a corrupt replica,
and `LocalStore` triggers its repair.
"""

import collections
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from p2pfs import errors, green, metrics
from p2pfs.base.rate_limit import RateLimit
from p2pfs.config import Config
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.layout import SHARD_FOLDERS
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.set.disk_sleep import LOOK_S, DiskSleep
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.placement import SHARDS
from p2pfs.protocol import wire
from p2pfs.repair.scrub import scrub_schedule
from p2pfs.repair.verbs import Scrubbed, ScrubState, ScrubStep
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

SAVE_INTERVAL_S = 30.0
MAX_SLEEP_S = 60.0
"""The longest sleep, and so the longest delay until a reloaded configuration takes effect."""
BATCH_S = 1.0
"""The shards that are due within this time are verified together, so that a short period costs little planning."""
HEAL_TIMEOUT_S = 30.0
HEAL_POLL_S = 0.5
MAX_TRACKED_CORRUPT = 65536
"""The most corrupt blocks that a run checks again at its end. With more, `healed_blocks` is too low."""


class ScrubRun:
    """One pass over all shards, requested by SCRUB."""

    def __init__(self) -> None:
        self.finished = green.Event()
        self.done = 0
        self.blocks = 0
        self.bytes = 0
        self.bad_blocks = 0
        self.healed_blocks = 0
        """The number of corrupt blocks that have been replaced."""
        self.corrupt: list[Multihash] = []
        self.failed_shards = 0
        self.error: errors.P2pfsError | None = None
        self._started = time.monotonic()
        self._seconds: float | None = None

    def progress(self) -> ScrubStep:
        """Return the number of finished and total shards, and the counts so far."""
        return ScrubStep(self.done, SHARDS, self.blocks, self.bytes, self.bad_blocks)

    def result(self) -> Scrubbed:
        """Return the results so far, with `is_done` if they are final. Raises the error of a run that failed."""
        if self.error is not None and self.finished.is_set():
            raise self.error
        seconds = time.monotonic() - self._started if self._seconds is None else self._seconds
        is_done = self.finished.is_set()
        return Scrubbed(self.blocks, self.bytes, self.bad_blocks, self.healed_blocks, round(seconds, 3), is_done)

    def record_failure(self, error: errors.P2pfsError) -> None:
        """Record that a shard could not be verified."""
        self.failed_shards += 1
        self.error = type(error)(f"{self.failed_shards} of {SHARDS} shards could not be verified; the last: {error}")

    def end(self, error: errors.P2pfsError | None = None) -> None:
        """Finish the run and wake its waiters."""
        self.error = error or self.error
        self._seconds = time.monotonic() - self._started
        self.finished.set()


class Scrub(Worker):
    """The scrub worker, with the verification time of each shard and the requested run, if any."""

    def __init__(
        self, local: LocalStore, data_dir: Path, config: Callable[[], Config],
        metadata_checks: Sequence[Callable[[], object]] = (), sleep: DiskSleep | None = None,
    ) -> None:
        """Load the state saved by `disks.blocks.scrub_state`. `config` returns the current configuration.

        A run starts with the `metadata_checks`, each of which repairs the damage that it finds.
        """
        super().__init__("scrub")
        self._metadata_checks = metadata_checks
        self._local = local
        self._sleep = sleep or DiskSleep()
        self._data_dir = data_dir
        self._config = config
        state = scrub_schedule.load(data_dir)
        if state.problem:
            log.warning("%s; blocks count as not verified since the data directory was made", state.problem)
        verified_at = scrub_schedule.from_unix(state.verified_at, state.saved_at, time.time(), since_boot_s())
        self._schedule = scrub_schedule.ScrubSchedule(verified_at, config().storage.scrub_period)
        self._buffers = BufferPool("scrub", wire.MAX_BLOCK)
        self._wake = green.Event()
        self._rate_limit = RateLimit(scrub_schedule.MIN_RATE, wire.MAX_BLOCK)
        self._run: ScrubRun | None = None
        self._saved_at = since_boot_s()
        self._is_unsaved = False
        self._save_failed = False
        self._blocks = self._bytes = self._bad_blocks = 0
        self._add_loop("worker", self._step)

    def progress(self) -> str:
        """Return how far a requested run has got."""
        return f"{self._run.done} of {SHARDS} shards" if self._run else ""

    def stop(self) -> None:
        """Stop the worker and any run, and save the progress. Does not raise if the disk is full."""
        super().stop()
        if self._run is not None:
            self._run.end(errors.Interrupted("the node is stopping; scrub progress is kept"))
        self._save()

    def run_now(self) -> ScrubRun:
        """Start verifying all shards, or return the run that is already in progress."""
        if self._run is None:
            self._run = ScrubRun()
            self._wake.set()
        return self._run

    def state(self) -> ScrubState:
        """Return the age of the oldest verification and the counts since startup, for STATUS."""
        oldest_s = self.oldest_s()
        return ScrubState(
            None if oldest_s is None else round(oldest_s, 1), self._config().storage.scrub_period, self._blocks,
            self._bytes, self._bad_blocks, is_running=self._run is not None,
            done=self._run.done if self._run else None, total=SHARDS if self._run else None,
        )

    def oldest_s(self) -> float | None:
        """Return the age of the oldest verification, or None if it is unknown."""
        return self._schedule.oldest_s(since_boot_s())

    # --- the worker ----------------------------------------------------------------------------------

    def _step(self) -> float:
        config = self._config()
        self._schedule.period_s = config.storage.scrub_period
        if self._run is not None:
            self._do_run(self._run)
            return 0.0
        if self._sleep.is_enabled:
            if self._sleep.allows_routine():
                self._catch_up()
            self._wake.wait(LOOK_S)
            return 0.0
        now = since_boot_s()
        upcoming = self._schedule.upcoming(now, BATCH_S)
        if (due := upcoming[0].at) > now:
            self._wake.wait(min(due - now, MAX_SLEEP_S))
            return 0.0
        usage = self._local.usage()
        rate = self._schedule.rate(scrub_schedule.cost(usage.blocks, usage.bytes), now - due, config.repair.rate)
        shards = self._skip_empty([it.shard for it in upcoming])
        end = since_boot_s() + BATCH_S
        while shards and self._run is None and since_boot_s() < end:
            self._verify(shards.popleft(), rate, None)
        self._save_if_due()
        if not shards:
            self._wake.wait(max(0.0, upcoming[-1].at - since_boot_s()))
        return 0.0

    def _catch_up(self) -> None:
        """Verify all that has become due since the last window, at full speed, and however long that takes."""
        now = since_boot_s()
        due = [it.shard for it in self._schedule.upcoming(now, 0.0) if it.at <= now]
        shards = self._skip_empty(due) if due else collections.deque()
        while shards and self._run is None:
            self._verify(shards.popleft(), self._config().repair.rate, None)
            self._save_if_due()
        self._save()

    def _do_run(self, run: ScrubRun) -> None:
        self._wake.clear()
        try:
            for check in self._metadata_checks:
                try:
                    check()
                except errors.P2pfsError as error:
                    run.error = error
            for shard in self._skip_empty(range(SHARDS)):
                self._verify(shard, self._config().repair.rate, run)
                run.done = shard + 1
                self._save_if_due()
            run.done = SHARDS
            self._save()
            run.healed_blocks = self._await_healing(run.corrupt)
            run.end()
        except Exception as error:
            run.end(errors.InternalError(f"the scrub failed: {error!r}; see the node's log"))
            raise
        finally:
            if run.finished.is_set():
                self._run = None

    def _skip_empty(self, shards: Sequence[int]) -> collections.deque[int]:
        """Record the shards without blocks as verified, and return the others."""
        started = since_boot_s()
        try:
            occupied = self._local.run(self._local.store.occupied_shards, True)
        except errors.P2pfsError:  # each shard reports it
            return collections.deque(shards)
        for shard in shards:
            if shard not in occupied:
                self._schedule.begin(shard, started)
                self._schedule.verified(shard, started)
                self._is_unsaved = True
        return collections.deque(filter(occupied.__contains__, shards))

    def _verify(self, shard: int, rate: int, run: ScrubRun | None) -> None:
        """Read a shard's files and packs. It counts as verified if the only errors were quarantined blocks."""
        started, failures = since_boot_s(), list[errors.P2pfsError]()
        self._rate_limit.set_rate(rate)
        self._schedule.begin(shard, started)
        with self._buffers.buffer() as view:
            for lengths in (self._read_files(shard, view, run, failures), self._read_packs(shard, run)):
                try:
                    for length in lengths:
                        self._wake.wait(self._rate_limit.reserve(since_boot_s(), scrub_schedule.cost(1, length)))
                        if self._run is not run:
                            return
                except errors.P2pfsError as error:
                    failures.append(error)
        if not failures:
            self._schedule.verified(shard, started)
            self._is_unsaved = True
            return
        metrics.GREENLET_FAILURES.inc()
        log.warning("scrub: shard %s could not be verified: %s", SHARD_FOLDERS[shard], failures[-1])
        if run is not None:
            run.record_failure(failures[-1])

    def _read_files(
        self, shard: int, view: memoryview, run: ScrubRun | None, failures: list[errors.P2pfsError]
    ) -> Iterator[int]:
        for block in self._local.run(self._local.store.in_disk_order, shard):
            try:
                yield self._read(block, view, run)
            except errors.P2pfsError as error:
                failures.append(error)
                yield 0

    def _read_packs(self, shard: int, run: ScrubRun | None) -> Iterator[int]:
        for step in self._local.verify_packs(shard):
            self._count(len(step.intact), sum(map(len, step.intact.values())), run)
            for block, error in step.corrupt.items():
                self._count_corrupt(block, error, run)
            yield step.read_bytes

    def _read(self, block: Multihash, view: memoryview, run: ScrubRun | None) -> int:
        """Verify a block and return its length, or 0 if it is corrupt or gone.

        Errors that say nothing about the block propagate. Raises Corrupt if a corrupt file could not be quarantined: it
        then still counts as a replica, and prevents writing a good one.
        """
        try:
            length = self._local.verify(block, view)
        except errors.NotFound:  # removed meanwhile
            return 0
        except errors.Corrupt as error:
            self._count_corrupt(block, error, run)
            if error.is_in_place:
                raise
            return 0
        self._count(1, length, run)
        return length

    def _count(self, blocks: int, size: int, run: ScrubRun | None) -> None:
        metrics.BLOCKS_SCRUBBED.inc(blocks)
        metrics.BYTES_SCRUBBED.inc(size)
        self._blocks += blocks
        self._bytes += size
        if run is not None:
            run.blocks += blocks
            run.bytes += size

    def _count_corrupt(self, block: Multihash, error: errors.Corrupt, run: ScrubRun | None) -> None:
        log.warning("scrub: %s", error)
        self._bad_blocks += 1
        if run is not None:
            run.bad_blocks += 1
            if len(run.corrupt) < MAX_TRACKED_CORRUPT and not error.is_in_place:
                run.corrupt.append(block)

    def _await_healing(self, corrupt: list[Multihash]) -> int:
        """Wait up to HEAL_S for these blocks to be replaced, and return how many were."""
        missing = corrupt
        deadline = time.monotonic() + HEAL_TIMEOUT_S
        while missing:
            present = self._local.have(missing)
            missing = [block for block, is_present in zip(missing, present, strict=True) if not is_present]
            if time.monotonic() >= deadline:
                break
            green.sleep(HEAL_POLL_S)
        return len(corrupt) - len(missing)

    # --- saved progress ------------------------------------------------------------------------------

    def _save_if_due(self) -> None:
        if since_boot_s() - self._saved_at >= SAVE_INTERVAL_S:
            self._save()

    def _save(self) -> None:
        if not self._is_unsaved:
            return
        wall, now = time.time(), since_boot_s()
        verified_at = scrub_schedule.to_unix(self._schedule.start_times, wall, now)
        self._saved_at, self._is_unsaved = now, False
        try:
            self._local.run(scrub_schedule.save, self._data_dir, verified_at, int(wall))
            self._save_failed = False
        except errors.P2pfsError as error:
            # Losing the state only causes repeated work, so a full disk does not stop the worker.
            self._is_unsaved = True
            if not self._save_failed:
                log.warning("cannot save the scrub progress for now: %s", error)
            self._save_failed = True
