"""Queries other members for the audit, to count replicas and to drop surplus blocks safely."""

from __future__ import annotations

import collections
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from p2pfs import metrics
from p2pfs.core.audit_counts import AuditCounts, total
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.repair.block_decisions import LiveBlock, ShardView, count_group, may_drop, owners, target_replicas
from p2pfs.core.status.dashboard_stats import UNKNOWN, shard_state
from p2pfs.node.members.cluster_view import Cluster
from p2pfs.node.transfer.have_queries import query_have
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.blocks.compare_shard import BlockGroup
from p2pfs.store.blocks.store_interface import BlockStat

PlacementLookup = Callable[[int], ShardView]


class DropResult(NamedTuple):
    """The result of trying to drop surplus blocks."""

    done: set[Multihash]
    """The blocks that were dropped, and the branches that qualified. Branches are never dropped as surplus."""
    missing_on: dict[Multihash, set[str]]
    """For each remaining block, the ids of the owners that are not known to have it."""


def drop_surplus(
    local: LocalStore, cluster: Cluster, placement_for: PlacementLookup, surplus: list[tuple[LiveBlock, BlockStat]]
) -> DropResult:
    """Drop the surplus blocks that enough other members hold.

    The query renews the remote replicas, and the local one is deleted only if it has not been renewed since it was
    listed. So if two nodes rely on each other, at most one drops its replica.
    """
    queries: dict[str, list[Multihash]] = collections.defaultdict(list)
    for live, _ in surplus:
        for id in owners(placement_for(shard_of(live.block)), live):
            queries[id].append(live.block)
    holders: dict[Multihash, set[str]] = collections.defaultdict(set)
    _query_holders(cluster, queries, holders)
    full: dict[Multihash, set[str]] = {}
    missing_on: dict[Multihash, set[str]] = {}
    next_ranks: dict[str, list[Multihash]] = collections.defaultdict(list)
    for live, _ in surplus:
        owner_ids = owners(placement_for(shard_of(live.block)), live)
        missing_on[live.block] = set(owner_ids) - holders[live.block]
        full[live.block] = {id for id in missing_on[live.block] if not cluster.member(id).has_space(live.size)}
        if missing_on[live.block] and missing_on[live.block] == full[live.block]:
            for id in cluster.ranks(shard_of(live.block)):
                if id != cluster.id and id not in owner_ids:
                    next_ranks[id].append(live.block)
    _query_holders(cluster, next_ranks, holders)
    droppable, branches = [], set()
    for live, info in surplus:
        if may_drop(placement_for(shard_of(live.block)), live, holders[live.block], full[live.block]):
            if live.is_branch:
                branches.add(live.block)
            else:
                droppable.append((live.block, info.token))
    dropped = local.run(lambda: {block for block, token in droppable if local.store.discard(block, token)})
    metrics.BLOCKS_RELEASED.inc(len(dropped))
    done = dropped | branches
    return DropResult(done, {block: ids for block, ids in missing_on.items() if block not in done})


def _query_holders(
    cluster: Cluster, queries: dict[str, list[Multihash]], holders: dict[Multihash, set[str]]
) -> None:
    for id, blocks in query_have(cluster, "renew", queries).results.items():
        for block in blocks:
            holders[block].add(id)


class ReplicaCounts(NamedTuple):
    """Replica statistics of the blocks that this node is responsible for, by shard."""

    counts: dict[int, AuditCounts]
    lost: list[LiveBlock]
    shards: dict[int, str]
    """The replication state of each shard that has such blocks (`core/status/dashboard_stats.py`)."""
    repairable: set[int]
    """The shards with under-replicated blocks for which another node is available."""
    irregular: set[int]
    """The shards with blocks that are under-replicated or that an owner lacks."""


def count_replicas(
    cluster: Cluster, placement_for: PlacementLookup, block_groups: Iterable[BlockGroup]
) -> ReplicaCounts:
    """Count each block's reachable replicas. Asks the owners first, and all members about blocks with too few."""
    groups = [
        (placement_for(shard_of(live_blocks[0].block)), live_blocks, is_local) for live_blocks, is_local in block_groups
    ]
    queries: dict[str, list[Multihash]] = collections.defaultdict(list)
    for placement, live_blocks, _ in groups:
        for id in placement.order[: target_replicas(placement, live_blocks[0])]:
            if id != placement.me and id in placement.reachable:
                queries[id].extend(live.block for live in live_blocks)
    remote_replicas: Counter[Multihash] = Counter()
    unresponsive = _count_remote(cluster, queries, remote_replicas)
    under_replicated = [
        live.block for placement, live_blocks, is_local in groups
        if (needed := target_replicas(placement, live_blocks[0]) - is_local) > 0
        for live in live_blocks if remote_replicas.get(live.block, 0) < needed
    ]
    if under_replicated:
        queried = {id: set(blocks) for id, blocks in queries.items()}
        others = [peer.member.id for peer in cluster.live_peers()]
        unresponsive |= _count_remote(
            cluster,
            {id: [block for block in under_replicated if block not in queried.get(id, ())] for id in others},
            remote_replicas,
        )
    counts = _summarize(groups, remote_replicas, is_certain=not unresponsive and not cluster.dead_members())
    counts.irregular.update(map(shard_of, under_replicated))
    return counts


def sole_replicas(cluster: Cluster, live_blocks: Iterable[LiveBlock]) -> list[LiveBlock]:
    """Return the local blocks that no other member reports having. Asks likely holders first, then all members."""
    by_block = {live.block: live for live in live_blocks}
    queries: dict[str, list[Multihash]] = collections.defaultdict(list)
    for block, live in by_block.items():
        others = [id for id in cluster.ranks(shard_of(block)) if id != cluster.id]
        for id in others[: live.replicas]:
            queries[id].append(block)
    replicas: Counter[Multihash] = Counter()
    _count_remote(cluster, queries, replicas)
    if rest := [block for block in by_block if not replicas[block]]:
        _count_remote(cluster, {peer.member.id: rest for peer in cluster.live_peers()}, replicas)
    return [live for block, live in by_block.items() if not replicas[block]]


def _count_remote(cluster: Cluster, queries: dict[str, list[Multihash]], replicas: Counter[Multihash]) -> set[str]:
    """Query members and add their replicas to `replicas`. Returns the ids of those that did not respond."""
    responses = query_have(cluster, "check", {id: blocks for id, blocks in queries.items() if blocks})
    for held in responses.results.values():
        replicas.update(held)
    return set(responses.failures)


def _summarize(
    groups: list[tuple[ShardView, list[LiveBlock], bool]], remote_replicas: Mapping[Multihash, int], is_certain: bool
) -> ReplicaCounts:
    states: dict[int, list[AuditCounts]] = collections.defaultdict(list)
    lost: list[LiveBlock] = []
    shards: dict[int, str] = {}
    repairable: set[int] = set()
    for placement, live_blocks, is_local in groups:
        by_replicas: dict[int, list[LiveBlock]] = collections.defaultdict(list)
        for live in live_blocks:
            by_replicas[remote_replicas.get(live.block, 0) + is_local].append(live)
        for replicas, group in by_replicas.items():
            state = count_group(placement, group, replicas, is_certain)
            shard = shard_of(group[0].block)
            states[shard].append(state)
            shards[shard] = max(shards.get(shard, UNKNOWN), shard_state(state))
            if replicas < target_replicas(placement, group[0]):
                repairable.add(shard)
            if state.lost_blocks:
                lost += group
    counts = {shard: total(group) for shard, group in states.items()}
    return ReplicaCounts(counts, lost, shards, repairable, {shard for shard, it in counts.items() if it.below_blocks})
