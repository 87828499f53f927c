"""Compares the blocks on this disk with the live set, to find missing, surplus and under-replicated blocks.

The result for each shard is kept with what it depended on, so that a pass compares only the shards that have changed.
Of a shard with a baseline, it compares only the open blocks.
"""

import collections
import dataclasses
import functools
import itertools
import operator
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.own_disks import PresentDisks
from p2pfs.content.stripes.map_loader import MapLoader
from p2pfs.disks.index.audit_baseline import Baseline, Checked
from p2pfs.disks.index.live_block import CodedBlocks, LiveBlock, Proposal
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.placement import SHARDS
from p2pfs.repair.audit.affected_shards import Conditions
from p2pfs.repair.audit.audit_counts import EMPTY, UNKNOWN, AuditCounts, total
from p2pfs.repair.audit.audit_report import AuditReport
from p2pfs.repair.audit.block_decisions import ShardView, is_counter
from p2pfs.repair.audit.compare_shard import Comparison, LiveBlocks, checksum, compare
from p2pfs.repair.audit.replica_count import count_replicas, sole_replicas
from p2pfs.repair.audit.shard_result import MAX_LOST, ShardResult, amount
from p2pfs.repair.garbage_collection import GcResult
from p2pfs.repair.removal_rule import Hold
from p2pfs.repair.remover import Remover
from p2pfs.repair.resync_queue import ZERO_AMOUNT, Amount, ResyncQueue

BATCH_SIZE = 1024
"""The number of blocks to gather before querying the other members."""
JOB_SHARDS = 64
JOB_BLOCKS = 4096
"""A native job ends after this many shards or blocks."""
RECHECK_BLOCKS = 100_000
"""About how many blocks one pass checks again. A longer pass, and the pause after it, would leave repair idle."""
MAX_LOST_TOTAL = 50_000


class _Part(NamedTuple):
    """Blocks of one shard that were compared with the disk. Asking the members completes the result."""

    result: ShardResult
    comparison: Comparison | None = None
    """None if the result is from the baseline."""


class _Compared(NamedTuple):
    shard: int
    main: _Part
    """All blocks but the open ones."""
    open: _Part | None
    coded: CodedBlocks | None
    """None if the live set of the shard has not changed."""


class _Job(NamedTuple):
    """The inputs of a comparison, which runs in a native thread."""

    live_set: LiveBlocks
    placement: Callable[[int], ShardView]
    conditions: Conditions
    layout: str
    is_listing: bool


