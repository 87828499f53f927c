"""Every `[repair] audit_interval`, compares the shards that are due, and decides whether to walk."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from p2pfs.config import Config
from p2pfs.core.placement import SHARDS
from p2pfs.core.repair.audit_schedule import AuditWork
from p2pfs.core.repair.verification import Verification
from p2pfs.node.members.own_disks import is_short_of_space
from p2pfs.node.meta.anti_entropy import AntiEntropy
from p2pfs.node.repair.backlog import Backlog
from p2pfs.node.repair.disk_diff import DiskDiff
from p2pfs.node.repair.live_set import LiveSet
from p2pfs.node.repair.passes import Passes
from p2pfs.node.stripes.components import StripeStore


class RegularAudit:
    """Only the audit's greenlet runs it."""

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
