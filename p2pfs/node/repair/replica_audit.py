"""Runs the audit, which repeatedly compares the blocks on this disk with the live set and corrects the differences.

A *walk* builds the live set from all pins (`live_set.py`). A *comparison* checks it against the disk, shard by shard
(`live_set_diff.py`). Missing blocks are then fetched (`resync.py`), surplus replicas dropped (`replica_count.py`) and,
after a walk, garbage collected (`sweep.py`). `core/repair/block_decisions.py` decides what to do with each
block; this module decides when, and in which shards: only in those where something has changed
(docs/internals/COPIES.md).
"""

from __future__ import annotations

import itertools
import math
import time
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any

from p2pfs import green, metrics
from p2pfs.config import Config
from p2pfs.core.audit_counts import AuditCounts
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.meta.pins import Pin
from p2pfs.core.placement import SHARDS
from p2pfs.core.protocol import wire
from p2pfs.core.repair.affected_shards import format_shards
from p2pfs.core.repair.audit_schedule import DEBOUNCE_S, RECHECK_S, RETRY_S, URGENT_S, AuditSchedule, AuditWork
from p2pfs.core.repair.block_decisions import LiveBlock
from p2pfs.core.repair.verification import Verification
from p2pfs.node.members.cluster_view import Cluster
from p2pfs.node.members.own_disks import present_disks
from p2pfs.node.meta.anti_entropy import AntiEntropy
from p2pfs.node.meta.gc_roots import GcRoots
from p2pfs.node.repair.audit_report import AuditQueue, AuditReport, AuditRequest
from p2pfs.node.repair.garbage_collection import GarbageCollector, GcResult
from p2pfs.node.repair.live_set import SAVE_S, LiveSet, LiveSetUpdate
from p2pfs.node.repair.live_set_diff import DiskDiff
from p2pfs.node.repair.loss_watch import LossWatch
from p2pfs.node.repair.lost_pins import DamagedPin, LostPinFinder
from p2pfs.node.repair.oldest_upload import StoreHorizon
from p2pfs.node.repair.resync import Resync
from p2pfs.node.repair.resync_queue import Amount
from p2pfs.node.repair.stripe_audit import StripeAudit
from p2pfs.node.repair.sweep import Sweep
from p2pfs.node.stripes.components import StripeStore
from p2pfs.node.transfer.block_leases import interval_s
from p2pfs.node.transfer.buffers import BufferPool
from p2pfs.node.transfer.fetch_block import Fetcher
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.node.transfer.replicate import Replicator
from p2pfs.node.worker import Worker
from p2pfs.store.blocks.live_index import LiveIndexLost
from p2pfs.store.layout import INDEX, TEMP

BUFFERS = 5
"""The audit's own 2 MiB buffers: one for walks, one for finding damaged pins, and the rest for resync."""
MEMBERS_TIMEOUT_S = 5.0
"""How long the first pass waits for a current member list. The list saved before the restart may be stale, and would
cause needless fetches and drops.
"""
MEMBERS_POLL_S = 0.5
REMOVALS_POLL_S = 0.02
MAX_SEARCH_BLOCKS = 1000
"""The approximate limit on blocks held only by this node for which the affected pins are looked up."""
MAX_LISTED_ROOTS = 100
"""The maximum number of unreadable roots that STATUS lists."""
MAX_LISTED_AT_START = 100_000
"""A node with up to this many blocks lists its disks in the first pass, in case files were removed while it was off."""
FREE_SPACE_S = 2.0
URGENT_SHARDS = 16
"""A loss in at least this many shards is compared without the usual pause."""


