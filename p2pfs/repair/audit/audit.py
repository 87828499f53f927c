"""The audit, which keeps the blocks on this node equal to those that belong here (docs/internals/COPIES.md).

This module builds its parts, decides when a pass runs (`passes.py`), and combines the results. A pass looks only at the
shards in which something has changed (`pending_changes.py`).
"""

import itertools
import math
import time
from collections.abc import Callable, Sequence

from p2pfs import green
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.pins import Pin
from p2pfs.cluster.own_disks import layout_of, members_on_reserve, present_disks
from p2pfs.config import Config
from p2pfs.content.replicate import Replicator
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.expired_maps import ExpiredMaps, OrphanedMaps
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.index.live_index import LiveIndexLost
from p2pfs.disks.layout import INDEX, TEMP
from p2pfs.disks.set.registry import DRAINING
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.placement import SHARDS
from p2pfs.formats.problems import Problem
from p2pfs.formats.stripes.status_records import StripeCounts
from p2pfs.protocol import wire
from p2pfs.repair.audit.affected_shards import format_shards
from p2pfs.repair.audit.audit_counts import AuditCounts
from p2pfs.repair.audit.audit_report import AuditQueue, AuditReport, AuditRequest
from p2pfs.repair.audit.audit_schedule import (
    MAX_WALK_PAUSE_S,
    RECHECK_S,
    SAMPLE_S,
    AuditWork,
    Trouble,
    Verification,
    WalkHistory,
)
from p2pfs.repair.audit.block_decisions import AuditAction, decide
from p2pfs.repair.audit.checkpoint import Checkpoint, Rebalancing
from p2pfs.repair.audit.disk_diff import DiskDiff
from p2pfs.repair.audit.loss_watch import LossWatch
from p2pfs.repair.audit.lost_pins import DamagedPin, LostPinFinder
from p2pfs.repair.audit.passes import Passes, RegularAudit
from p2pfs.repair.audit.pending_changes import Backlog
from p2pfs.repair.dropped_maps import DroppedMaps
from p2pfs.repair.gc_roots import GcRoots
from p2pfs.repair.horizon import Horizon
from p2pfs.repair.mark.live_set import SAVE_S, LiveSet, SavedAudit
from p2pfs.repair.remover import Remover
from p2pfs.repair.repair_pace import Countdown, RepairPace
from p2pfs.repair.resync import Resync
from p2pfs.repair.resync_order import ResyncOrder
from p2pfs.repair.resync_queue import Amount
from p2pfs.repair.stripes.stripe_audit import StripeAudit
from p2pfs.worker import Worker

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
MAX_LISTED_AT_START = 100_000
"""A node without a saved live set lists its disks in the first pass, if it has up to this many blocks."""


