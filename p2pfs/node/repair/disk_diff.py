"""Compares the blocks on this disk with the live set, to find missing, surplus and under-replicated blocks.

The result for each shard is kept with what it depended on, so that a pass compares only the shards that have changed.
"""

from __future__ import annotations

import collections
import functools
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from p2pfs.core.audit_counts import AuditCounts, total
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.placement import SHARDS
from p2pfs.core.repair.affected_shards import Conditions, duties
from p2pfs.core.repair.block_decisions import CodedBlocks, LiveBlock, ShardView, is_counter
from p2pfs.core.repair.removal import Hold, Proposal
from p2pfs.core.status.dashboard_stats import EMPTY, UNKNOWN
from p2pfs.node.members.cluster_view import Cluster
from p2pfs.node.members.own_disks import PresentDisks
from p2pfs.node.repair.audit_report import AuditReport
from p2pfs.node.repair.garbage_collection import GcResult
from p2pfs.node.repair.remover import Kept, Remover
from p2pfs.node.repair.replica_count import count_replicas, sole_replicas
from p2pfs.node.repair.resync_queue import ZERO_AMOUNT, Amount, ResyncQueue
from p2pfs.node.stripes.map_loader import MapLoader
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.blocks.compare_shard import Comparison, LiveBlocks, checksum, compare, compare_blocks

BATCH_SIZE = 1024
"""The number of blocks to gather before querying the other members."""
JOB_SHARDS = 64
JOB_BLOCKS = 4096
"""A native job ends after this many shards or blocks."""
MAX_LOST = 200
"""Lost blocks remembered per shard, to find the affected pins. All lost blocks are counted."""
MAX_LOST_TOTAL = 50_000


@dataclass(slots=True)
class _Basis:
    """What the comparison of a shard depended on, and what it found on this node."""

    view: ShardView
    conditions: Conditions
    replicas: int
    """The highest replica count of the shard's blocks."""
    checksum: int
    """The checksum of the blocks that this node holds once it has fetched the missing ones."""
    live: Amount
    waiting: Amount
    """Garbage, and blocks that only removed pins refer to."""
    oldest_garbage_ns: int | None = None


@dataclass(slots=True)
class _Surplus:
    amount: Amount = ZERO_AMOUNT
    missing_by_owner: Counter[str] = field(default_factory=Counter)