class Audit(Worker):
    """The audit worker. Passes run serially in one greenlet, and long steps run in native threads."""

    def __init__(
        self, local: LocalStore, cluster: Cluster, fetcher: Fetcher, replicator: Replicator, anti_entropy: AntiEntropy,
        gc_roots: GcRoots, config: Callable[[], Config], stripes: StripeStore,
    ) -> None:
        super().__init__("audit")
        self._local = local
        self._cluster = cluster
        self._anti_entropy = anti_entropy
        self._gc_roots = gc_roots
        self._config = config
        self._buffers = BufferPool("audit", BUFFERS * wire.MAX_BLOCK)
        self.resync = Resync(
            local, fetcher, replicator, self._buffers, lambda: config().repair.rate,
            lambda live: cluster.cap_replicas(live.replicas), lambda id: not cluster.member(id).drains,
        )
        data_dir = config().node.data_dir
        self.live_set = LiveSet(
            local, fetcher, gc_roots, self._buffers, data_dir / TEMP, lambda: config().cluster.replicas,
            data_dir / INDEX / "live.sqlite",
        )
        self._loss_watch = LossWatch(local, cluster, self._lost_here, self._lost_on_peer)
        self._diff = DiskDiff(
            local, cluster, self.resync.queue, stripes.loader, lambda: present_disks(cluster, stripes.here.disks)
        )
        self._maps = stripes.loader
        self._maps.on_stale = self._compare_again
        self.live_set.while_adding = self._maps.updating
        self._schedule = AuditSchedule(time.monotonic())
        self.horizon = StoreHorizon(
            cluster, anti_entropy, gc_roots.catch_up, self._schedule, replicator, lambda: config().storage.gc_grace
        )
        self.stripes = StripeAudit(
            stripes, self.horizon.cutoff_ns, self._diff.placement_lookup, self.resync.throttle, self._find_lost_pins
        )
        self._gc = GarbageCollector(local, cluster, anti_entropy, gc_roots.refresh)
        self._lost_pin_finder = LostPinFinder(local, fetcher, gc_roots, self._buffers)
        self.parts = self.resync, self._lost_pin_finder, self._loss_watch, self.stripes
        self.report = AuditReport()
        """The report of the running walk, or else of the last one."""
        self.phase, self.done, self.total = "", 0, 0
        self._wake = green.Event()
        self._requests = AuditQueue(self._wake)
        self._members_deadline = 0.0
        self._last_end: float | None = None
        self._stale: set[int] = set()
        """Shards that the next comparison includes."""
        self._suspect: set[int] = set()
        """Shards that it includes if their local blocks are not the expected ones."""
        self._urgent_at = math.inf
        """When a long pass must pause for a comparison, because replicas may have been lost."""
        self._surplus_since = math.inf
        """Since when surplus copies have waited for the horizon to advance."""
        self._checked_at = time.monotonic()
        self._verification = Verification(0, time.time())
        self._sweep = Sweep(self._gc, self._schedule, self._apply_update, lambda: self._progress_or_repair(self.done))

    def start(self) -> None:
        """Start the worker. Its first pass is a walk, unless the saved live set is still valid."""
        if saved := self.live_set.restore():
            self._verification = Verification(*saved["verification"])
            self._schedule.resume(time.monotonic(), saved["walk_s"])
        if self._cluster.size > 1 or self._config().cluster.seeds:
            self._members_deadline = time.monotonic() + MEMBERS_TIMEOUT_S
        self._cluster.on_change = self.members_changed
        self._gc_roots.on_change(self.pins_changed)
        self._local.on_corrupt = self.resync.heal
        self.resync.on_unhealed = self._compare_soon
        self.resync.on_healed = self.stripes.block_rewritten
        super().start()
        self._group.loop("worker", self._step)
        self._group.loop("free-space", self._free_space)

    def progress(self) -> str:
        """Return the phase of the running pass."""
        return self.phase and f"{self.phase}: {self.done} of {self.total}"

    def stop(self) -> None:
        """Interrupt the current pass. The next start begins a new one, which finds the work already done."""
        super().stop()
        self._requests.close()
        self.live_set.close()

    # --- triggers ------------------------------------------------------------------------------------

    def members_changed(self) -> None:
        """Schedule work after a change in shard ownership or in the reachability of members."""
        self.resync.reset_backoff()
        self._schedule.members_changed(time.monotonic(), bool(self.report.gc_blocker))
        self._hurry()

    def _hurry(self) -> None:
        self._schedule.hurry(time.monotonic())
        self._urgent_at = min(self._urgent_at, time.monotonic() + URGENT_S)
        self._wake.set()

    def disks_changed(self) -> None:
        """Schedule a comparison after local blocks have appeared or vanished, as when a disk returns or fails."""
        self._suspect.update(range(SHARDS))
        self.members_changed()

    def _lost_here(self, shards: Collection[int]) -> None:
        self._suspect.update(shards)
        self.stripes.blocks_changed(shards)
        self._schedule_for_loss(shards)

    def _compare_again(self, shards: Collection[int]) -> None:
        self._stale.update(shards)
        self._schedule_for_loss(shards)

    def _lost_on_peer(self, shards: Collection[int]) -> None:
        self.stripes.stripes_changed(shards)
        if counted := self._diff.counted_among(shards):
            self._stale |= counted
            self._schedule_for_loss(shards)

    def _schedule_for_loss(self, shards: Collection[int]) -> None:
        self._schedule.replicas_lost(time.monotonic() + DEBOUNCE_S)
        if len(shards) >= URGENT_SHARDS:
            self._hurry()
        self._wake.set()

    def space_freed(self) -> None:
        """Retry the blocks that other nodes hold because this one was full, since there may be free space now."""
        self.resync.reset_backoff()
        if self.counts.displaced_blocks:
            self._schedule.schedule(AuditWork.COMPARE, time.monotonic() + DEBOUNCE_S)
            self._wake.set()

    def replicas_changed(self) -> None:
        """Schedule a walk after the replica setting changed, to find the pins that have fewer replicas than it."""
        self._schedule.schedule(AuditWork.WALK, time.monotonic())
        self._wake.set()

    def _compare_soon(self) -> None:
        """Schedule a comparison, so that corrupt replicas that could not be replaced are counted as missing."""
        self._suspect |= self._local.store.take_changed_shards()
        self.stripes.blocks_changed(self._suspect)
        self._schedule.replicas_lost(time.monotonic() + RECHECK_S)
        self._wake.set()

    def pins_changed(self, pins: list[Pin]) -> None:
        """Schedule work for new or changed records."""
        now = time.monotonic()
        self._maps.expect(pins)
        are_queued = self.live_set.queue_pins(pins)
        if any(pin.removed for pin in pins):
            self._schedule.pins_removed(now)
        if not all(pin.removed for pin in pins):
            self._schedule.pins_added(now, are_queued)
        self._wake.set()

    def run(self, is_dry: bool = False, is_walk: bool = True) -> AuditRequest:
        """Request a pass that lists the disks; the caller waits for its `done`. A dry pass collects no garbage."""
        self.resync.reset_backoff()
        return self._requests.submit(AuditRequest(is_dry, is_walk))

    def count_removals(self, timeout_s: float) -> None:
        """Wait until `report.waiting` includes all removals, unless a walk takes longer than `timeout_s`."""
        end = time.monotonic() + timeout_s
        if self._schedule.hurry_removals(time.monotonic(), timeout_s):
            self._wake.set()
            while not self.covers_removals and time.monotonic() < end:
                green.sleep(REMOVALS_POLL_S)

    def find_sole_replicas(self) -> AuditRequest:
        """Request a search for blocks that no other member has; the caller waits for the request's `done`."""
        return self._requests.submit(AuditRequest(is_dry=True, is_walk=False, is_stop_check=True))

    # --- results -------------------------------------------------------------------------------------

    @property
    def is_current(self) -> bool:
        """Whether the counts reflect every change that this node knows of."""
        return self._schedule.is_current and self.stripes.is_current and self._lost_pin_finder.is_current

    @property
    def covers_removals(self) -> bool:
        """Whether `report.waiting` includes every removal that this node knows of."""
        return self.has_compared and self._schedule.covers_removals

    @property
    def has_compared(self) -> bool:
        """Whether a comparison has finished since the start. Until then the counts are meaningless."""
        return self._last_end is not None

    @property
    def counts(self) -> AuditCounts:
        """Statistics of the blocks that this node is responsible for, and of those it still has to fetch."""
        return self._diff.counts

    @property
    def shards(self) -> str:
        """The replication state of each shard that this node is responsible for (`core/status/dashboard_stats.py`)."""
        return self._diff.shards

    @property
    def missing_shards(self) -> str:
        """The shards in which this node misses blocks, for HEALTH. The members that count them then count again."""
        return format_shards(self.stripes.missing_shards.union(self.resync.queue.missing_shards))

    @property
    def surplus(self) -> Amount:
        """Local blocks that belong on other nodes, which did not confirm having them when last asked."""
        return self._diff.surplus.plus(*self.stripes.surplus)

    @property
    def missing_by_owner(self) -> Counter[str]:
        """The number of surplus blocks that each owner is missing, by member id."""
        return self._diff.missing_by_owner

    @property
    def low_replica_pins(self) -> int:
        """The number of pins with fewer replicas than the cluster's setting."""
        return self.live_set.low_replica_pins.count

    @property
    def lost_pins(self) -> list[DamagedPin]:
        """The pins that reference lost blocks for which this node is responsible, unless that is in doubt."""
        pins = self._lost_pin_finder.pins
        return [] if pins and (self._diff.doubtful_losses() or self.stripes.doubtful_losses()) else pins

    @property
    def is_drained(self) -> bool:
        """Whether this node is draining and all its blocks have reached their new owners."""
        if not self._cluster.membership.me.drains:  # the common case needs no placement, which may not exist yet
            return False
        is_compared = self._schedule.covers_membership and self.stripes.covers_membership
        # If all other members are dead or draining, there is no owner: nothing counts as surplus, yet nothing has
        # moved.
        is_owned = bool(self._cluster.order(0))
        return is_owned and is_compared and not self.surplus.blocks

    def state(self) -> dict[str, Any]:
        """Return the audit's progress for STATUS."""
        return {
            "is_running": bool(self.phase), "phase": self.phase, "done": self.done, "total": self.total,
            "last_end": self._last_end, "last_s": round(self.report.seconds, 3), "is_current": self.is_current,
            "held_up": self.report.gc_blocker, "unreadable": [
                str(cid) for cid in self.report.unreadable[:MAX_LISTED_ROOTS]
            ],
        }

    # --- the worker ----------------------------------------------------------------------------------

    def _step(self) -> float:
        try:
            self._run_next(time.monotonic())
        finally:
            self.phase = ""
        return 0.0

    def _free_space(self) -> float:
        """Advance the horizon for surplus copies: at once while space is short, and otherwise for many together."""
        now, patience_s = time.monotonic(), interval_s(self._config().storage.gc_grace)
        if self.stripes.is_short_of_space:
            patience_s = 0.0
            self._schedule.space_is_short(now)
            self._wake.set()
        self._surplus_since = min(self._surplus_since, now) if self.stripes.waits_for_stores else math.inf
        if self.horizon.is_wanted or now >= self._surplus_since + patience_s:
            if not self.horizon.advance():
                return RETRY_S
            self._surplus_since = math.inf
            self.stripes.recheck_soon()
        return FREE_SPACE_S

    def _run_next(self, now: float) -> None:
        work, check_at = self._schedule.next(now), self._checked_at + self._config().repair.audit_interval
        if not self.has_compared and now < self._members_deadline and not self._cluster.has_gossiped:
            self._wait(MEMBERS_POLL_S)
        elif self._requests:
            self._requests.serve(self._serve)
        elif self.has_compared and now >= check_at:
            self._check()
        elif work is not None:
            is_small = not self.has_compared and self._local.usage().blocks <= MAX_LISTED_AT_START
            self._run_pass(work, is_dry=False, is_listing=is_small)
        else:
            wait_s = min(self._schedule.wait_s(now), check_at - now if self.has_compared else math.inf)
            self._wait(wait_s if self._save(now) else min(wait_s, SAVE_S))

    def _wait(self, seconds: float) -> None:
        self._wake.wait(seconds)
        self._wake.clear()

    def _save(self, now: float) -> bool:
        """Save the live set if it is complete. Returns False if this must be tried again soon."""
        if not self._schedule.covers_pins or self.report.unreadable:
            return True
        return self.live_set.save_if_due(now, {"verification": self._verification, "walk_s": self._schedule.walk_s})

    def _check(self) -> None:
        """Run the regular audit: compare what has changed or is due for verification, and decide whether to walk."""
        config, report = self._config(), self.report
        self._checked_at = time.monotonic()
        verification, due = self._verification.advance(time.time(), config.storage.scrub_period)
        cutoff_ms = self._gc.begin_walk(config.storage.gc_grace)
        blocker = self._gc.blocker()
        # Garbage may have been renewed or pinned since it was found, so look again before paying for a walk.
        self._stale.update(due, () if blocker else self._diff.with_garbage(cutoff_ms * 1_000_000))
        self._suspect |= self._local.store.take_changed_shards()
        self._run_pass(AuditWork.COMPARE, is_dry=False)
        self._verification, self._checked_at = verification, time.monotonic()
        if report is not self.report:  # it became a walk
            return
        report.waiting = self._diff.waiting
        has_garbage = self.live_set.oldest_removal_ms < cutoff_ms or self._diff.with_garbage(cutoff_ms * 1_000_000)
        if (
            due.stop == SHARDS or report.unreadable or self.live_set.is_outdated
            or (not blocker and (has_garbage or report.gc_blocker))
        ):
            if self.live_set.is_indexed:
                self._schedule.walk_when_affordable(time.monotonic())
            else:  # the walk of a small store is cheap, even if a busy machine made the last one long
                self._schedule.schedule(AuditWork.WALK, time.monotonic())
        if blocker and not report.unreadable:
            report.gc_blocker = blocker
        if not report.gc_blocker:
            self._anti_entropy.purge(config.cluster.tombstone_life)

    def _serve(self, request: AuditRequest) -> AuditReport:
        if request.is_stop_check:
            return self._find_sole_replicas()
        return self._run_pass(AuditWork.WALK if request.is_walk else AuditWork.COMPARE, request.is_dry, True)

    def _run_pass(self, work: AuditWork, is_dry: bool, is_listing: bool = False) -> AuditReport:
        """Run one pass and update the schedule. With `is_listing`, a full pass lists the disks in all shards."""
        try:
            return self._try_pass(work, is_dry, is_listing)
        except LiveIndexLost:
            return self._try_pass(AuditWork.WALK, is_dry, is_listing)

    def _try_pass(self, work: AuditWork, is_dry: bool, is_listing: bool) -> AuditReport:
        begin, report = time.monotonic(), AuditReport()
        if self.live_set.blocks is None:
            work = AuditWork.WALK
        self._schedule.begin(work, begin)
        on_indexed = self._maps.take_expected()
        try:
            if work is AuditWork.RECENT:
                if not self._check_new_pins():
                    self._schedule.fail(work)
                    return report
            elif work is AuditWork.SETTLE:
                self._compare(self._diff.unsettled, report, self._new_gc_result(), self._progress_or_repair)
            else:
                self._run_full_pass(work is AuditWork.WALK, is_dry, is_listing, report)
        except BaseException:
            self._schedule.fail(work)
            raise
        if work in (AuditWork.WALK, AuditWork.RECENT):
            on_indexed()
        now = time.monotonic()
        report.seconds = now - begin
        self._schedule.end(work, now, bool(self._diff.unsettled), math.inf)  # `_check` decides on walks
        if (self.counts.below_blocks or self.counts.missing_blocks) and not self._cluster.dead_members():
            self._schedule.replicas_are_short(now, self._config().storage.gc_grace)
        return report

    def _run_full_pass(self, is_walk: bool, is_dry: bool, is_listing: bool, report: AuditReport) -> None:
        if is_walk:
            self.report = report
            self._walk(report)
            # The report is to cover all garbage, whatever its age.
            self._stale |= self._diff.with_waiting()
            self._suspect |= self._local.store.take_changed_shards()
        else:
            self.live_set.count_low_replica_pins()
        if is_listing:
            self._stale.update(range(SHARDS))
        gc_result = self._new_gc_result()
        self._compare_changes(report, gc_result, self._progress_or_repair if is_walk else self._progress, is_listing)
        report.blocks, report.bytes = self._diff.live
        if is_walk:
            self._collect(gc_result, report, is_dry)
            self._checked_at = time.monotonic()
        elif not self.has_compared:  # the saved live set replaced the first walk
            self.report.waiting = self._diff.waiting
        self._publish()

    def _walk(self, report: AuditReport) -> None:
        self._begin_phase("walk", self._gc_roots.count)
        since_ms = self._gc.begin_walk(self._config().storage.gc_grace)
        self.live_set.walk(since_ms, report, self._progress_or_repair)
        changed: set[int] = set()
        try:
            with self._maps.updating():
                self.live_set.update_index(changed.update, lambda: self._progress_or_repair(self.done))
        finally:
            self._stale |= changed
            self._maps.outdate(changed, by_walk=True)
            self.live_set.on_changed(changed)

    def _compare_changes(
        self, report: AuditReport, gc_result: GcResult, progress: Callable[[int], None], is_listing: bool = False
    ) -> None:
        """Compare the shards in which the live set, the local blocks or this node's duties may have changed."""
        self._urgent_at = math.inf
        outdated = self._diff.outdated() if len(self._stale) < SHARDS else set()
        stale, suspect, self._stale, self._suspect = self._stale | outdated, self._suspect, set(), set()
        try:
            self._compare(stale | suspect, report, gc_result, progress, is_listing, suspect - stale)
        except BaseException:
            self._stale |= stale | suspect
            raise

    def _compare(
        self, shards: Collection[int], report: AuditReport, gc_result: GcResult, progress: Callable[[int], None],
        is_listing: bool = False, if_changed: Collection[int] = (),
    ) -> None:
        if (live_set := self.live_set.blocks) is None:
            raise LiveIndexLost("the live set is gone")
        self._begin_phase("compare", len(shards))
        try:
            self._diff.compare(live_set, list(shards), report, gc_result, progress, is_listing, if_changed)
        except BaseException:
            self._stale.update(set(shards).difference(if_changed))
            raise
        self._find_lost_pins()

    def _find_lost_pins(self) -> None:
        self._lost_pin_finder.set_lost(self._diff.lost | self.stripes.lost)

    def _progress_or_repair(self, done: int) -> None:
        """Record the progress of a long pass, and compare first if a member or disk was lost meanwhile."""
        if time.monotonic() >= self._urgent_at and self.has_compared and self.live_set.is_indexed:
            phase, total = self.phase, self.total
            self._compare_changes(AuditReport(), GcResult(0), self._progress)
            self._begin_phase(phase, total)
        self._progress(done)

    def _find_sole_replicas(self) -> AuditReport:
        try:
            return self._search_sole_replicas()
        except LiveIndexLost:
            self._run_pass(AuditWork.WALK, is_dry=True)
            return self._search_sole_replicas()

    def _search_sole_replicas(self) -> AuditReport:
        if self.live_set.blocks is None or self.live_set.is_outdated or not self._check_new_pins():
            self._run_pass(AuditWork.WALK, is_dry=True)
        assert self.live_set.blocks is not None
        report = AuditReport(unreadable=self.report.unreadable)
        sole_replicas: dict[Multihash, LiveBlock] = {}
        self._begin_phase("ask", SHARDS)
        batches = self._diff.sole_replicas(self.live_set.blocks, self._progress)
        for live_blocks in itertools.chain(batches, self.stripes.needed_here()):
            report.sole_replicas = report.sole_replicas.plus(len(live_blocks), sum(live.size for live in live_blocks))
            if len(sole_replicas) < MAX_SEARCH_BLOCKS:
                sole_replicas.update((live.block, live) for live in live_blocks)
        if sole_replicas:
            with self._buffers.buffer() as view:
                report.affected_pins = self._lost_pin_finder.search(view, sole_replicas)
        return report

    def _check_new_pins(self) -> bool:
        """Check only the blocks of pins added since the last walk. Returns False if a full walk is needed."""
        is_complete = self.live_set.add_new_pins(self._apply_update)
        self.resync.wake()
        return is_complete

    def _apply_update(self, update: LiveSetUpdate) -> None:
        if update.replaces_replicas:
            self._schedule.replicas_replaced()
        if update.raised_shards:
            self._stale |= update.raised_shards
            self._maps.outdate(update.raised_shards)
            self._schedule.schedule(AuditWork.COMPARE, time.monotonic() + DEBOUNCE_S)
        self.live_set.on_changed(update.raised_shards.union(map(shard_of, update.new)))
        self._diff.add(update.new)

    def _begin_phase(self, phase: str, total: int) -> None:
        self.phase, self.done, self.total = phase, 0, total

    def _progress(self, done: int) -> None:
        self.done = done
        if not self.resync.is_idle:
            self.resync.wake()

    def _publish(self) -> None:
        self._last_end = round(time.time(), 3)
        metrics.AUDITS.inc()
        metrics.AUDIT_END.set(self._last_end)

    # --- garbage collection --------------------------------------------------------------------------

    def _new_gc_result(self) -> GcResult:
        return self._gc.new_result(self._config().storage.gc_grace)

    def _collect(self, gc_result: GcResult, report: AuditReport, is_dry: bool) -> None:
        self._begin_phase("collect", len(gc_result.candidates))
        self._sweep.run(self.live_set, gc_result, report, is_dry)
        if is_dry:
            return
        if report.collected.blocks:
            self.space_freed()
        if not report.gc_blocker:
            self._anti_entropy.purge(self._config().cluster.tombstone_life)
        if report.has_more_garbage:
            self._schedule.walk_when_affordable(time.monotonic())
