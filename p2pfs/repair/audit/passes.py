"""Runs the passes of the audit (docs/internals/COPIES.md).

A *walk* builds the live set from all pins (`live_set.py`). A *comparison* checks it against the disk, shard by shard
(`disk_diff.py`), which queues the missing blocks and proposes the removal of surplus ones. After a walk, garbage is
collected (`sweep.py`).
"""

import math
import time
from collections.abc import Callable, Collection

from p2pfs import metrics
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.cluster.own_disks import PresentDisks, is_short_of_space, present_disks
from p2pfs.config import Config
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.expired_maps import ExpiredMaps
from p2pfs.disks.index.live_index import LiveIndexLost
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import shard_of
from p2pfs.formats.placement import SHARDS
from p2pfs.repair import trash
from p2pfs.repair.audit.audit_report import AuditReport
from p2pfs.repair.audit.audit_schedule import DEBOUNCE_S, AuditWork, Verification
from p2pfs.repair.audit.disk_diff import DiskDiff
from p2pfs.repair.audit.pending_changes import Backlog
from p2pfs.repair.garbage_collection import GarbageCollector, GcResult
from p2pfs.repair.gc_roots import GcRoots
from p2pfs.repair.horizon import Horizon
from p2pfs.repair.mark.live_set import LiveSet, LiveSetUpdate
from p2pfs.repair.remover import Remover
from p2pfs.repair.resync import Resync
from p2pfs.repair.sweep import Sweep

REPLACED_SHARE = 0.01
"""Replicas that parity has replaced wait for the daily walk, until they are this share of all data."""
GAPS_RETRY_S = 30.0
"""How often a drain tries again to read the branches that it waits for."""


