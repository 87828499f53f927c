"""Checks the live stripes, singly or by shard, whenever something has changed for them (docs/internals/PARITY.md).

Every node checks its own blocks against its block index. A stripe's coordinator also asks where all its blocks are,
counts it, and queues its repair. A node that misses a block says so in HEALTH, which makes the coordinator look.

This is only the schedule. A check that comes late delays a repair or a removal, but makes none unsafe: the remover
reads its own view (docs/internals/REMOVAL.md).
"""

import contextlib
import copy
import functools
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.base.rate_limit import pause_after
from p2pfs.cluster.own_disks import has_all_members, is_short_of_space, layout_of, present_disks
from p2pfs.config import Config
from p2pfs.content.block_leases import interval_s
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.rules.decisions import total_counts
from p2pfs.content.stripes.rules.placement import Topology
from p2pfs.content.stripes.rules.survival import survival_of
from p2pfs.disks.index.audit_baseline import Checked
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.index.live_index import LiveIndexLost
from p2pfs.disks.index.stripe_index import IndexedStripe, StripeIndexLost, stripe_id
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.placement import SHARDS
from p2pfs.formats.stripes.status_records import StripeCounts
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.repair.audit.audit_schedule import BASELINE_S, PAUSE_FACTOR, RECHECK_S
from p2pfs.repair.audit.pending_changes import Backlog
from p2pfs.repair.horizon import Horizon
from p2pfs.repair.mark.live_set import LiveSet
from p2pfs.repair.remover import Remover
from p2pfs.repair.repair_pace import RepairPace
from p2pfs.repair.resync_queue import Amount
from p2pfs.repair.stripes.stripe_check import Result, StripeCheck, absent_leaves
from p2pfs.repair.stripes.stripe_mover import LocalView, StripeMover
from p2pfs.repair.stripes.stripe_repair import StripeRepair
from p2pfs.worker import Worker

STEP_S = 0.5
FREE_SPACE_S = 2.0
VERIFY_S = 30.0
BATCH_STRIPES = 256
"""The approximate number of stripes that the members are asked about at once."""
MAX_RECHECK_S = 30.0
"""The limit of the backoff while nothing changes in shards that are not stable."""
RECHECK_STRIPES = 20_000
"""About how many stripes are checked again between two pauses. More would leave repair idle during those."""


class _Shard(NamedTuple):
    """The stripes of a shard that have to be checked."""

    result: Result
    """The saved result of the stripes that the baseline covers, or an empty one."""
    main: list[LocalView] | None
    """Those stripes, or None if the saved result stands for them."""
    open: list[LocalView]
    """The stripes that the baseline does not cover."""


