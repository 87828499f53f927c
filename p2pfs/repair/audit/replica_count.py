"""Asks other members for their replicas: to count them for the audit, and before a local one is removed."""

import collections
import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from typing import NamedTuple

from p2pfs import errors
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import HAVE_BATCH
from p2pfs.content.have_queries import query_have
from p2pfs.disks.index.live_block import LiveBlock, Proposal
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.repair.audit.audit_counts import AuditCounts, total
from p2pfs.repair.audit.block_decisions import ShardView, count_group, owners, reachable_replicas, target_replicas
from p2pfs.repair.audit.compare_shard import BlockGroup
from p2pfs.repair.removal_rule import View

PlacementLookup = Callable[[int], ShardView]


def count_elsewhere(
    cluster: Cluster, view: View, proposals: Iterable[Proposal], mode: str
) -> dict[Multihash, dict[str, int]]:
    """Return the copies of the proposed blocks on each other member. `mode` is that of HAVE.

    The owners are asked first, and the next ranks only if the owners that lack a block are full.
    """
    copies: dict[Multihash, dict[str, int]] = {}
    others = {id for id, it in view.topology.hosts.items() if it.is_reachable and id != view.me.id}

    def ask(members: Mapping[Multihash, Set[str]]) -> None:
        queries = {id: blocks for id in others if (blocks := [block for block, ids in members.items() if id in ids])}
        for id, present in query_have(cluster, mode, queries).results.items():
            for block in present:
                copies.setdefault(block, {})[id] = 1

    live = {it: view.live[it.block] for it in proposals if it.block in view.live}
    first = {it.block: set(owners(view.shard(it.block), it)) - {view.me.id} for it in live.values()}
    ask(first)
    lacking = {it: ids for it in live.values() if (ids := first[it.block].difference(copies.get(it.block, ())))}
    ask({
        it.block: set(view.shard(it.block).order) - first[it.block]
        for it, ids in lacking.items() if all(view.is_full(id, it.size) for id in ids)
    })
    # Only a cluster with fewer members than replicas keeps several of them on one member.
    shared = {it.block for it, known in live.items() if it.disk and len(first[it.block]) + 1 < known.replicas}
    for id in (it for it in others if view.topology.hosts[it].disks > 1):
        for block, count in _count_copies(cluster, id, [it for it in shared if id in copies.get(it, ())]):
            copies[block][id] = count
    return copies


def _count_copies(cluster: Cluster, id: str, blocks: list[Multihash]) -> Iterator[tuple[Multihash, int]]:
    """Yield nothing more once the member fails. Each of its other blocks then counts as one copy."""
    with contextlib.suppress(errors.P2pfsError):
        for start in range(0, len(blocks), HAVE_BATCH):
            batch = blocks[start : start + HAVE_BATCH]
            yield from zip(batch, cluster.peer(id).count_copies([CID(RAW, it) for it in batch]), strict=True)


class ReplicaCounts(NamedTuple):
    """Replica statistics of the blocks that this node is responsible for, by shard."""

    counts: dict[int, AuditCounts]
    lost: list[LiveBlock]
    repairable: set[int]
    """The shards with under-replicated blocks that a reachable owner lacks."""
    degraded: set[int]
    """The shards with blocks that are under-replicated or that an owner lacks."""