class Audit(Worker):
    """The audit worker. Its parts are public: `diff` has the results for replicas, and `stripes` those for stripes."""

    def __init__(
        self, stripes: StripeStore, replicator: Replicator, anti_entropy: AntiEntropy, gc_roots: GcRoots,
        config: Callable[[], Config], rebalancer: Callable[[], Rebalancing],
    ) -> None:
        """The owner reports changes to `members_changed`, `pins_changed` and `resync.heal`."""
        super().__init__("audit")
        local, cluster, fetcher = stripes.here.local, stripes.exchange.cluster, stripes.fetcher
        self._local, self._cluster, self._maps, self._disks = local, cluster, stripes.loader, stripes.here.disks
        self._stripe_index = stripes.here.index
        self._config = config
        self._buffers = buffers = BufferPool("audit", BUFFERS * wire.MAX_BLOCK)
        self.backlog = backlog = Backlog()
        self._schedule = backlog.schedule
        self._loss_watch = LossWatch(local, cluster, backlog.blocks_lost, self._lost_on_peer)
        self.pace = RepairPace(config, self._loss_watch.are_peers_busy)
        self._fetches, self._rebuilds = Countdown(), Countdown()
        self.resync = Resync(
            local, fetcher, replicator, buffers, self.pace,
            lambda live: cluster.cap_replicas(live.replicas), lambda id: not cluster.member(id).drains, self._on_healed,
            backlog.changes.notify, lambda: members_on_reserve(cluster),
            ResyncOrder(cluster, self._missing_among).arrange,
        )
        data_dir = config().node.data_dir
        self.live_set = LiveSet(
            local, fetcher, gc_roots, buffers, data_dir / TEMP, lambda: config().cluster.replicas,
            data_dir / INDEX / "live.sqlite", stripes.here.index.verify,
        )
        self.orphaned_maps = OrphanedMaps(stripes, self.live_set.shard)
        self.dropped_maps = DroppedMaps(cluster, gc_roots)
        expired = ExpiredMaps(
            stripes, gc_roots.removed, self.dropped_maps.of_others, self.live_set.look_up, self.orphaned_maps
        )
        self.horizon = Horizon(cluster, anti_entropy, gc_roots, self.live_set, backlog, replicator, expired, config)
        self.remover = Remover(stripes, self.live_set, self.horizon, lambda: config().cluster.replicas)
        self.diff = DiskDiff(
            local, cluster, self.resync.queue, stripes.loader, self.remover, self.live_set.baseline,
            lambda: layout_of(cluster, self._disks), lambda: present_disks(cluster, self._disks),
            self._schedule.may_be_removed, stripes.reader.rebuildable,
        )
        self.checkpoint = Checkpoint(stripes, self.live_set, self.diff, backlog, rebalancer)
        self.stripes = StripeAudit(
            stripes, backlog, self.live_set, self.remover, self.horizon, config, self.pace, self._find_lost_pins
        )
        self.passes = Passes(
            stripes, anti_entropy, gc_roots, config, backlog, self.live_set, self.diff, self.resync, self.remover,
            self.horizon, expired, self._find_lost_pins, self.checkpoint.schedule,
        )
        self._lost_pin_finder = LostPinFinder(local, fetcher, gc_roots, buffers)
        self.parts = self.resync, self._lost_pin_finder, self._loss_watch, self.stripes, self.horizon
        self._requests = AuditQueue(backlog.changes)
        self._members_deadline = 0.0
        self._regular = RegularAudit(
            stripes, anti_entropy, config, backlog, self.live_set, self.diff, self.passes,
            lambda: self.surplus.blocks > 0,
        )
        self._saved_verification = self._regular.verification
        self.trouble = Trouble()

    def start(self) -> None:
        """Start the worker. Its first pass is a walk, unless the saved live set is still valid."""
        saved, checkpoint = self.live_set.restore() or (None, None)
        if saved:
            self._regular.verification = Verification(*saved.verification)
            history = WalkHistory(*saved.history)
            if self.live_set.has_missed_rows:  # some may have replaced others
                history = history._replace(removed_at=min(history.removed_at, saved.at))
            self._set_period()
            self._schedule.resume(time.monotonic(), history, time.time() - time.monotonic())
            self.passes.unsearched = set(self.live_set.baseline.results)
        if self.live_set.walks.interrupted:
            self.backlog.add(AuditWork.WALK)
        self.checkpoint.restore(checkpoint)
        if self._cluster.size > 1 or self._config().cluster.seeds:
            self._members_deadline = time.monotonic() + MEMBERS_TIMEOUT_S
        super().start()
        self._group.loop("worker", self._step, wakes_on=[self.backlog.changes])
        self._group.loop("watch", self._watch)

    def progress(self) -> str:
        """Return the phase of the running pass."""
        return self.passes.phase and f"{self.passes.phase}: {self.passes.done} of {self.passes.total}"

    def problems(self) -> list[Problem]:
        """Report that the counts lack blocks. That outlasts the return of their branch, until the next walk."""
        text = "some content was unreadable during the last audit, so its copies are not counted yet"
        return [Problem("degraded", text)] if self.passes.gaps else []

    def stop(self) -> None:
        """Interrupt the current pass. The next start begins a new one, which finds the work already done."""
        super().stop()
        self._requests.close()
        self.live_set.close()

    # --- changes -------------------------------------------------------------------------------------

    def members_changed(self) -> None:
        """Schedule a comparison after a change of the placement, or of who can be reached."""
        self.resync.reset_backoff()
        self._schedule.members_changed(time.monotonic(), self.passes.owes_sweep)
        self.backlog.hurry()
        if self._cluster.is_draining:
            self.passes.suspect_written_shards()  # for the blocks without a known pin
            self.horizon.request()

    def disks_changed(self) -> None:
        """Schedule a comparison after local blocks have appeared or vanished, as when a disk returns or fails."""
        self.backlog.suspect.update(range(SHARDS))
        self.members_changed()

    def pins_changed(self, pins: list[Pin]) -> None:
        """Schedule work for new or changed records."""
        now = time.monotonic()
        self._maps.expect(pins)
        are_queued = self.live_set.queue_pins(pins)
        if any(pin.removed for pin in pins):
            self._schedule.pins_removed(now)
        if not all(pin.removed for pin in pins):
            self._schedule.pins_added(now, are_queued)
        self.backlog.changes.notify()

    def _lost_on_peer(self, shards: set[int], lost: set[int]) -> None:
        """Open blocks may explain why a peer misses some in `shards`, unless it says that they are `lost`."""
        open = (self.live_set.baseline.open_shards | self._stripe_index.baseline.open_shards) & shards - lost
        self.backlog.stripes |= shards - open
        self.backlog.open_stripes |= open
        if counted := self.diff.counted_among(shards):
            self.backlog.compare_again(counted - open, counted & open)

    def _on_healed(self, block: Multihash, is_replaced: bool) -> None:
        if is_replaced:  # it was written like a replica, and so may share a disk with another block of its stripe
            self.backlog.stripe_blocks.add(block)
            self.backlog.changes.notify()
        else:
            self.backlog.blocks_lost(self._local.store.take_changed_shards() | {shard_of(block)}, RECHECK_S)

    def _find_lost_pins(self) -> None:
        self._lost_pin_finder.set_lost(lost := self.diff.lost | self.stripes.lost)
        self._schedule.note_losses(time.monotonic(), lost.keys())
        if lost:
            self.backlog.changes.notify()

    # --- requests ------------------------------------------------------------------------------------

    def run(self, is_dry: bool = False, is_walk: bool = True, empty_until_ms: int = 0) -> AuditRequest:
        """Request a pass that lists the disks, as `Passes.run` describes. The caller waits for its `done`."""
        self.resync.reset_backoff()
        return self._requests.submit(AuditRequest(is_dry, is_walk, empty_until_ms=empty_until_ms))

    def retry_collection(self) -> None:
        """Find out whether garbage collection is still blocked."""
        if not self.passes.owes_sweep:
            self._update_blocker()
        elif self.live_set.is_indexed:
            self.backlog.add(AuditWork.WALK)
        else:
            self.run()

    def find_sole_replicas(self) -> AuditRequest:
        """Request a search for blocks that no other member has; the caller waits for the request's `done`."""
        return self._requests.submit(AuditRequest(is_dry=True, is_walk=False, is_stop_check=True))

    def count_removals(self, timeout_s: float) -> None:
        """Wait until `report.waiting` includes all removals, unless a walk takes longer than `timeout_s`."""
        end = time.monotonic() + timeout_s
        if self._schedule.hurry_removals(time.monotonic(), timeout_s):
            self.backlog.changes.notify()
            while not self.covers_removals and time.monotonic() < end:
                green.sleep(REMOVALS_POLL_S)

    # --- results of all parts ------------------------------------------------------------------------

    @property
    def report(self) -> AuditReport:
        """The report of the running walk, or else of the last one."""
        return self.passes.report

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
        return self.passes.last_end is not None

    @property
    def missing_shards(self) -> str:
        """The shards in which this node misses blocks, for HEALTH. The members that count them then count again."""
        return format_shards(self.stripes.missing_shards.union(self.resync.queue.missing_shards))

    @property
    def lost_shards(self) -> str:
        """Those of them in which it may miss more than the blocks of recent writes."""
        replicas = set(self.resync.queue.missing_shards) - self.live_set.baseline.results.keys()
        return format_shards(replicas | self.stripes.lost_shards)

    @property
    def surplus(self) -> Amount:
        """Local blocks that belong on other nodes, and could not be removed at the last try."""
        return self.diff.surplus.plus(*self.stripes.surplus)

    @property
    def lost_pins(self) -> list[DamagedPin]:
        """The pins that reference lost blocks for which this node is responsible, unless that is in doubt."""
        pins = self._lost_pin_finder.pins
        if not pins or not (self.diff.counts.lost_blocks or self.stripes.counts.lost):
            return []
        return [] if any(it.unconfirmed_losses(with_removed=False) for it in (self.diff, self.stripes)) else pins

    @property
    def is_drained(self) -> bool:
        """Whether this node is draining and all its blocks have reached their new owners."""
        if not self._cluster.membership.me.drains:  # the common case needs no placement, which may not exist yet
            return False
        is_compared = self._schedule.covers_membership and self.stripes.covers_membership
        # If all other members are dead or draining, there is no owner: nothing counts as surplus, yet nothing has
        # moved.
        is_owned = bool(self._cluster.order(0))
        knows_blocks = self.horizon.covers_placement and not self.drain_obstacle
        return is_owned and is_compared and knows_blocks and not self.surplus.blocks

    @property
    def drain_obstacle(self) -> str:
        """What a drain waits for because the blocks that it would leave behind may be needed, or an empty string."""
        horizon = self.horizon
        if not horizon.covers_placement:
            return horizon.waits_for
        if horizon.unsynced and self.diff.waiting.blocks:
            names = ", ".join(horizon.unsynced)
            return f"the pins of {names}, which may need blocks here; forget a dead member only if it is gone for good"
        if self.live_set.has_gaps and self.diff.waiting.blocks:
            return "roots that cannot be read, and may need blocks of this node; see `p2pfs-cli status`"
        return ""

    def time_left_s(self, blocks: AuditCounts, stripes: StripeCounts) -> float:
        """Estimate the repair that these counts of this node call for. Until its speed is known, `rate` stands in."""
        rate = self._config().repair.rate
        return max(
            self._fetches.left_s(blocks.missing_blocks) or blocks.missing_bytes / rate,
            self._rebuilds.left_s(stripes.read_bytes) or stripes.read_bytes / rate,
        )

    # --- the worker ----------------------------------------------------------------------------------

    def _set_period(self) -> None:
        period_s = min(MAX_WALK_PAUSE_S, self._config().storage.gc_grace)
        self._schedule.period_s = period_s if self.live_set.is_indexed else 0.0

    def _watch(self) -> float:
        """Bring the walk for removed pins forward if their blocks may be what is missing or in the way."""
        cluster, blocks, stripes = self._cluster, self.diff.counts, self.stripes.counts
        self._fetches.note(time.monotonic(), blocks.missing_blocks, self.resync.fetched_blocks)
        self._rebuilds.note(time.monotonic(), stripes.read_bytes)
        unrepaired = blocks.below_blocks + blocks.missing_blocks + self.diff.surplus.blocks * (not cluster.away)
        unrepaired += stripes.degraded + stripes.at_risk + len(self.stripes.missing_shards)
        can_repair = self._schedule.covers_membership and not cluster.missing_members()
        self.trouble.note_repair(unrepaired if can_repair and self._schedule.period_s else 0, self.diff.live.blocks)
        stuck_peers = self._loss_watch.stuck
        self.stripes.recheck(set().union(*stuck_peers.values()))
        others = blocks.lost_blocks + blocks.silent_blocks + stripes.lost + stripes.unreachable + len(stuck_peers)
        others += self.live_set.has_gaps + sum(bool(it.is_full or it.full_disks) for it in cluster.members())
        needs_walk = self.trouble.needs_walk(time.monotonic(), others, not self.covers_removals)
        drains = cluster.membership.me.drains or any(it.mode == DRAINING for it in self._disks.disks[1:])
        if needs_walk or drains or not self._schedule.period_s:
            self.backlog.removals_matter()
        if self.has_compared and self.live_set.blocks is None:  # another worker has found the index damaged
            self.backlog.add(AuditWork.COMPARE)
        if self._disks.sleep.is_enabled and self._regular.due_at <= time.monotonic():  # the window has opened
            self.backlog.changes.notify()
        self._update_blocker()
        return SAMPLE_S

    def _update_blocker(self) -> None:
        if self.report.gc_blocker and not self.passes.owes_sweep and not self.passes.phase:
            self.report.gc_blocker = self.passes.gc.blocker()

    def _step(self) -> green.Pause:
        self._set_period()
        now, wait_s = time.monotonic(), 0.0
        check_at = self._regular.due_at if self.has_compared else math.inf
        try:
            if not self.has_compared and now < self._members_deadline and not self._cluster.has_gossiped:
                wait_s = MEMBERS_POLL_S
            elif self.checkpoint.is_resuming:
                wait_s = self._resume()
            elif now >= self.checkpoint.due_at:
                self.checkpoint.save()
            elif self._requests:
                self._requests.serve(self._serve)
            elif now >= check_at:
                self._regular.run()
            elif (work := self._schedule.next(now)) is not None:
                self._run_pass(work)
            elif self.has_compared and self.resync.take_refill():
                self._run_pass(AuditWork.RECHECK)
            else:
                wait_s = min(self._schedule.wait_s(now), check_at - now)
                wait_s = min(wait_s, self.checkpoint.due_at - now, math.inf if self._save(now) else SAVE_S)
        finally:
            self.passes.phase = ""
        if wait_s:
            return green.Idle(max_s=wait_s)
        self._local.changes.notify()  # the pass has left work for others, perhaps after its last job
        self.resync.wake()
        return 0.0

    def _missing_among(self, blocks: Sequence[Multihash]) -> list[LiveBlock]:
        def look_up() -> list[LiveBlock]:
            live, here = self.live_set.look_up(blocks), self._local.indexed(blocks)
            absent = (live[it] for it in blocks if it in live and it not in here)
            return [it for it in absent if AuditAction.FETCH in decide(placement(shard_of(it.block)), it, False)]

        placement = self.diff.placement_lookup()
        return self._local.run(look_up)

    def _run_pass(self, work: AuditWork) -> None:
        if self.has_compared:
            self.passes.run(work)
        elif self.live_set.is_indexed and not self.live_set.is_outdated:  # repair does not wait for a walk that is due
            self.passes.run(AuditWork.COMPARE)
        else:
            self.passes.run(work, is_listing=self._local.usage().blocks <= MAX_LISTED_AT_START)

    def _resume(self) -> float:
        if any(it.is_starting for it in self._disks.disks):
            return MEMBERS_POLL_S
        self.checkpoint.resume()
        return 0.0

    def _save(self, now: float) -> bool:
        """Save the live set if it is complete. Returns False if this must be tried again soon."""
        if self.report.unreadable:
            return True
        history, verification = self._schedule.history(time.time() - now), self._regular.verification
        state = SavedAudit(verification[:], history[:], time.time())
        is_new, self._saved_verification = verification != self._saved_verification, verification
        return self.live_set.save_if_due(now, self._schedule.covers_pins_up_to, state, is_new)

    def _serve(self, request: AuditRequest) -> AuditReport:
        if not request.is_stop_check:
            work = AuditWork.WALK if request.is_walk else AuditWork.COMPARE
            self.backlog.checks_files = True
            return self.passes.run(work, request.is_dry, True, request.empty_until_ms)
        try:
            return self._search_sole_replicas()
        except LiveIndexLost:
            self.passes.run(AuditWork.WALK, is_dry=True)
            return self._search_sole_replicas()

    def _search_sole_replicas(self) -> AuditReport:
        if self.live_set.blocks is None or self.live_set.is_outdated or not self.passes.check_new_pins():
            self.passes.run(AuditWork.WALK, is_dry=True)
        assert self.live_set.blocks is not None
        report = AuditReport(unreadable=self.report.unreadable)
        sole_replicas: dict[Multihash, LiveBlock] = {}
        self.passes.begin_phase("ask", SHARDS)
        batches = self.diff.sole_replicas(self.live_set.blocks, self.passes.progress)
        for live_blocks in itertools.chain(batches, self.stripes.needed_here()):
            report.sole_replicas = report.sole_replicas.plus(len(live_blocks), sum(live.size for live in live_blocks))
            if len(sole_replicas) < MAX_SEARCH_BLOCKS:
                sole_replicas.update((live.block, live) for live in live_blocks)
        if sole_replicas:
            with self._buffers.buffer() as view:
                report.affected_pins = self._lost_pin_finder.search(view, sole_replicas)
        return report