class DiskDiff:
    """The results of the latest comparison of each shard. Missing blocks go to the resync queue."""

    def __init__(
        self, local: LocalStore, cluster: Cluster, queue: ResyncQueue, maps: MapLoader, remover: Remover,
        present_disks: Callable[[], PresentDisks] = frozenset, doubts_losses: Callable[[], bool] = bool,
        is_indexed: Callable[[Multihash], bool] | None = None,
    ) -> None:
        self._is_indexed = is_indexed
        self._doubts_losses = doubts_losses
        self._present_disks = present_disks
        self._lost_with: dict[int, PresentDisks] = {}
        """For each shard with lost blocks, the disks that were there when it was counted."""
        self._maps = maps
        self._remover = remover
        self._local = local
        self._cluster = cluster
        self._queue = queue
        self._bases: dict[int, _Basis] = {}
        """A shard that has no live and no local block has none, and costs nothing."""
        self._uncompared = set(range(SHARDS))
        self._counts: dict[int, AuditCounts] = {}
        self._total: AuditCounts | None = None
        self._repairable: set[int] = set()
        self._irregular: set[int] = set()
        """Shards that the next full pass compares, whatever has changed."""
        self.repinned: set[int] = set()
        """Shards whose `waiting` may be too high, because a new pin may refer to some of that."""
        self._surplus: dict[int, _Surplus] = {}
        self._lost: dict[int, list[LiveBlock]] = {}
        self._states: dict[int, str] = {}

    @property
    def counts(self) -> AuditCounts:
        """Statistics of the blocks that this node is responsible for, and of those it still has to fetch."""
        missing, displaced = self._queue.missing, self._queue.displaced
        self._total = self._total or total(list(self._counts.values()))
        doubtful = total([self._counts[shard] for shard in self.doubtful_losses()])
        return self._total._replace(
            lost_blocks=self._total.lost_blocks - doubtful.lost_blocks,
            lost_bytes=self._total.lost_bytes - doubtful.lost_bytes,
            silent_blocks=self._total.silent_blocks + doubtful.lost_blocks,
            silent_bytes=self._total.silent_bytes + doubtful.lost_bytes,
            missing_blocks=missing.blocks - displaced.blocks, missing_bytes=missing.bytes - displaced.bytes,
            displaced_blocks=displaced.blocks, displaced_bytes=displaced.bytes,
        )

    def doubtful_losses(self) -> list[int]:
        """Return the shards whose lost blocks may be removed content, or on a disk that has arrived since."""
        present = self._present_disks() if self._lost_with else frozenset()
        return [shard for shard, disks in self._lost_with.items() if not present <= disks or self._doubts_losses()]

    @property
    def shards(self) -> str:
        """The replication state of each shard (`core/status/dashboard_stats.py`). Unknown if another node counts it."""
        return "".join(self._states.get(it, UNKNOWN if it in self._uncompared else EMPTY) for it in range(SHARDS))

    @property
    def surplus(self) -> Amount:
        """Local blocks that belong on other nodes, which did not confirm having them when last asked."""
        return _sum([it.amount for it in self._surplus.values()])

    @property
    def missing_by_owner(self) -> Counter[str]:
        """The number of surplus blocks that each owner is missing, by member id."""
        return sum((it.missing_by_owner for it in self._surplus.values()), Counter())

    @property
    def lost(self) -> dict[Multihash, LiveBlock]:
        """The blocks that this node is responsible for and that no member has."""
        each = max(1, MAX_LOST_TOTAL // max(1, len(self._lost)))
        return {live.block: live for live_blocks in self._lost.values() for live in live_blocks[:each]}

    @property
    def live(self) -> Amount:
        """The cluster's live blocks, as of each shard's last comparison."""
        return _sum([it.live for it in self._bases.values()])

    @property
    def waiting(self) -> Amount:
        """Local blocks that no live pin refers to, as of each shard's last comparison."""
        return _sum([it.waiting for it in self._bases.values()])

    # --- which shards to compare -----------------------------------------------------------------------

    @property
    def unsettled(self) -> list[int]:
        """The shards with missing, surplus or repairable blocks."""
        return sorted({*self._repairable, *self._surplus, *self._queue.missing_shards})

    def with_waiting(self) -> set[int]:
        """Return the shards with local blocks that no live pin refers to."""
        return {shard for shard, it in self._bases.items() if it.waiting.blocks}

    def with_garbage(self, cutoff_ns: int) -> set[int]:
        """Return the shards with garbage that was last renewed by `cutoff_ns`."""
        return {
            shard for shard, it in self._bases.items()
            if it.oldest_garbage_ns is not None and it.oldest_garbage_ns <= cutoff_ns
        }

    def counted_among(self, shards: Iterable[int]) -> set[int]:
        """Return those of the shards whose replicas this node counts."""
        placement = self.placement_lookup()
        return {shard for shard in self._bases.keys() & shards if is_counter(placement(shard))}

    def outdated(self) -> set[int]:
        """Return the shards that were never compared, or whose result a change of the membership has invalidated.

        Shards with replicas that are missing or not on their owners depend on all members, so they are always included.
        """
        bases, placement, conditions = dict(self._bases), self.placement_lookup(), self._conditions()
        changed = self._local.run(
            lambda: {it for it, basis in bases.items() if not _is_valid(basis, placement(it), conditions)}
        )
        changed.update(self.repinned if conditions.is_draining else ())
        return changed | self._uncompared | self._irregular | self._surplus.keys() | self._queue.incomplete_shards

    def _conditions(self) -> Conditions:
        return Conditions(frozenset(it.id for it in self._cluster.members() if it.fault), self._cluster.is_draining)

    def placement_lookup(self) -> Callable[[int], ShardView]:
        """Return a function that gives this node's current placement for a shard. Native threads may call it."""
        cluster = self._cluster
        reachable = frozenset(member.id for member in cluster.members() if member.is_reachable)
        max_replicas = cluster.cap_replicas(1 << 16)
        members = sum(not member.drains for member in cluster.members())
        return functools.cache(
            lambda shard: ShardView(cluster.id, cluster.order(shard), reachable, max_replicas, members)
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
        expected = {shard: self._bases[shard].checksum for shard in if_changed if shard in self._bases}
        pending = collections.deque(self._queue.rotate(self._without_empty(live_set, set(shards), is_listing)))
        batch: dict[int, Comparison] = {}
        bases: dict[int, _Basis] = {}
        size, present = 0, self._present_disks()
        while pending:
            results = self._local.run(
                _compare_some, self._local, live_set, pending, self.placement_lookup(), self._conditions(), is_listing,
                expected,
            )
            self._maps.sync({shard: coded for shard, _, _, coded in results})
            for shard, basis, comparison, _ in results:
                bases[shard], batch[shard] = basis, comparison
                self._queue.replace(shard, self._to_fetch(comparison))
                retained = _amount(it.size for it in comparison.retained)
                report.waiting = report.waiting.plus(retained.blocks, retained.bytes)
                gc_result.add(comparison.garbage)
                # Keep only what the queries need. After a large `rm` few queries are due, and the rest would pile up in
                # memory.
                batch[shard] = comparison._replace(missing=[], garbage=[], retained=[])
                size += sum(len(group.blocks) for group in comparison.counted) + len(comparison.surplus)
            if size >= BATCH_SIZE or not pending:
                self._bases.update(bases)
                self._uncompared.difference_update(bases)
                self._query_members(batch, report, present, "check" if is_listing else "index")
                batch, bases, size = {}, {}, 0
            progress(len(shards) - len(pending))

    def _without_empty(self, live_set: LiveBlocks, shards: set[int], is_listing: bool) -> set[int]:
        """Finish the shards that have no live and no local block, and return the others."""
        if not shards:
            return shards
        is_listing |= self._cluster.is_draining
        empty = self._local.run(lambda: shards - live_set.shards() - self._local.store.occupied_shards(is_listing))
        self._maps.sync_empty(empty, emptied := empty & self._bases.keys())
        self._uncompared -= empty
        for shard in emptied:
            del self._bases[shard]
            self._queue.replace(shard, [])
        self._forget_counts(emptied)
        return shards - empty

    def _forget_counts(self, shards: Collection[int]) -> None:
        self._repairable.difference_update(shards)
        self._irregular.difference_update(shards)
        self.repinned.difference_update(shards)
        self._total = None
        for by_shard in (self._counts, self._lost, self._lost_with, self._surplus, self._states):
            for shard in shards:
                by_shard.pop(shard, None)

    def _to_fetch(self, comparison: Comparison) -> list[LiveBlock]:
        # Fetch nothing onto a failed disk. As with a dead node, others take over its shards after `out_after`.
        return [] if self._cluster.has_disk_fault else comparison.missing

    def _query_members(
        self, batch: dict[int, Comparison], report: AuditReport, present: PresentDisks, mode: str
    ) -> None:
        """Count the replicas on other members, and drop the surplus blocks that they hold."""
        placement, conditions = self.placement_lookup(), self._conditions()
        counted = count_replicas(
            self._cluster, placement, (row for comparison in batch.values() for row in comparison.counted), mode
        )
        surplus = [live for it in batch.values() for live in it.surplus]
        kept = self._remover.remove([Proposal(it.block) for it in surplus])
        self._forget_counts(batch)
        self._repairable |= counted.repairable
        self._irregular |= counted.irregular
        for shard in batch:
            self._states[shard] = counted.shards.get(shard, EMPTY if is_counter(placement(shard)) else UNKNOWN)
            if not _is_valid(self._bases[shard], placement(shard), conditions):
                self._irregular.add(shard)  # compared and counted under different memberships
        self._counts.update(counted.counts)
        self._lost_with.update((shard, present) for shard, it in counted.counts.items() if it.lost_blocks)
        for live in counted.lost:
            if len(lost := self._lost.setdefault(shard_of(live.block), [])) < min(
                MAX_LOST, max(1, MAX_LOST_TOTAL // len(self._lost))
            ):
                lost.append(live)
        given_up = self._record_surplus(surplus, kept)
        report.given_up = report.given_up.plus(given_up.blocks, given_up.bytes)

    def _record_surplus(self, surplus: list[LiveBlock], kept: Kept) -> Amount:
        """Record the blocks that have to wait, and return the amount of those that are gone."""
        gone = ZERO_AMOUNT
        for live in surplus:
            shard, hold = shard_of(live.block), kept.holds.get(Proposal(live.block))
            if hold is None:
                gone = gone.plus(1, live.size)
                if shard in self._bases:
                    self._bases[shard].checksum -= checksum([live.block])
            elif hold is not Hold.NEEDED:
                remaining = self._surplus.setdefault(shard, _Surplus())
                remaining.amount = remaining.amount.plus(1, live.size)
                remaining.missing_by_owner.update(kept.lacking.get(live.block, ()))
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
        is_indexed = None if conditions.is_draining else self._is_indexed
        comparison, on_disk = self._local.run(compare_blocks, self._local.store, live_blocks, placement, is_indexed)
        self._queue.add(self._to_fetch(comparison))
        expected = on_disk.union(live.block for live in comparison.missing)
        for block, live in live_blocks.items():
            if (shard := shard_of(block)) not in self._bases and shard not in self._uncompared:
                self._bases[shard] = _Basis(placement(shard), conditions, 0, 0, ZERO_AMOUNT, ZERO_AMOUNT)
                self._states[shard] = EMPTY if is_counter(placement(shard)) else UNKNOWN
            if basis := self._bases.get(shard):
                basis.replicas = max(basis.replicas, live.replicas)
                basis.checksum += checksum([block] if block in expected else [])
                if basis.waiting.blocks:  # this may be one of them
                    self.repinned.add(shard)
        # Drop surplus right away, or each new branch would keep a draining node undrained until the next comparison.
        kept = self._remover.remove([Proposal(it.block) for it in comparison.surplus])
        self._record_surplus(comparison.surplus, kept)
        counted = count_replicas(self._cluster, placement, comparison.counted, "index")
        self._repairable |= counted.repairable
        self._irregular |= counted.irregular | {
            shard for shard in set(map(shard_of, live_blocks))
            if not _is_valid(self._bases.get(shard), placement(shard), conditions)
        }
        for shard, counts in counted.counts.items():
            self._counts[shard] = total([self._counts.get(shard, AuditCounts()), counts])
            if counts.lost_blocks:
                self._lost_with.setdefault(shard, present)
        self._total = None
        for shard, state in counted.shards.items():
            self._states[shard] = max(self._states.get(shard, UNKNOWN), state)


def _is_valid(basis: _Basis | None, view: ShardView, conditions: Conditions) -> bool:
    return basis is not None and (
        (basis.view == view and basis.conditions == conditions)
        or duties(basis.view, basis.conditions, basis.replicas) == duties(view, conditions, basis.replicas)
    )


def _compare_some(
    local: LocalStore, live_set: LiveBlocks, pending: collections.deque[int], placement: Callable[[int], ShardView],
    conditions: Conditions, is_listing: bool, expected: dict[int, int],
) -> list[tuple[int, _Basis, Comparison, CodedBlocks]]:
    """Take some shards from `pending` and compare them. Runs in a native thread."""
    results, size, is_listing = [], 0, is_listing or conditions.is_draining
    for _ in range(min(JOB_SHARDS, len(pending))):
        if size >= JOB_BLOCKS:
            break
        shard = pending.popleft()
        on_disk = set(local.store.iterate(shard)) if is_listing else local.store.indexed(shard)
        size += len(on_disk)
        if shard in expected and expected[shard] == checksum(on_disk):
            continue
        live = live_set.shard(shard)
        size += len(live)
        comparison = compare(local.store, live, on_disk, placement, is_listing)
        waiting = [*(it.size for it in comparison.retained), *(info.size for _, info in comparison.garbage)]
        basis = _Basis(
            placement(shard), conditions, max((it.replicas for it in live.values()), default=0),
            checksum(on_disk) + checksum(it.block for it in comparison.missing),
            _amount(it.size for it in live.values() if it.is_live), _amount(waiting),
            min((info.token for _, info in comparison.garbage), default=None),
        )
        results.append((shard, basis, comparison, CodedBlocks.among(live.values())))
    return results


def _local_live_blocks(local: LocalStore, live_set: LiveBlocks, pending: collections.deque[int]) -> list[LiveBlock]:
    """Take some shards from `pending`, and return their live blocks that are on this node. Runs in a native thread."""
    found: list[LiveBlock] = []
    while pending and len(found) < BATCH_SIZE:
        live = live_set.shard(shard := pending.popleft())
        found += (live[block] for block in local.store.iterate(shard) if block in live and live[block].replicas)
    return found


def _amount(sizes: Iterable[int]) -> Amount:
    values = list(sizes)
    return Amount(len(values), sum(values)) if values else ZERO_AMOUNT


def _sum(amounts: list[Amount]) -> Amount:
    return Amount(sum(it.blocks for it in amounts), sum(it.bytes for it in amounts))
