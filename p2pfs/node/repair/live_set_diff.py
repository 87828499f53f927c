"""Compares the blocks on this disk with the live set, to find missing, surplus and under-replicated blocks.

The digest space is compared one part at a time.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence

from p2pfs.core.dashboard_stats import EMPTY, UNKNOWN
from p2pfs.core.health import Figures, total
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.placement import SHARDS
from p2pfs.core.repair.block_decisions import LiveBlock, ShardView, is_counter
from p2pfs.node.members.cluster_view import Cluster
from p2pfs.node.repair.audit_report import AuditReport
from p2pfs.node.repair.garbage_collection import GcResult
from p2pfs.node.repair.replica_count import count_replicas, drop_surplus, sole_replicas
from p2pfs.node.repair.resync_queue import PARTS, ZERO_AMOUNT, Amount, ResyncQueue, part_of
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.blocks.live_set_diff import Comparison, compare, compare_blocks
from p2pfs.store.blocks.live_table import LiveTable

BATCH_SIZE = 1024
"""The number of blocks to gather before querying the other members."""
MAX_LOST = 200
"""Lost blocks remembered per part, to find the affected pins. All lost blocks are counted."""
SHARDS_PER_PART = SHARDS // PARTS


class DiskDiff:
    """The results of the latest comparison of each part. Missing blocks go to the resync queue."""

    def __init__(self, local: LocalStore, cluster: Cluster, queue: ResyncQueue) -> None:
        self._local = local
        self._cluster = cluster
        self._queue = queue
        self._counts = [Figures()] * PARTS
        self._repairable: set[int] = set()
        self._surplus = [ZERO_AMOUNT] * PARTS
        self._missing_by_owner: list[Counter[str]] = [Counter()] * PARTS
        self._lost: list[list[LiveBlock]] = [[]] * PARTS
        self._shards = [UNKNOWN] * SHARDS

    @property
    def counts(self) -> Figures:
        """Statistics of the blocks that this node is responsible for, and of those it still has to fetch."""
        missing, displaced = self._queue.missing, self._queue.displaced
        return total(self._counts)._replace(
            missing_blocks=missing.blocks - displaced.blocks, missing_bytes=missing.bytes - displaced.bytes,
            displaced_blocks=displaced.blocks, displaced_bytes=displaced.bytes,
        )

    @property
    def shards(self) -> str:
        """The replication state of each shard (`core/dashboard_stats.py`); unknown where another node is responsible.
        """
        return "".join(self._shards)

    @property
    def surplus(self) -> Amount:
        """Local blocks that belong on other nodes, which did not confirm having them when last asked."""
        return Amount(sum(it.blocks for it in self._surplus), sum(it.bytes for it in self._surplus))

    @property
    def missing_by_owner(self) -> Counter[str]:
        """The number of surplus blocks that each owner is missing, by member id."""
        return sum(self._missing_by_owner, Counter())

    @property
    def lost(self) -> dict[Multihash, LiveBlock]:
        """The blocks that this node is responsible for and that no member has."""
        return {live.block: live for live_blocks in self._lost for live in live_blocks}

    @property
    def unsettled(self) -> list[int]:
        """The parts with missing, surplus or repairable blocks."""
        return [
            part for part in range(PARTS)
            if part in self._repairable or self._surplus[part].blocks or self._queue.is_missing_in(part)
        ]

    def placement_lookup(self) -> Callable[[int], ShardView]:
        """Return a function that gives this node's current placement for a shard. Native threads may call it."""
        cluster = self._cluster
        reachable = frozenset(member.id for member in cluster.members() if member.is_reachable)
        max_replicas = cluster.cap_replicas(1 << 16)
        members = sum(not member.drains for member in cluster.members())
        return functools.cache(
            lambda shard: ShardView(cluster.id, cluster.order(shard), reachable, max_replicas, members)
        )

    def compare(
        self, live_set: LiveTable, parts: Sequence[int], report: AuditReport, gc_result: GcResult,
        progress: Callable[[int], None],
    ) -> None:
        """Compare these parts, adding garbage to `gc_result`. `progress` is called with the number of parts done."""
        batch: dict[int, Comparison] = {}
        size = 0
        for done, part in enumerate(self._queue.rotate(parts), 1):
            live, comparison = self._local.run(_compare_part, self._local, live_set, part, self.placement_lookup())
            report.blocks += live.blocks
            report.bytes += live.bytes
            retained = _amount(it.size for it in comparison.retained)
            report.waiting = report.waiting.plus(retained.blocks, retained.bytes)
            self._queue.replace(part, self._to_fetch(comparison))
            gc_result.add(comparison.garbage)
            # Keep only what the queries need. After a large `rm` few queries are due, and the rest would pile up in
            # memory.
            batch[part] = comparison._replace(missing=[], garbage=[], retained=[])
            size += sum(len(group.blocks) for group in comparison.counted) + len(comparison.surplus)
            if size >= BATCH_SIZE or done == len(parts):
                self._query_members(batch, report)
                batch, size = {}, 0
            progress(done)

    def _to_fetch(self, comparison: Comparison) -> list[LiveBlock]:
        # Fetch nothing onto a failed disk. As with a dead node, others take over its shards after `out_after`.
        return [] if self._cluster.has_disk_fault else comparison.missing

    def _query_members(self, batch: dict[int, Comparison], report: AuditReport) -> None:
        """Count the replicas on other members, and drop the surplus blocks that they hold."""
        placement = self.placement_lookup()
        counted = count_replicas(
            self._cluster, placement, (row for comparison in batch.values() for row in comparison.counted)
        )
        done, missing_by_owner = drop_surplus(
            self._local, self._cluster, placement, [row for it in batch.values() for row in it.surplus]
        )
        self._repairable = self._repairable - batch.keys() | counted.repairable
        for part, comparison in batch.items():
            self._counts[part] = counted.counts.get(part, Figures())
            for shard in range(part * SHARDS_PER_PART, (part + 1) * SHARDS_PER_PART):
                default_state = EMPTY if is_counter(placement(shard)) else UNKNOWN
                self._shards[shard] = counted.shards.get(shard, default_state)
            self._lost[part] = [live for live in counted.lost if part_of(live.block) == part][:MAX_LOST]
            self._surplus[part] = _amount(info.size for live, info in comparison.surplus if live.block not in done)
            self._missing_by_owner[part] = Counter(
                id for live, _ in comparison.surplus for id in missing_by_owner.get(live.block, ())
            )
            dropped = _amount(
                info.size for live, info in comparison.surplus if live.block in done and not live.is_branch
            )
            report.given_up = report.given_up.plus(dropped.blocks, dropped.bytes)

    def sole_replicas(self, live_set: LiveTable, progress: Callable[[int], None]) -> Iterator[list[LiveBlock]]:
        """Yield batches of local live blocks that no other member reports having."""
        batch: list[LiveBlock] = []
        for part in range(PARTS):
            batch += self._local.run(_local_live_blocks, self._local, live_set, part)
            if len(batch) >= BATCH_SIZE or part == PARTS - 1:
                yield sole_replicas(self._cluster, batch)
                batch = []
            progress(part + 1)

    def add(self, live_blocks: dict[Multihash, LiveBlock]) -> None:
        """Compare blocks that became live after the last comparison."""
        comparison = self._local.run(compare_blocks, self._local.store, live_blocks, self.placement_lookup())
        self._queue.add(self._to_fetch(comparison))
        # Drop surplus right away, or each new branch would keep a draining node undrained until the next comparison.
        done, missing_by_owner = drop_surplus(self._local, self._cluster, self.placement_lookup(), comparison.surplus)
        for live, info in comparison.surplus:
            if live.block not in done:
                part = part_of(live.block)
                self._surplus[part] = self._surplus[part].plus(1, info.size)
                self._missing_by_owner[part] = self._missing_by_owner[part] + Counter(
                    missing_by_owner.get(live.block, ())
                )
        counted = count_replicas(self._cluster, self.placement_lookup(), comparison.counted)
        self._repairable |= counted.repairable
        for part, counts in counted.counts.items():
            self._counts[part] = total([self._counts[part], counts])
        for shard, state in counted.shards.items():
            self._shards[shard] = max(self._shards[shard], state)


def _compare_part(
    local: LocalStore, live_set: LiveTable, part: int, placement: Callable[[int], ShardView]
) -> tuple[Amount, Comparison]:
    """Return the amount of live data in one part, and its comparison with the disk. Runs in a native thread."""
    live = live_set.partition(part)
    shards = range(part * SHARDS_PER_PART, (part + 1) * SHARDS_PER_PART)
    return _amount(it.size for it in live.values() if it.replicas), compare(local.store, live, shards, placement)


def _local_live_blocks(local: LocalStore, live_set: LiveTable, part: int) -> list[LiveBlock]:
    """Return the live blocks of one part that are on this disk. Runs in a native thread."""
    on_disk = set().union(*map(local.store.iterate, range(part * SHARDS_PER_PART, (part + 1) * SHARDS_PER_PART)))
    return [live for live in live_set.partition(part).values() if live.replicas and live.block in on_disk]


def _amount(sizes: Iterable[int]) -> Amount:
    values = list(sizes)
    return Amount(len(values), sum(values))
