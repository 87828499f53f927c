"""Compares the blocks on this disk with the live set, to find missing, surplus and under-replicated blocks.

The digest space is compared one part at a time.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence

from p2pfs.core.health import Figures, total
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.placement import SHARDS
from p2pfs.core.repair.audit import Live, Stand, is_in_charge
from p2pfs.core.stats import EMPTY, UNKNOWN
from p2pfs.node.members.cluster import Cluster
from p2pfs.node.repair.audit_report import AuditReport
from p2pfs.node.repair.garbage_collection import GcResult
from p2pfs.node.repair.replica_count import count, give_up, only_here
from p2pfs.node.repair.resync_queue import NOTHING, PARTS, Amount, ResyncQueue, part_of
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.blocks.diff import Comparison, compare, compare_some
from p2pfs.store.blocks.live_set import Inventory

BATCH_SIZE = 1024
"""The number of blocks to gather before querying the other members."""
MAX_LOST = 200
"""Lost blocks remembered per part, to find the affected pins. All lost blocks are counted."""
SHARDS_A_PART = SHARDS // PARTS


class DiskDiff:
    """The results of the latest comparison of each part. Missing blocks go to the resync queue."""

    def __init__(self, local: LocalStore, cluster: Cluster, backlog: ResyncQueue) -> None:
        self._local = local
        self._cluster = cluster
        self._backlog = backlog
        self._figures = [Figures()] * PARTS
        self._repairable: set[int] = set()
        self._surplus = [NOTHING] * PARTS
        self._lacking: list[Counter[str]] = [Counter()] * PARTS
        self._lost: list[list[Live]] = [[]] * PARTS
        self._shards = [UNKNOWN] * SHARDS

    @property
    def figures(self) -> Figures:
        """Statistics of the blocks that this node is responsible for, and of those it still has to fetch."""
        missing, displaced = self._backlog.missing, self._backlog.displaced
        return total(self._figures)._replace(
            missing_blocks=missing.blocks - displaced.blocks, missing_bytes=missing.bytes - displaced.bytes,
            displaced_blocks=displaced.blocks, displaced_bytes=displaced.bytes,
        )

    @property
    def shards(self) -> str:
        """The replication state of each shard (`core/stats.py`); unknown where another node is responsible."""
        return "".join(self._shards)

    @property
    def surplus(self) -> Amount:
        """Local blocks that belong on other nodes, which did not confirm having them when last asked."""
        return Amount(sum(it.blocks for it in self._surplus), sum(it.bytes for it in self._surplus))

    @property
    def lacking(self) -> Counter[str]:
        """The number of surplus blocks that each owner is missing, by member id."""
        return sum(self._lacking, Counter())

    @property
    def lost(self) -> dict[Multihash, Live]:
        """The blocks that this node is responsible for and that no member has."""
        return {live.block: live for lives in self._lost for live in lives}

    @property
    def unsettled(self) -> list[int]:
        """The parts with missing, surplus or repairable blocks."""
        return [
            part for part in range(PARTS)
            if part in self._repairable or self._surplus[part].blocks or self._backlog.is_missing_in(part)
        ]

    def stand(self) -> Callable[[int], Stand]:
        """Return a function that gives this node's current placement for a shard. Native threads may call it."""
        cluster = self._cluster
        reachable = frozenset(member.id for member in cluster.members() if member.is_reachable)
        possible = cluster.limited(1 << 16)
        members = sum(not member.drains for member in cluster.members())
        return functools.cache(lambda shard: Stand(cluster.id, cluster.order(shard), reachable, possible, members))

    def compare(
        self, inventory: Inventory, parts: Sequence[int], report: AuditReport, gc_result: GcResult,
        progress: Callable[[int], None],
    ) -> None:
        """Compare these parts, adding garbage to `gc_result`. `progress` is called with the number of parts done."""
        gathered: dict[int, Comparison] = {}
        size = 0
        for done, part in enumerate(self._backlog.in_turn(parts), 1):
            live, found = self._local.run(_look_at, self._local, inventory, part, self.stand())
            report.blocks += live.blocks
            report.bytes += live.bytes
            kept = _amount(it.size for it in found.kept)
            report.waiting = report.waiting.plus(kept.blocks, kept.bytes)
            self._backlog.replace(part, self._to_fetch(found))
            gc_result.add(found.unwanted)
            # Keep only what the queries need. After a large `rm` few queries are due, and the rest would pile up in
            # memory.
            gathered[part] = found._replace(missing=[], unwanted=[], kept=[])
            size += sum(len(alike.lives) for alike in found.counted) + len(found.surplus)
            if size >= BATCH_SIZE or done == len(parts):
                self._ask_about(gathered, report)
                gathered, size = {}, 0
            progress(done)

    def _to_fetch(self, found: Comparison) -> list[Live]:
        # Fetch nothing onto a failed disk. As with a dead node, others take over its shards after `out_after`.
        return [] if self._cluster.takes_nothing else found.missing

    def _ask_about(self, gathered: dict[int, Comparison], report: AuditReport) -> None:
        """Count the replicas on other members, and drop the surplus blocks that they hold."""
        stand_in = self.stand()
        counted = count(self._cluster, stand_in, (row for found in gathered.values() for row in found.counted))
        done, lacking = give_up(
            self._local, self._cluster, stand_in, [row for it in gathered.values() for row in it.surplus]
        )
        self._repairable = self._repairable - gathered.keys() | counted.repairable
        for part, found in gathered.items():
            self._figures[part] = counted.figures.get(part, Figures())
            for shard in range(part * SHARDS_A_PART, (part + 1) * SHARDS_A_PART):
                nothing = EMPTY if is_in_charge(stand_in(shard)) else UNKNOWN
                self._shards[shard] = counted.shards.get(shard, nothing)
            self._lost[part] = [live for live in counted.lost if part_of(live.block) == part][:MAX_LOST]
            self._surplus[part] = _amount(seen.size for live, seen in found.surplus if live.block not in done)
            self._lacking[part] = Counter(id for live, _ in found.surplus for id in lacking.get(live.block, ()))
            went = _amount(seen.size for live, seen in found.surplus if live.block in done and not live.is_branch)
            report.given_up = report.given_up.plus(went.blocks, went.bytes)

    def only_here(self, inventory: Inventory, progress: Callable[[int], None]) -> Iterator[list[Live]]:
        """Yield batches of local live blocks that no other member reports having."""
        here: list[Live] = []
        for part in range(PARTS):
            here += self._local.run(_wanted_here, self._local, inventory, part)
            if len(here) >= BATCH_SIZE or part == PARTS - 1:
                yield only_here(self._cluster, here)
                here = []
            progress(part + 1)

    def add(self, lives: dict[Multihash, Live]) -> None:
        """Compare blocks that became live after the last comparison."""
        found = self._local.run(compare_some, self._local.store, lives, self.stand())
        self._backlog.add(self._to_fetch(found))
        # Drop surplus right away, or each new branch would keep a draining node undrained until the next comparison.
        done, lacking = give_up(self._local, self._cluster, self.stand(), found.surplus)
        for live, seen in found.surplus:
            if live.block not in done:
                part = part_of(live.block)
                self._surplus[part] = self._surplus[part].plus(1, seen.size)
                self._lacking[part] = self._lacking[part] + Counter(lacking.get(live.block, ()))
        counted = count(self._cluster, self.stand(), found.counted)
        self._repairable |= counted.repairable
        for part, figures in counted.figures.items():
            self._figures[part] = total([self._figures[part], figures])
        for shard, state in counted.shards.items():
            self._shards[shard] = max(self._shards[shard], state)


def _look_at(
    local: LocalStore, inventory: Inventory, part: int, stand_in: Callable[[int], Stand]
) -> tuple[Amount, Comparison]:
    """Return the amount of live data in one part, and its comparison with the disk. Runs in a native thread."""
    live = inventory.bucket(part)
    shards = range(part * SHARDS_A_PART, (part + 1) * SHARDS_A_PART)
    return _amount(it.size for it in live.values() if it.copies), compare(local.store, live, shards, stand_in)


def _wanted_here(local: LocalStore, inventory: Inventory, part: int) -> list[Live]:
    """Return the live blocks of one part that are on this disk. Runs in a native thread."""
    here = set().union(*map(local.store.iterate, range(part * SHARDS_A_PART, (part + 1) * SHARDS_A_PART)))
    return [live for live in inventory.bucket(part).values() if live.copies and live.block in here]


def _amount(sizes: Iterable[int]) -> Amount:
    known = list(sizes)
    return Amount(len(known), sum(known))