class Passes:
    """The audit's kinds of passes, which only its greenlet runs. Long steps run in native threads."""

    def __init__(
        self, stripes: StripeStore, anti_entropy: AntiEntropy, gc_roots: GcRoots, config: Callable[[], Config],
        backlog: Backlog, live_set: LiveSet, diff: DiskDiff, resync: Resync, remover: Remover, horizon: Horizon,
        expired_maps: ExpiredMaps, on_compared: Callable[[], None], on_end: Callable[[AuditWork], None],
    ) -> None:
        self._local, self._cluster, self._maps = stripes.here.local, stripes.exchange.cluster, stripes.loader
        self._disks = stripes.here.disks
        self._anti_entropy = anti_entropy
        self._gc_roots = gc_roots
        self._config = config
        self._backlog, self._schedule = backlog, backlog.schedule
        self._live_set = live_set
        self._diff = diff
        self._resync = resync
        self._on_compared, self._on_end = on_compared, on_end
        self.gc = GarbageCollector(self._local, self._cluster, anti_entropy, gc_roots.refresh)
        self._sweep = Sweep(
            self.gc, remover, horizon, expired_maps, self._schedule, self._apply_update, self._repair_if_urgent
        )
        self.report = AuditReport()
        """The report of the running walk, or else of the last one."""
        self.phase, self.done, self.total = "", 0, 0
        self.last_end: float | None = None
        """When the last walk or comparison ended, as a Unix time."""
        self.walked_at = -math.inf
        """When the last walk ended, on the monotonic clock."""
        self._was_blocked = False
        """Whether the last sweep was blocked."""
        self._empty_until_ms = 0
        self._replaced_bytes = 0
        self.unsearched: set[int] = set()
        """The shards whose results are from before the start."""
        self.gaps: set[CID] = set()
        """The branches below which the comparisons have counted nothing."""
        self._gaps_with: PresentDisks = frozenset()
        """The disks that were there when the gaps were last tried."""
        self.closed_gaps = 0
        """How many walks have got past such a branch. The disks were balanced without its blocks."""
        self.collected_ms = 0
        """A sweep has dealt with the content that was removed before this time."""

    @property
    def owes_sweep(self) -> bool:
        """Whether to walk when collection is no longer blocked."""
        return self._was_blocked if self._live_set.is_indexed else bool(self.report.gc_blocker)

    @property
    def has_untried_gaps(self) -> bool:
        """Whether a disk has arrived since the gaps were tried. What seems lost or unreadable may then be on it."""
        return bool(self.gaps) and not present_disks(self._cluster, self._disks) <= self._gaps_with

    def run(
        self, work: AuditWork, is_dry: bool = False, is_listing: bool = False, empty_until_ms: int = 0
    ) -> AuditReport:
        """Run one pass and update the schedule. With `is_listing`, a full pass lists the disks in all shards.

        A walk gives no grace to what was removed or written before `empty_until_ms`, but makes all other checks.
        """
        self._backlog.is_listing, self._empty_until_ms = is_listing, empty_until_ms
        try:
            return self._try(work, is_dry, is_listing)
        except LiveIndexLost:
            return self._try(AuditWork.WALK, is_dry, is_listing)
        finally:
            self._backlog.is_listing, self._empty_until_ms = False, 0
            self._on_end(work)

    def _try(self, work: AuditWork, is_dry: bool, is_listing: bool) -> AuditReport:
        begin, report = time.monotonic(), AuditReport()
        lacks_rows = work is not AuditWork.WALK and self._live_set.has_missed_rows
        if self._live_set.blocks is None or (lacks_rows and not self.check_new_pins()):
            work = AuditWork.WALK
        self._schedule.begin(work, begin)
        on_indexed, present = self._maps.take_expected(), present_disks(self._cluster, self._disks)
        try:
            if work is AuditWork.RECENT:
                if not self.check_new_pins():
                    self._schedule.fail(work)
                    return report
            elif work is AuditWork.RECHECK:
                self._compare(self._diff.next_to_recheck(), report, self._new_gc_result(), self._progress_or_repair)
            else:
                self._run_full(work is AuditWork.WALK, is_dry, is_listing, report)
        except BaseException:
            self._schedule.fail(work)
            raise
        if work in (AuditWork.WALK, AuditWork.RECENT):
            on_indexed()
        now, counts = time.monotonic(), self._diff.counts
        report.seconds = now - begin
        if work is AuditWork.WALK:
            self._schedule.verify_s = self._live_set.checks.take_verify_s()
        self._schedule.end(work, now, bool(self._diff.to_recheck), math.inf)  # the regular audit decides on walks
        if (counts.below_blocks or counts.missing_blocks) and not self._cluster.missing_members():
            self._schedule.replicas_are_short(now, self._config().storage.gc_grace)
        if self._live_set.has_outgrown_table:
            self._schedule.walk_when_affordable(now)
        if self._cluster.is_draining and self._live_set.has_gaps:
            self._schedule.walk_when_affordable(now + GAPS_RETRY_S)
        if work is not AuditWork.RECENT and self._live_set.can_close_gap():
            self._schedule.schedule(AuditWork.WALK, now)  # the blocks below it are not repaired until then
        elif work is not AuditWork.RECENT:
            self._gaps_with = present
        return report

    def _run_full(self, is_walk: bool, is_dry: bool, is_listing: bool, report: AuditReport) -> None:
        if is_walk:
            self.report = report
            self._walk(report, is_listing)
            self._backlog.stale |= self._diff.with_waiting()  # the report is to cover all garbage, whatever its age
            self.suspect_written_shards()
        self._live_set.count_low_replica_pins()
        if is_listing:
            self._backlog.stale.update(range(SHARDS))
        gc_result = self._new_gc_result()
        self._compare_changes(report, gc_result, self._progress_or_repair if is_walk else self.progress, is_listing)
        report.blocks, report.bytes = self._diff.live
        if is_walk:
            self.closed_gaps += not self.gaps.issubset(self._live_set.gaps)
            self.gaps = set(self._live_set.gaps)
            self._collect(gc_result, report, is_dry)
            self._live_set.walks.end()
            self.walked_at = time.monotonic()
        elif self.last_end is None:  # the saved live set replaced the first walk
            self.report.waiting = self._diff.waiting
        self.last_end = round(time.time(), 3)
        metrics.AUDITS.inc()
        metrics.AUDIT_END.set(self.last_end)

    def suspect_written_shards(self) -> None:
        """Have the next comparison look for blocks without a pin, wherever any were written."""
        self._backlog.suspect |= self._local.store.take_changed_shards() | self.unsearched
        self.unsearched = set()

    # --- the live set --------------------------------------------------------------------------------

    def _walk(self, report: AuditReport, is_awaited: bool) -> None:
        self._replaced_bytes = 0
        self.begin_phase("walk", self._gc_roots.count)
        since_ms = self.gc.begin_walk(self._config().storage.gc_grace, self._empty_until_ms)
        self._live_set.walk(since_ms, report, self._progress_or_repair, is_awaited)
        self.gaps.update(self._live_set.gaps)
        if (walks := self._live_set.walks).is_resumed:
            self._schedule.pins_removed(time.monotonic() - max(0.0, time.time() - walks.progress.began_at))
        self._live_set.checks.verify_indexes()
        changed: set[int] = set()
        try:
            self._live_set.update_index(changed.update, self._repair_if_urgent)
        finally:
            self._backlog.stale |= changed
            self._backlog.repinned.shards |= changed

    def check_new_pins(self) -> bool:
        """Check only the blocks of pins added since the last walk. Returns False if a full walk is needed."""
        is_complete = self._live_set.add_new_pins(self._apply_update)
        self._resync.wake()
        return is_complete

    def _apply_update(self, update: LiveSetUpdate) -> None:
        if update.replaced_bytes:
            self._note_replaced(update.replaced_bytes)
        if update.raised_shards:
            self._backlog.stale |= update.raised_shards
            self._backlog.add(AuditWork.COMPARE, DEBOUNCE_S)
        self._backlog.repinned.shards |= update.raised_shards
        self._backlog.repinned.update(update.new)
        try:
            self._diff.add(update.new)
        except BaseException:
            self._backlog.stale.update(map(shard_of, update.new))  # the next walk would find nothing new in them
            raise

    def _note_replaced(self, size: int) -> None:
        self._replaced_bytes += size
        is_worth_walk = not self._live_set.is_indexed or self._replaced_bytes >= REPLACED_SHARE * self._diff.live.bytes
        if is_worth_walk or is_short_of_space(self._cluster, self._disks):
            self._schedule.replicas_replaced()

    # --- comparisons ---------------------------------------------------------------------------------

    def _compare_changes(
        self, report: AuditReport, gc_result: GcResult, progress: Callable[[int], None], is_listing: bool = False
    ) -> None:
        """Compare the shards in which the live set, the local blocks or this node's duties may have changed."""
        backlog = self._backlog
        backlog.urgent_at = math.inf
        outdated = self._diff.outdated() if len(backlog.stale) < SHARDS else set()
        outdated, backlog.open_replicas = outdated | backlog.open_replicas, set()
        stale = backlog.stale | backlog.suspect & (outdated | backlog.unexpected)
        suspect, backlog.stale, backlog.suspect = backlog.suspect - stale, set(), set()
        backlog.unexpected -= stale
        try:
            self._local.run(self._live_set.baseline.invalidate, stale)
            self._compare(stale | outdated | suspect, report, gc_result, progress, is_listing, suspect)
        except BaseException:
            backlog.stale |= stale | outdated | suspect
            raise

    def _compare(
        self, shards: Collection[int], report: AuditReport, gc_result: GcResult, progress: Callable[[int], None],
        is_listing: bool = False, if_changed: Collection[int] = (),
    ) -> None:
        if (live_set := self._live_set.blocks) is None:
            raise LiveIndexLost("the live set is gone")
        self.begin_phase("compare", len(shards))
        try:
            self._diff.compare(live_set, list(shards), report, gc_result, progress, is_listing, if_changed)
        except BaseException:
            self._backlog.stale.update(set(shards).difference(if_changed))
            raise
        self._on_compared()

    # --- progress ------------------------------------------------------------------------------------

    def begin_phase(self, phase: str, total: int) -> None:
        """Name what the pass does now, for STATUS."""
        self.phase, self.done, self.total = phase, 0, total

    def progress(self, done: int) -> None:
        """Record how much of the phase is done."""
        self.done = done
        if not self._resync.is_idle:
            self._resync.wake()

    def _progress_or_repair(self, done: int) -> None:
        """Like `progress`, but compare first if a member or disk was lost during this long pass."""
        if time.monotonic() >= self._backlog.urgent_at and self.last_end is not None and self._live_set.is_indexed:
            phase, total = self.phase, self.total
            self._compare_changes(AuditReport(), GcResult(0), self.progress)
            self.begin_phase(phase, total)
        self.progress(done)

    def _repair_if_urgent(self) -> None:
        self._progress_or_repair(self.done)

    # --- garbage collection --------------------------------------------------------------------------

    def _new_gc_result(self) -> GcResult:
        return self.gc.new_result(self._config().storage.gc_grace, self._empty_until_ms)

    def _collect(self, gc_result: GcResult, report: AuditReport, is_dry: bool) -> None:
        self.begin_phase("collect", len(gc_result.candidates))
        self._sweep.run(self._live_set, gc_result, report, is_dry)
        self._was_blocked = bool(report.gc_blocker)
        if is_dry:
            return
        if report.collected.blocks:
            self.space_freed()
        if report.collected.blocks or (self._empty_until_ms and not report.gc_blocker):
            trash.note_collected(self._gc_roots.replicated_catalog, self._live_set.walks.progress.since_ms)
        if not report.gc_blocker:
            self.collected_ms = self._live_set.retains_since_ms
            self._gc_roots.purge_dropped_maps(self.collected_ms, lambda it: self._local.run(self._live_set.look_up, it))
            self._anti_entropy.purge(self._config().cluster.tombstone_life, self._live_set.oldest_removal_ms)
        if report.has_more_garbage:
            self._schedule.walk_when_affordable(time.monotonic())

    def space_freed(self) -> None:
        """Retry the blocks that other nodes hold because this one was full."""
        self._resync.reset_backoff()
        if self._diff.counts.displaced_blocks:
            self._backlog.add(AuditWork.COMPARE, DEBOUNCE_S)


