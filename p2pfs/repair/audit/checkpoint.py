"""Saves what the audit and the rebalancer have found, so that a start checks only what has changed since.

The checkpoint is the baseline of the live index (`disks/index/audit_baseline.py`). It also has the rebalancer's
remaining work, and a stamp of each other index that the results rest on.
"""

import contextlib
import math
import time
from collections.abc import Callable
from typing import Protocol

from p2pfs.cluster.own_disks import has_all_members, layout_of
from p2pfs.content.stripes.components import StripeStore
from p2pfs.disks.index.audit_baseline import Stamp
from p2pfs.disks.index.block_index import BlockIndex
from p2pfs.disks.index.dirty_blocks import DirtyBlocks
from p2pfs.disks.index.live_block import CodedBlocks
from p2pfs.disks.index.live_index import LiveIndexLost
from p2pfs.disks.index.stripe_index import StripeIndexLost
from p2pfs.formats.placement import SHARDS
from p2pfs.repair.audit.audit_schedule import BASELINE_S, AuditWork
from p2pfs.repair.audit.disk_diff import DiskDiff
from p2pfs.repair.audit.pending_changes import Backlog
from p2pfs.repair.mark.live_set import LiveSet, RebalancerWork, SavedCheckpoint

_ALL = frozenset(range(SHARDS))


class Rebalancing(Protocol):
    """The part of `DiskManager` that a checkpoint needs. Nothing here blocks."""

    def remaining_work(self) -> RebalancerWork:
        """Return what is left to do."""

    def resume(self, work: RebalancerWork, changed: DirtyBlocks) -> None:
        """Plan only that work and these changes, if the disks are as they were."""

    def notice_changes(self) -> None:
        """Tell the audit now if the disks have changed."""


class Checkpoint:
    """Only the audit's greenlet uses it, between its passes."""

    def __init__(
        self, stripes: StripeStore, live_set: LiveSet, diff: DiskDiff, backlog: Backlog,
        rebalancer: Callable[[], Rebalancing],
    ) -> None:
        self._cluster, self._disks, self._run = stripes.exchange.cluster, stripes.here.disks, stripes.here.local.run
        self._stripe_index, self._maps = stripes.here.index, stripes.loader
        self._live_set, self._baseline = live_set, live_set.baseline
        self._diff = diff
        self._backlog = backlog
        self._rebalancer = rebalancer
        self.due_at = math.inf
        self._restored: SavedCheckpoint | None = None
        self._demoted: set[int] | None = None
        """The shards in which the index of stripes has lost live maps since. None if it was not restored."""
        self._saved_work: object = None

    # --- at a start ------------------------------------------------------------------------------------

    def restore(self, context: SavedCheckpoint | None) -> None:
        """Open the index of stripes, or remove it if it does not go with this context. This does not yield."""
        self._restored = context
        self._demoted = self._stripe_index.restore(context.stripes if context else None)

    @property
    def is_resuming(self) -> bool:
        """Whether `resume` has yet to say what has changed."""
        return self._restored is not None

    def resume(self) -> None:
        """Find out which results still hold. Call this once the disks are open, and before the first pass."""
        context, changed, contents = self._restored, DirtyBlocks(), self._disks.contents()
        assert context is not None
        self._maps.restored()
        try:
            self._rebalancer().notice_changes()
            self._backlog.suspect.clear()  # the stamps tell more
            removed = self._run(self._removed_since, context.disks)
            # With a dead disk, finding the stripes of each block would only delay their repair.
            (self._backlog.stripes if removed == _ALL else self._backlog.stripe_blocks.shards).update(removed)
            self._resume_maps(context.stripes is not None, changed)
            self._run(self._baseline.invalidate, removed)
        except LiveIndexLost:
            pass  # a walk follows, and all is checked
        else:
            changed.shards |= _ALL - self._baseline.results.keys()
            if contents == self._disks.contents():
                self._rebalancer().resume(context.rebalancer, changed)
        self._restored = None

    def _block_indexes(self) -> dict[str, BlockIndex]:
        return {disk.id: store.index for disk in self._disks.readable() if (store := disk.store)}

    def _removed_since(self, stamps: dict[str, Stamp | None]) -> set[int]:
        indexes, removed = self._block_indexes(), set[int]()
        for id in indexes.keys() | stamps.keys():
            shards = indexes[id].removed_since(stamp) if id in indexes and (stamp := stamps.get(id)) else None
            removed |= _ALL if shards is None else shards
        return removed

    def _resume_maps(self, had_stripes: bool, changed: DirtyBlocks) -> None:
        """Complete the index of stripes, which repair needs first, and add the open blocks to `changed`."""
        live_set, baseline = self._live_set, self._baseline
        self._run(baseline.invalidate, _ALL if had_stripes and self._demoted is None else self._demoted or ())
        if not baseline.results:
            return  # the first pass reads all shards anyway
        for shard in baseline.open_shards & baseline.results.keys():
            live = self._run(lambda it: live_set.look_up(baseline.open_keys(it)), shard)
            self._maps.add(CodedBlocks.among(live.values()))
            changed.update(live)
        occupied = self._run(live_set.shards)
        for shard in occupied - baseline.results.keys():
            self._maps.sync({shard: CodedBlocks.among(self._run(live_set.shard, shard).values())})
        self._maps.sync_empty(set(_ALL - occupied), ())
        self._maps.assume_synced(occupied)

    # --- while the node runs ---------------------------------------------------------------------------

    def schedule(self, work: AuditWork | None = None) -> None:
        """Have it saved soon, because a result has changed; at once after a walk, which has voided many."""
        if self._live_set.is_indexed and has_all_members(self._cluster):
            self.due_at = min(self.due_at, time.monotonic() + BASELINE_S * (work is not AuditWork.WALK))

    def save(self) -> None:
        """Save it, unless a member is away: the last one is then what its return needs."""
        self.due_at = math.inf
        if self._live_set.is_indexed and has_all_members(self._cluster):
            with contextlib.suppress(LiveIndexLost, StripeIndexLost):  # a pass follows
                self._save()

    def _save(self) -> None:
        backlog, layout, resets = self._backlog, layout_of(self._cluster, self._disks), self._stripe_index.resets
        self._run(self._stripe_index.touch, backlog.stripe_blocks.take())
        # The stamps come first: whatever is lost after them shows in them, and what was lost before in the backlog.
        disks = self._run(lambda: {id: index.stamp() for id, index in self._block_indexes().items()})
        stripes = self._run(self._stripe_index.stamp)
        work = self._rebalancer().remaining_work()
        unchecked = backlog.stale | backlog.suspect | self._maps.unreadable_shards
        checked = self._diff.in_order(_ALL - unchecked)
        is_steady = layout == layout_of(self._cluster, self._disks) and resets == self._stripe_index.resets
        if is_steady and self._maps.is_loaded:
            self._run(self._baseline.invalidate, unchecked)
            self._run(self._baseline.save, layout, checked, SavedCheckpoint(disks, stripes, work))
        if work != self._saved_work or not is_steady:
            self._saved_work = work
            self.schedule()