def count_replicas(
    cluster: Cluster, placement_for: PlacementLookup, block_groups: Iterable[BlockGroup], mode: str = "check",
    rebuildable: Callable[[list[Multihash]], Set[Multihash]] = lambda blocks: set(),
) -> ReplicaCounts:
    """Count each block's reachable replicas. Asks the owners first, and all members about blocks with too few.

    One that has none, but is `rebuildable` from a stripe, counts as having one.
    """
    groups = [
        (placement_for(shard_of(live_blocks[0].block)), live_blocks, is_local) for live_blocks, is_local in block_groups
    ]
    queries: dict[str, list[Multihash]] = collections.defaultdict(list)
    for placement, live_blocks, _ in groups:
        for id in placement.order[: target_replicas(placement, live_blocks[0])]:
            if id != placement.me and id in placement.reachable:
                queries[id].extend(live.block for live in live_blocks)
    remote_replicas: Counter[Multihash] = Counter()
    unresponsive = _count_remote(cluster, queries, remote_replicas, mode)
    under_replicated = [
        live.block for placement, live_blocks, is_local in groups
        if (needed := _expected_replicas(placement, live_blocks[0]) - is_local) > 0
        for live in live_blocks if remote_replicas.get(live.block, 0) < needed
    ]
    lacking = {
        live.block for placement, live_blocks, is_local in groups if under_replicated
        for live in _lacking(placement, live_blocks, is_local, remote_replicas)
    }
    if under_replicated:
        queried = {id: set(blocks) for id, blocks in queries.items()}
        others = [peer.member.id for peer in cluster.live_peers()]
        unresponsive |= _count_remote(
            cluster,
            {id: [block for block in under_replicated if block not in queried.get(id, ())] for id in others},
            remote_replicas, mode,
        )
        local = {live.block for _, live_blocks, is_local in groups if is_local for live in live_blocks}
        if mode == "index":  # an index lags behind after a crash, so only the files can say that a block is gone
            unseen = [it for it in under_replicated if it in lacking and it not in local and not remote_replicas[it]]
            unresponsive |= _count_remote(cluster, dict.fromkeys(others, unseen), remote_replicas)
    striped = rebuildable([
        it.block for _, live_blocks, is_local in groups if under_replicated and not is_local
        for it in live_blocks if it.is_in_stripe and not remote_replicas[it.block]
    ])
    remote_replicas.update(striped)
    counts = _summarize(groups, remote_replicas, lacking, bool(unresponsive), bool(cluster.dead_members()))
    counts.repairable.update(map(shard_of, striped))
    counts.degraded.update(map(shard_of, under_replicated))
    return counts


def _expected_replicas(view: ShardView, live: LiveBlock) -> int:
    return reachable_replicas(view, target_replicas(view, live))


def _lacking(
    view: ShardView, group: list[LiveBlock], is_local: bool, on_owners: Counter[Multihash]
) -> Iterator[LiveBlock]:
    """Yield the blocks that a reachable owner lacks. The others can only wait for a member."""
    ids = view.order[: target_replicas(view, group[0])]
    expected = sum(not is_local if id == view.me else id in view.reachable for id in ids)
    return (live for live in group if on_owners[live.block] < expected)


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


def _count_remote(
    cluster: Cluster, queries: dict[str, list[Multihash]], replicas: Counter[Multihash], mode: str = "check"
) -> set[str]:
    """Query members and add their replicas to `replicas`. Returns the ids of those that did not respond."""
    responses = query_have(cluster, mode, {id: blocks for id, blocks in queries.items() if blocks})
    for held in responses.results.values():
        replicas.update(held)
    return set(responses.failures)


def _summarize(
    groups: list[tuple[ShardView, list[LiveBlock], bool]], remote_replicas: Mapping[Multihash, int],
    lacking: Set[Multihash], has_silent: bool, has_dead: bool,
) -> ReplicaCounts:
    states: dict[int, list[AuditCounts]] = collections.defaultdict(list)
    lost: list[LiveBlock] = []
    repairable: set[int] = set()
    for placement, live_blocks, is_local in groups:
        by_replicas: dict[int, list[LiveBlock]] = collections.defaultdict(list)
        for live in live_blocks:
            by_replicas[remote_replicas.get(live.block, 0) + is_local].append(live)
        for replicas, group in by_replicas.items():
            state = count_group(placement, group, replicas, is_certain=not has_silent and not has_dead)
            shard = shard_of(group[0].block)
            states[shard].append(state)
            is_short = replicas < _expected_replicas(placement, group[0])
            if is_short and (has_silent or any(it.block in lacking for it in group)):
                repairable.add(shard)
            if state.lost_blocks:
                lost += group
    counts = {shard: total(group) for shard, group in states.items()}
    return ReplicaCounts(counts, lost, repairable, {shard for shard, it in counts.items() if it.below_blocks})