class RegularAudit:
    """Every `[repair] audit_interval`, compares the shards that are due, and decides whether to walk.

    Only the audit's greenlet runs it.
    """

    def __init__(
        self, stripes: StripeStore, anti_entropy: AntiEntropy, config: Callable[[], Config], backlog: Backlog,
        live_set: LiveSet, diff: DiskDiff, passes: Passes, has_surplus: Callable[[], bool],
    ) -> None:
        self._cluster, self._disks, self._maps = stripes.exchange.cluster, stripes.here.disks, stripes.loader
        self._anti_entropy = anti_entropy
        self._config = config
        self._backlog, self._schedule = backlog, backlog.schedule
        self._live_set, self._diff, self._passes = live_set, diff, passes
        self._has_surplus = has_surplus
        self._checked_at = self._searched_at = time.monotonic()
        self._may_collect = False
        """Whether garbage may wake the disks outside the window, because collection was blocked in it."""
        self.verification = Verification(0, time.time())

    @property
    def due_at(self) -> float:
        """When to call `run`. A walk stands for a regular audit."""
        if self._has_new_window():
            return self._checked_at
        return max(self._checked_at, self._passes.walked_at) + self._config().repair.audit_interval

    def _has_new_window(self) -> bool:
        return self._checked_at < self._disks.sleep.opened_at()

    def run(self) -> None:
        """Compare what has changed or is due for verification."""
        config, passes, report, live_set = self._config(), self._passes, self._passes.report, self._live_set
        is_window, self._checked_at = self._has_new_window(), time.monotonic()
        is_quiet = self._disks.sleep.is_enabled and not is_window  # then only what is urgent may wake the disks
        verification, due = self.verification, range(0)
        if not is_quiet:
            verification, due = verification.advance(time.time(), config.storage.scrub_period)
        cutoff_ms, blocker = passes.gc.cutoff_ms(config.storage.gc_grace), passes.gc.blocker()
        is_short = is_short_of_space(self._cluster, self._disks)
        self._backlog.stale.update(due)
        search_at = max(self._searched_at, passes.walked_at) + self._schedule.period_s
        if is_daily := is_window or (not is_quiet and self._checked_at >= search_at):
            self._searched_at = self._checked_at
            passes.suspect_written_shards()
        if is_daily or is_short:
            live_set.checks.verify_indexes()
            # Garbage may have been renewed or pinned since it was found, so look again before paying for a walk.
            self._backlog.stale.update(self._diff.repinned, () if blocker else self._with_garbage(cutoff_ms))
        passes.run(AuditWork.COMPARE)
        self.verification, self._checked_at = verification, time.monotonic()
        if report is not passes.report:  # it became a walk
            return
        report.waiting = self._diff.waiting
        has_garbage = live_set.oldest_removal_ms < cutoff_ms or self._with_garbage(cutoff_ms)
        may_collect = self._may_collect or not is_quiet
        self._may_collect = may_collect and bool(blocker)
        is_wanted = due.stop == SHARDS or (not blocker and bool(has_garbage) and (is_short or may_collect))
        is_unblocked = live_set.finds_missing_branch() if report.unreadable else not blocker and passes.owes_sweep
        is_urgent = live_set.is_outdated or is_unblocked or (is_wanted and is_short)
        if is_unblocked and live_set.has_gaps and self._cluster.is_draining:
            self._backlog.add(AuditWork.WALK)  # the last one may have been long only because it waited for that branch
        elif is_urgent or is_wanted or report.unreadable:
            self._schedule_walk(is_urgent)
        if self._cluster.is_draining and self._has_surplus() and not self._schedule.covers_removals:
            self._backlog.add(AuditWork.WALK, self._schedule.verify_s)  # nobody fetches the blocks of a removed pin
        if blocker and not report.unreadable:
            report.gc_blocker = blocker
        if not report.gc_blocker:
            # `ExpiredMaps` needs the tombstones that no sweep has passed.
            needed_ms = live_set.oldest_removal_ms if self._maps.has_seen_parity else math.inf
            self._anti_entropy.purge(config.cluster.tombstone_life, needed_ms)

    def _with_garbage(self, cutoff_ms: int) -> set[int]:
        return self._diff.with_garbage(cutoff_ms * 1_000_000)

    def _schedule_walk(self, is_urgent: bool) -> None:
        if not self._live_set.is_indexed:  # the walk of a small store is cheap, even if the last one was long
            self._backlog.add(AuditWork.WALK)
        elif is_urgent:
            self._schedule.walk_when_affordable(time.monotonic())
        else:
            self._schedule.walk_in_turn(time.monotonic())