class DiskDiff:
    """The results of the latest comparison of each shard. Missing blocks go to the resync queue."""

    def __init__(
        self, local: LocalStore, cluster: Cluster, queue: ResyncQueue, maps: MapLoader, remover: Remover,
        baseline: Baseline, layout: Callable[[], str] = str, present_disks: Callable[[], PresentDisks] = frozenset,
        may_be_removed: Callable[[Iterable[Multihash]], bool] = lambda blocks: False,
        rebuildable: Callable[[list[Multihash]], set[Multihash]] = lambda blocks: set(),
    ) -> None:
        self._local = local
        self._cluster = cluster
        self._queue = queue
        self._maps = maps
        self._remover = remover
        self._baseline = baseline
        self._layout = layout
        self._present_disks = present_disks
        self._may_be_removed = may_be_removed
        self._rebuildable = rebuildable
        self._results: dict[int, ShardResult] = {}
        """A shard that has no live and no local block has none, and costs nothing."""
        self._uncompared = set(range(SHARDS))
        self._total = AuditCounts()
        self._troubled: set[int] = set()
        """The shards with lost, surplus or repairable blocks."""
        self._last_rechecked = 0

    def _set_result(self, shard: int, result: ShardResult | None) -> None:
        if old := self._results.pop(shard, None):
            self._total = AuditCounts._make(map(operator.sub, self._total, old.counts))
        self._troubled.discard(shard)
        if result:
            self._results[shard], self._total = result, total([self._total, result.counts])
            if result.counts.lost_blocks or result.surplus.blocks or result.is_repairable:
                self._troubled.add(shard)

    def _troubles(self) -> list[ShardResult]:
        return [self._results[it] for it in self._troubled]

    @property
    def counts(self) -> AuditCounts:
        """Statistics of the blocks that this node is responsible for, and of those it still has to fetch."""
        missing, displaced = self._queue.missing, self._queue.displaced
        unconfirmed = total([it.counts for it in self.unconfirmed_losses()])
        return self._total._replace(
            lost_blocks=self._total.lost_blocks - unconfirmed.lost_blocks,
            lost_bytes=self._total.lost_bytes - unconfirmed.lost_bytes,
            silent_blocks=self._total.silent_blocks + unconfirmed.lost_blocks,
            silent_bytes=self._total.silent_bytes + unconfirmed.lost_bytes,
            missing_blocks=missing.blocks - displaced.blocks, missing_bytes=missing.bytes - displaced.bytes,
            displaced_blocks=displaced.blocks, displaced_bytes=displaced.bytes,
        )

    def unconfirmed_losses(self, with_removed: bool = True) -> list[ShardResult]:
        """Return the results whose lost blocks may be on a disk that has arrived since, or removed content."""
        if not self._total.lost_blocks:
            return []
        present, may_be_removed = self._present_disks(), self._may_be_removed
        return [
            it for it in self._troubles() if it.lost_with is not None
            if not present <= it.lost_with or (with_removed and may_be_removed(live.block for live in it.lost))
        ]

    @property
    def shards(self) -> str:
        """The `ShardResult.state` of each shard."""
        states = dict.fromkeys(self._uncompared, UNKNOWN) | {shard: it.state for shard, it in self._results.items()}
        return "".join(states.get(it, EMPTY) for it in range(SHARDS))

    @property
    def surplus(self) -> Amount:
        """Local blocks that belong on other nodes, which did not confirm having them when last asked."""
        return _sum([it.surplus for it in self._troubles()])

    @property
    def missing_by_owner(self) -> Counter[str]:
        """The number of surplus blocks that each owner is missing, by member id."""
        return sum((it.missing_by_owner for it in self._troubles() if it.missing_by_owner), Counter())

    @property
    def lost(self) -> dict[Multihash, LiveBlock]:
        """The blocks that this node is responsible for and that no member has."""
        groups = [it.lost for it in self._troubles() if it.lost]
        return {live.block: live for it in groups for live in it[: max(1, MAX_LOST_TOTAL // len(groups))]}

    @property
    def live(self) -> Amount:
        """The cluster's live blocks."""
        return _sum([it.live for it in self._results.values()])

    @property
    def waiting(self) -> Amount:
        """Local blocks that no live pin refers to, as of each shard's last comparison."""
        return _sum([it.waiting for it in self._results.values()])

    def in_order(self, shards: Iterable[int]) -> dict[int, Checked]:
        """Return a baseline for those of the shards in which every replica is on its owners."""
        placement, conditions = self.placement_lookup(), self._conditions()
        regular = (self._results.keys() & shards) - self._troubled - self._uncompared - self._queue.incomplete_shards
        return {
            shard: Checked(it.encode()) for shard in regular
            if not (it := self._results[shard]).needs_compare and it.holds_under(placement(shard), conditions)
        }

    # --- which shards to compare -----------------------------------------------------------------------

    @property
    def to_recheck(self) -> list[int]:
        """The shards with missing, surplus or repairable blocks. A member's return brings those that wait for it."""
        due = {shard for shard in self._troubled if not self._results[shard].waits_only_for(self._cluster.away)}
        return sorted(due.union(self._queue.missing_shards))

    def next_to_recheck(self) -> list[int]:
        """Return those of them whose turn it is."""
        shards, blocks = [], 0
        for shard in sorted(self.to_recheck, key=lambda it: (it - self._last_rechecked - 1) % SHARDS):
            if blocks < RECHECK_BLOCKS:
                shards.append(shard)
                blocks += self._results[shard].compared if shard in self._results else 0
        self._last_rechecked = shards[-1] if shards else 0
        return shards

    @property
    def repinned(self) -> set[int]:
        """See `ShardResult.is_repinned`."""
        return {shard for shard, it in self._results.items() if it.is_repinned}

    def with_waiting(self) -> set[int]:
        """Return the shards with local blocks that no live pin refers to."""
        return {shard for shard, it in self._results.items() if it.waiting.blocks}

    def with_garbage(self, cutoff_ns: int) -> set[int]:
        """Return the shards with garbage that was last renewed by `cutoff_ns`."""
        return {
            shard for shard, it in self._results.items()
            if it.oldest_garbage_ns is not None and it.oldest_garbage_ns <= cutoff_ns
        }

    def counted_among(self, shards: Iterable[int]) -> set[int]:
        """Return those of the shards whose replicas this node counts."""
        placement = self.placement_lookup()
        known = self._results.keys() | self._baseline.results.keys()
        return {shard for shard in known.intersection(shards) if is_counter(placement(shard))}

    def outdated(self) -> set[int]:
        """Return the shards that were never compared, or whose result a change of the membership has invalidated.

        Shards with replicas that are missing or not on their owners depend on all members, so they are always included.
        """
        results, placement, conditions = dict(self._results), self.placement_lookup(), self._conditions()
        changed = self._local.run(lambda: {
            shard for shard, it in results.items()
            if it.needs_compare or it.surplus.blocks or not it.holds_under(placement(shard), conditions)
        })
        changed.update(self.repinned if conditions.is_draining else ())
        return changed | self._uncompared | self._queue.incomplete_shards

    def _conditions(self) -> Conditions:
        return Conditions(frozenset(it.id for it in self._cluster.members() if it.fault), self._cluster.is_draining)

    def placement_lookup(self) -> Callable[[int], ShardView]:
        """Return a function that gives this node's current placement for a shard. Native threads may call it."""
        cluster = self._cluster
        reachable = frozenset(member.id for member in cluster.members() if member.is_reachable)
        max_replicas = cluster.cap_replicas(1 << 16)
        members, away = sum(not member.drains for member in cluster.members()), cluster.away
        return functools.cache(
            lambda shard: ShardView(cluster.id, cluster.order(shard), reachable, max_replicas, members, away)
        )

    # --- comparisons -----------------------------------------------------------------------------------

    def compare(
        self, live_set: LiveBlocks, shards: Sequence[int], report: AuditReport, gc_result: GcResult,
        progress: Callable[[int], None], is_listing: bool = False, if_changed: Collection[int] = (),
    ) -> None:
        """Compare these shards, adding garbage to `gc_result`. `progress` is called with the number of shards done.

        The local blocks come from the block index, or from the disks with `is_listing` and during a drain. Those shards
        that are in `if_changed` are skipped if they have exactly the expected blocks.
        """
        # A shard that was empty has no result, but may have a baseline, which must not hide its new blocks.
        expected = {shard: old.checksum if (old := self._results.get(shard)) else None for shard in if_changed}
        pending = collections.deque(self._queue.rotate(self._without_empty(live_set, set(shards), is_listing)))
        batch: list[_Compared] = []
        size, present, layouts = 0, self._present_disks(), set[str]()
        while pending:
            conditions = self._conditions()
            job = _Job(
                live_set, self.placement_lookup(), conditions, self._layout(), is_listing or conditions.is_draining
            )
            layouts.add(job.layout)
            compared = self._local.run(self._compare_some, job, pending, expected)
            self._maps.sync({it.shard: it.coded for it in compared if it.coded is not None})
            for it in compared:
                size += self._act_on(it, report, gc_result)
            batch += compared
            if size >= BATCH_SIZE or not pending:
                given_up = self._finish(batch, layouts, present, "check" if is_listing else "index")
                report.given_up = report.given_up.plus(*given_up)
                batch, size, layouts = [], 0, set()
            progress(len(shards) - len(pending))

    def _without_empty(self, live_set: LiveBlocks, shards: set[int], is_listing: bool) -> set[int]:
        """Finish the shards that have no live and no local block, and return the others."""
        if not shards:
            return shards
        is_listing |= self._cluster.is_draining

        def find_empty() -> set[int]:
            unused = shards - live_set.shards()
            return unused and unused - self._local.store.occupied_shards(is_listing)

        empty = self._local.run(find_empty)
        self._maps.sync_empty(empty, emptied := empty & self._results.keys())
        self._uncompared -= empty
        for shard in emptied:
            self._set_result(shard, None)
        for shard in empty & self._queue.incomplete_shards:  # a promoted block may be in a shard without a result
            self._queue.replace(shard, [])
        return shards - empty

    def _compare_some(
        self, job: _Job, pending: collections.deque[int], expected: Mapping[int, int | None]
    ) -> list[_Compared]:
        """Take some shards from `pending` and compare them. Runs in a native thread."""
        results, size, store = [], 0, self._local.store
        for _ in range(min(JOB_SHARDS, len(pending))):
            if size >= JOB_BLOCKS:
                break
            shard, on_disk = pending.popleft(), None
            if job.is_listing or shard in expected:
                size += len(on_disk := set(store.iterate(shard)) if job.is_listing else store.indexed(shard))
                if expected.get(shard) == checksum(on_disk):
                    continue
                self._baseline.invalidate([shard])
            results.append(compared := self._compare_shard(job, shard, on_disk))
            size += compared.main.result.compared + (compared.open.result.compared if compared.open else 0)
        return results

    def _compare_shard(self, job: _Job, shard: int, on_disk: set[Multihash] | None) -> _Compared:
        baseline, store, view = self._baseline, self._local.store, job.placement(shard)
        open = job.live_set.look_up(keys) if (keys := baseline.open_keys(shard)) else {}
        if len(open) < len(keys):  # a key is damaged
            baseline.invalidate([shard])
        is_unchanged = shard in baseline.results
        opened = self._compare_blocks(open, job.placement, job.conditions) if open else {}
        if known := baseline.result(shard, job.layout, functools.partial(ShardResult.decode, view, job.conditions)):
            return _Compared(shard, _Part(known), opened.get(shard), None)
        live, on_disk = job.live_set.shard(shard), (store.indexed(shard) if on_disk is None else on_disk) - open.keys()
        for block in open:
            live.pop(block, None)
        comparison = compare(store, live, on_disk, job.placement, job.is_listing)
        if comparison.missing or comparison.surplus:  # blocks will move, so the old layout would need repair too
            baseline.invalidate([shard])
        main = _Part(ShardResult.of(view, job.conditions, live, on_disk, comparison), comparison)
        coded = None if is_unchanged else CodedBlocks.among([*live.values(), *open.values()])
        return _Compared(shard, main, opened.get(shard), coded)

    def _compare_blocks(
        self, live_blocks: Mapping[Multihash, LiveBlock], placement: Callable[[int], ShardView], conditions: Conditions
    ) -> dict[int, _Part]:
        """Compare only these blocks, by shard. Runs in a native thread."""
        store, indexed = self._local.store, None if conditions.is_draining else self._local.indexed
        present = indexed(live_blocks) if indexed else set(filter(store.has, live_blocks))
        parts = {}
        for shard, blocks in itertools.groupby(sorted(live_blocks, key=shard_of), shard_of):
            on_disk = present.intersection(live := {it: live_blocks[it] for it in blocks})
            comparison = compare(store, live, on_disk, placement, is_listed=not indexed)
            parts[shard] = _Part(ShardResult.of(placement(shard), conditions, live, on_disk, comparison), comparison)
        return parts

    def _act_on(self, compared: _Compared, report: AuditReport, gc_result: GcResult) -> int:
        """Pass on the missing blocks and the garbage. Returns about how many blocks the members must be asked."""
        comparisons = [it.comparison for it in (compared.main, compared.open) if it and it.comparison]
        self._queue.replace(compared.shard, [live for it in comparisons for live in self._to_fetch(it)])
        for it in comparisons:
            report.waiting = report.waiting.plus(*amount(live.size for live in it.retained))
            gc_result.add(it.garbage)
            # After a large `rm` few queries are due, and these would pile up in memory.
            for blocks in (it.missing, it.garbage, it.retained):
                blocks.clear()
        return sum(sum(len(group.blocks) for group in it.counted) + len(it.surplus) for it in comparisons)

    def _to_fetch(self, comparison: Comparison) -> list[LiveBlock]:
        # Fetch nothing onto a failed disk. As with a dead node, others take over its shards after `out_after`.
        return [] if self._cluster.has_disk_fault else comparison.missing

    def _finish(self, batch: list[_Compared], layouts: set[str], present: PresentDisks, mode: str) -> Amount:
        """Record the results of shards that were compared under these layouts. Returns what was dropped."""
        gone = self._query_members({it.shard: it.main for it in batch}, present, mode)
        gone = gone.plus(*self._query_members({it.shard: it.open for it in batch if it.open}, present, mode))
        layout = self._layout()
        for shard, (main, comparison), open, _ in batch:
            if comparison and layouts == {layout} and not main.is_repairable and shard in self._baseline.results:
                self._baseline.interim[shard] = layout, dataclasses.replace(main, compared=0)
            self._set_result(shard, main.plus(open.result) if open else main)
            self._uncompared.discard(shard)
        return gone

    def _query_members(self, parts: Mapping[int, _Part], present: PresentDisks, mode: str) -> Amount:
        """Count the replicas on other members, and drop the surplus blocks that they hold. Returns their amount."""
        placement, conditions = self.placement_lookup(), self._conditions()
        comparisons = {shard: it.comparison for shard, it in parts.items() if it.comparison}
        groups = [group for it in comparisons.values() for group in it.counted]
        rebuildable = self._rebuildable if self._maps.is_loaded else set  # they are counted again soon
        counted = count_replicas(self._cluster, placement, groups, mode, rebuildable)
        most_lost = min(MAX_LOST, max(1, MAX_LOST_TOTAL // (1 + len(self._troubled))))
        for shard in comparisons:
            result = parts[shard].result
            result.counts, result.is_repairable = counted.counts.get(shard, result.counts), shard in counted.repairable
            # It may have been compared and counted under different memberships.
            result.needs_compare = shard in counted.degraded or not result.holds_under(placement(shard), conditions)
        for live in counted.lost:
            if len((result := parts[shard_of(live.block)].result).lost) < most_lost:
                result.lost, result.lost_with = (*result.lost, live), present
        return self._drop_surplus([live for it in comparisons.values() for live in it.surplus], parts)

    def _drop_surplus(self, surplus: list[LiveBlock], parts: Mapping[int, _Part]) -> Amount:
        """Record the blocks that have to wait, and return the amount of those that are gone."""
        gone, kept = ZERO_AMOUNT, self._remover.remove([Proposal(it.block) for it in surplus])
        for live in surplus:
            result, hold = parts[shard_of(live.block)].result, kept.holds.get(Proposal(live.block))
            if hold is None:
                gone = gone.plus(1, live.size)
                result.checksum -= checksum([live.block])
            elif hold is not Hold.NEEDED:
                result.surplus = result.surplus.plus(1, live.size)
                result.missing_by_owner = result.missing_by_owner or Counter()
                result.missing_by_owner.update(kept.lacking.get(live.block, ()))
        return gone

    def sole_replicas(self, live_set: LiveBlocks, progress: Callable[[int], None]) -> Iterator[list[LiveBlock]]:
        """Yield batches of local live blocks that no other member reports having. This lists the disks."""
        pending = collections.deque(sorted(self._local.run(live_set.shards)))
        while pending:
            yield sole_replicas(self._cluster, self._local.run(_local_live_blocks, self._local, live_set, pending))
            progress(SHARDS - len(pending))

    def add(self, live_blocks: dict[Multihash, LiveBlock]) -> None:
        """Compare blocks that became live after the last comparison."""
        self._maps.add(CodedBlocks.among(live_blocks.values()))
        placement, conditions, present = self.placement_lookup(), self._conditions(), self._present_disks()
        parts = self._local.run(self._compare_blocks, live_blocks, placement, conditions)
        self._queue.add(live for it in parts.values() if it.comparison for live in self._to_fetch(it.comparison))
        # Drop surplus right away, or each new branch would keep a draining node undrained until the next comparison.
        self._query_members(parts, present, "index")
        for shard, (new, _) in parts.items():
            self._set_result(shard, (self._results.get(shard) or ShardResult(new.view, new.conditions)).plus(new))


def _local_live_blocks(local: LocalStore, live_set: LiveBlocks, pending: collections.deque[int]) -> list[LiveBlock]:
    """Take some shards from `pending`, and return their live blocks that are on this node. Runs in a native thread."""
    found: list[LiveBlock] = []
    while pending and len(found) < BATCH_SIZE:
        live = live_set.shard(shard := pending.popleft())
        found += (live[block] for block in local.store.iterate(shard) if block in live and live[block].replicas)
    return found


def _sum(amounts: list[Amount]) -> Amount:
    return Amount(sum(it.blocks for it in amounts), sum(it.bytes for it in amounts))