class StripeAudit(Worker):
    """The worker that checks stripes. It is idle in a cluster without erasure-coded content."""

    def __init__(
        self, stripes: StripeStore, backlog: Backlog, live_set: LiveSet, remover: Remover, horizon: Horizon,
        config: Callable[[], Config], pace: RepairPace, on_lost_changed: Callable[[], None],
    ) -> None:
        super().__init__("stripe-audit")
        self._stripes = stripes
        self._here = stripes.here
        self._exchange = stripes.exchange
        self._cluster = stripes.exchange.cluster
        self._backlog = backlog
        self._horizon = horizon
        self._config = config
        self._on_lost_changed = on_lost_changed
        self.repair = StripeRepair(self._exchange, pace, self.recheck_soon)
        self.parts = (self.repair,)
        self._mover = StripeMover(self._exchange, live_set, remover, horizon, pace.throttle)
        self._checker = StripeCheck(self._exchange, backlog, self.repair, self._mover)
        self._live_set, self._baseline = live_set, stripes.here.index.baseline
        self._results: dict[int, Result] = {}
        self._save_at = math.inf
        self._has_damage = False
        """Whether a stripe that is not new has needed work since the start."""
        self._contents: object = None
        self._damaged: set[int] = set()
        """The shards in which this node misses a block of a stripe that is not new."""
        self._is_checking_changes = False
        self._checked_inputs: object = None
        self._rechecked_at, self._recheck_s, self._pause_s = 0.0, RECHECK_S, 0.0
        self._has_checked = False
        self._last_shard = self._last_rechecked = 0
        self._surplus_since = math.inf
        """Since when surplus copies have waited for the horizon to advance."""
        self._checked_horizon = horizon.cutoff_at
        changes = self._here.local.changes, self._cluster.changes
        self._add_loop("worker", self._step, wakes_on=[*changes, backlog.changes])
        self._add_loop("verify", self._verify_index, delay_s=VERIFY_S)
        self._add_loop("free-space", self._free_space, wakes_on=changes)

    def recheck_soon(self) -> None:
        """End the backoff of the shards that are not stable."""
        self._recheck_s = RECHECK_S

    def recheck(self, shards: set[int]) -> None:
        """Check those of the shards that seem in order, although a peer keeps missing a block of their stripes.

        That may be a removed stripe, but the peer would report the loss of a live one no differently.
        """
        in_order = {result.shard for result in self._results.values() if result.counts.stripes and result.is_in_order}
        self._backlog.stripes |= in_order & shards

    def _inputs(self) -> object:
        """Return what the results depend on besides the blocks. When it changes, all shards are checked again."""
        resets = self._here.index.resets
        return self._exchange.topology(), self._here.disks.topology(), self._here.disks.pressures(), resets

    # --- results -------------------------------------------------------------------------------------

    @property
    def is_current(self) -> bool:
        """Whether the counts reflect every change that this node knows of."""
        if not self._stripes.loader.is_loaded:
            return False
        backlog = self._backlog
        changed = backlog.stripes, backlog.open_stripes, backlog.stripe_blocks, self._here.index.has_changes
        is_busy = any(changed) or self._is_checking_changes
        return not self._here.index.is_used or (not is_busy and self._checked_inputs == self._inputs())

    @property
    def covers_membership(self) -> bool:
        """Whether `surplus` is complete, and reflects the current members.

        A drain must not end before that: the blocks of a stripe that is not checked yet, or whose map cannot be read,
        are not in `surplus`, and would leave with the node.
        """
        return self.is_current and not self._stripes.loader.lacks_live_maps

    @property
    def has_checked(self) -> bool:
        """Whether the counts have been complete since the start."""
        self._has_checked = self._has_checked or (self._stripes.loader.is_loaded and not self._here.index.is_used)
        return self._has_checked

    @property
    def counts(self) -> StripeCounts:
        """The state of the stripes that this node coordinates."""
        counts = total_counts(it.counts for it in self._results.values())
        unconfirmed = self.unconfirmed_losses() if counts.lost else 0
        return counts._replace(lost=counts.lost - unconfirmed, unreachable=counts.unreachable + unconfirmed)

    def unconfirmed_losses(self, with_removed: bool = True) -> int:
        """Return the number of lost stripes that a new disk may complete, or that may be removed content."""
        present, may_be_removed = present_disks(self._cluster, self._here.disks), self._backlog.schedule.may_be_removed
        return sum(
            result.counts.lost for result in self._results.values() if result.lost_with is not None
            if not present <= result.lost_with or (with_removed and may_be_removed(live.block for live in result.lost))
        )

    @property
    def counts_by_shard(self) -> dict[int, StripeCounts]:
        """`counts`, for each shard that has stripes."""
        return {shard: it.counts for shard, it in self._results.items() if it.counts.stripes}

    @property
    def surplus(self) -> Amount:
        """Local blocks that belong on other nodes, and cannot be dropped yet."""
        results = self._results.values()
        return Amount(sum(it.surplus_blocks for it in results), sum(it.surplus_bytes for it in results))

    @property
    def temporary_bytes(self) -> int:
        """The size of the local copies of blocks that are also where they belong, and will be dropped."""
        return sum(it.temporary_bytes for it in self._results.values())

    @property
    def missing_shards(self) -> set[int]:
        """The shards of the stripes of which this node misses a block."""
        return {it.shard for it in self._results.values() if it.is_missing_here}

    @property
    def lost_shards(self) -> set[int]:
        """Those of them in which that may not be one of the recently written stripes."""
        return self.missing_shards & self._damaged

    @property
    def lost(self) -> dict[Multihash, LiveBlock]:
        """Leaves that no member has, and that cannot be rebuilt."""
        return {live.block: live for it in self._results.values() for live in it.lost}

    def needed_here(self) -> Iterator[list[LiveBlock]]:
        """Yield the leaves of each live stripe that could not be read without this node. Raises Unready, OSError."""
        if not self._stripes.loader.is_loaded:
            raise errors.Unready("the stripes are still being indexed; try again in a moment")
        topology, me = self._exchange.topology(), self._cluster.id
        shards = sorted(self._here.local.run(self._here.index.occupied_shards))
        while shards:
            stripes = self._here.local.run(self._held_stripes, shards)
            located = self._exchange.locate(topology, stripes)
            for stripe in stripes:
                elsewhere = [
                    {location for location in copies if location.member != me} for copies in located.of(stripe)
                ]
                if survival_of(topology, stripe.policy, elsewhere).disks < 0:
                    yield absent_leaves(stripe, elsewhere)

    def _held_stripes(self, pending: list[int]) -> list[Stripe]:
        """Take some shards from `pending`, and return their live stripes with a block here. Runs in a native thread."""
        stripes: list[Stripe] = []
        while pending and len(stripes) < BATCH_STRIPES:
            stripes += (it.stripe for it in self._here.index.stripes(pending.pop()) if it.is_live)
        return [it for it in stripes if self._here.local.indexed(it.blocks)]

    # --- the worker ----------------------------------------------------------------------------------

    def _step(self) -> green.Pause:
        loader = self._stripes.loader
        loader.check()
        if loader.stale:
            self._backlog.compare_again(_take(loader.stale))
        self._stripes.reader.trim_cache()
        if loader.has_seen_parity or self._here.has_cuts:
            with contextlib.suppress(errors.NoSpace):  # it is tried again
                self._here.record_parity()
        if self._here.index.is_used and loader.is_loaded:
            with contextlib.suppress(StripeIndexLost, LiveIndexLost):  # it is built again, which changes all shards
                self._check_changes()
                if self.is_current and not self._backlog.is_listing:
                    self._backlog.checks_files = False
                self._has_checked = True
                self._recheck()
                self._save_if_due()
        has_rechecks = loader.unreadable or not all(it.is_stable for it in self._results.values())
        if has_rechecks or self._depends_on_peers or not self.is_current:
            return STEP_S
        return green.Idle(STEP_S, min(green.IDLE_S, max(0.0, self._save_at - time.monotonic())))

    @property
    def _depends_on_peers(self) -> bool:
        """Whether to poll, because no signal announces what the members gossip about their disks."""
        return self._stripes.loader.has_seen_parity and self._cluster.size > 1

    def _free_space(self) -> green.Pause:
        """Advance the horizon for surplus copies: at once while space is short, and otherwise for many together."""
        now, patience_s = time.monotonic(), interval_s(self._config().storage.gc_grace)
        if is_short := self._stripes.loader.has_seen_parity and is_short_of_space(self._cluster, self._here.disks):
            patience_s = 0.0
            self._backlog.schedule.space_is_short(now)
            self._backlog.changes.notify()
        is_waiting = any(it.waits_for_stores for it in self._results.values())
        self._surplus_since = min(self._surplus_since, now) if is_waiting else math.inf
        if now >= self._surplus_since + patience_s:
            self._surplus_since = math.inf
            self._horizon.request()
        return FREE_SPACE_S if is_short or is_waiting or self._depends_on_peers else green.Idle(FREE_SPACE_S)

    def _verify_index(self) -> float:
        """Verify a restored index once repair and reads depend on it."""
        if self._here.index.is_used and (
            self._exchange.topology().lacks_disk or not has_all_members(self._cluster) or self._has_damage
        ):
            with contextlib.suppress(StripeIndexLost):
                self._here.local.run(self._here.index.verify)
        return VERIFY_S

    def _check_changes(self) -> None:
        index, run, backlog = self._here.index, self._here.local.run, self._backlog
        self._is_checking_changes = True
        try:
            self._follow_inputs()
            received = self._here.received.take()
            if self._baseline.results and self._layout() != self._baseline.layout:
                backlog.stripe_blocks.include(received)  # under the baseline's layout, they may be surplus
            if backlog.stripe_blocks:
                run(index.touch, backlog.stripe_blocks.take())
            if index.has_changes or backlog.stripes or backlog.open_stripes:
                self._check_backlog()
                for _ in range(0, index.changed_count, BATCH_STRIPES):  # later ones wait, or they could starve the rest
                    if self._checked_inputs == self._inputs():
                        self._check_single(run(index.take_changed, BATCH_STRIPES))
                self._check_backlog()
                self.recheck_soon()
        finally:
            self._is_checking_changes = False

    def _layout(self) -> str:
        return layout_of(self._cluster, self._here.disks)

    def _follow_inputs(self) -> None:
        if (inputs := self._inputs()) == self._checked_inputs:
            return
        if self._layout() == self._baseline.layout:
            self._here.local.run(self._here.index.touch_again)
        before, self._contents = self._contents, self._here.disks.contents()
        if before is not None and before != self._contents:
            self._backlog.stripes.update(self._baseline.results)
        self._backlog.open_stripes.update(self._here.local.run(self._here.index.occupied_shards), self._results)
        self._checked_inputs = inputs

    def _check_backlog(self) -> None:
        run, suspect = self._here.local.run, _take(self._backlog.stripes)
        run(self._baseline.invalidate, suspect)
        self._check(run(self._here.index.take_changed_shards) | suspect | _take(self._backlog.open_stripes))

    def _recheck(self) -> None:
        begin = time.monotonic()
        if self._checked_horizon != self._horizon.cutoff_at:
            self._checked_horizon = self._horizon.cutoff_at
            self.recheck_soon()
        if begin >= self._rechecked_at + max(self._recheck_s, self._pause_s):
            self._recheck_s = min(MAX_RECHECK_S, 2 * self._recheck_s)
            self._stripes.loader.retry()
            unstable = [shard for shard, it in self._results.items() if not it.is_stable]
            self._last_rechecked = self._check_from(self._last_rechecked, unstable, RECHECK_STRIPES)
            self._rechecked_at = time.monotonic()
            self._pause_s = pause_after(self._rechecked_at - begin, PAUSE_FACTOR)

    def _save_if_due(self) -> None:
        """Save the baseline, unless a member is away: the last one is then what its return needs."""
        if time.monotonic() < self._save_at or self._checked_inputs != self._inputs():
            return
        self._save_at = math.inf
        if self._live_set.is_indexed and has_all_members(self._cluster):
            pending = self._backlog.stripes | self._backlog.open_stripes
            self._here.local.run(self._here.index.save_baseline, self._layout(), {
                shard: Checked(it.encode(), it.open) for shard, it in self._results.items()
                if it.open is not None and shard not in pending
            })

    def _check(self, shards: Collection[int]) -> None:
        # Go on where the last check was interrupted: disks that keep filling up would otherwise starve some shards.
        self._last_shard = self._check_from(self._last_shard, shards, math.inf)

    def _check_from(self, last: int, shards: Collection[int], most_stripes: float) -> int:
        """Check shards, going on from the `last` one, and return the new last one."""
        pending, unchecked = sorted(shards, key=lambda it: (it - last) % SHARDS), set(shards)
        try:
            while pending and self._checked_inputs == self._inputs():  # after a change, all shards are checked anyway
                topology, layout = self._exchange.topology(), self._layout()
                batch = self._here.local.run(self._take_shards, topology, layout, pending)
                views = [view for it in batch for view in (it.main or []) + it.open]
                self._record(batch, layout, self._check_batch(topology, views))
                unchecked.difference_update(it.result.shard for it in batch)
                last, most_stripes = batch[-1].result.shard, most_stripes - len(views)
                if most_stripes <= 0:
                    pending, unchecked = [], set()
        finally:
            self._backlog.open_stripes |= unchecked
        return last

    def _take_shards(self, topology: Topology, layout: str, pending: list[int]) -> list[_Shard]:
        """Take some shards from `pending`. Runs in a native thread."""
        taken, stripes = [], list[IndexedStripe]()
        while pending and len(stripes) < BATCH_STRIPES:
            known = self._baseline.result(shard := pending.pop(), layout, functools.partial(Result.decode, shard))
            main, open = self._here.index.take_shard(shard, skips_covered=known is not None)
            taken.append((copy.copy(known) if main is None else Result(shard), main, open))
            stripes += (*(main or ()), *open)
        view = dict(zip(stripes, self._views(topology, stripes), strict=True)).__getitem__
        return [
            _Shard(result, None if main is None else [*map(view, main)], [*map(view, open)])
            for result, main, open in taken
        ]

    def _views(self, topology: Topology, stripes: list[IndexedStripe]) -> list[LocalView]:
        views: list[LocalView] = []
        for first in range(0, len(stripes), BATCH_STRIPES):
            some = stripes[first : first + BATCH_STRIPES]
            self._here.local.store.prefetch([block for it in some for block in it.stripe.contents])
            views += (self._mover.view(topology, it) for it in some)
        return views

    def _record(self, batch: list[_Shard], layout: str, results: Mapping[Stripe, Result]) -> None:
        """Sum up the results by shard, and void the baseline of the shards whose blocks move."""
        moving, has_lost = [], False
        for total, main, open in batch:
            shard = total.shard
            for view in main or ():
                total.add(stripe_id(view.stripe), results[view.stripe])
            if total.is_missing_here:
                self._damaged.add(shard)
            if not total.is_stable or total.has_moved:  # then the baseline's layout would need repair too
                moving.append(shard)
            elif main is not None and shard in self._baseline.results:
                self._baseline.interim[shard] = layout, copy.copy(total)
            for view in open:
                total.add(stripe_id(view.stripe), results[view.stripe])
            if not total.is_missing_here:
                self._damaged.discard(shard)
            has_lost |= bool(self._results.pop(shard, total).lost or total.lost)
            if main != [] or open:
                self._results[shard] = total
        if moving:
            self._has_damage = True
            self._here.local.run(self._baseline.invalidate, moving)
        if has_lost:
            self._on_lost_changed()

    def _check_single(self, stripes: Mapping[IndexedStripe, bool]) -> None:
        """Check stripes without the rest of their shards. Each value says whether the stripe has become live."""
        topology, run, backlog = self._exchange.topology(), self._here.local.run, self._backlog
        try:
            results = self._check_batch(topology, run(self._views, topology, list(stripes)))
        except BaseException:
            backlog.stripes.update(it.stripe.shard for it in stripes)
            raise
        for (stripe, _), is_new in stripes.items():
            id, one, shard = stripe_id(stripe), results[stripe], stripe.shard
            total = self._results.setdefault(shard, Result(shard))
            if is_new:
                total.add(id, one)
            elif one.is_in_order:
                total.add(id, Result(shard, StripeCounts(survival=one.counts.survival)))
            # An old stripe is part of a sum from which it cannot be subtracted.
            if not is_new and not one.is_in_order:
                if one.is_missing_here:
                    self._damaged.add(shard)
                is_open = id in run(self._here.index.open_ids, shard)
                (backlog.open_stripes if is_open else backlog.stripes).add(shard)
            elif one.lost or not (is_new or total.is_in_order):
                backlog.open_stripes.add(shard)

    def _check_batch(self, topology: Topology, views: list[LocalView]) -> dict[Stripe, Result]:
        if has_all_members(self._cluster):
            self._save_at = min(self._save_at, time.monotonic() + BASELINE_S)
        return self._checker.run(topology, views)


def _take(shards: set[int]) -> set[int]:
    taken = set(shards)
    shards.clear()
    return taken
