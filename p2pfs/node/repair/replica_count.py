"""Queries other members for the audit, to count replicas and to drop surplus blocks safely."""

from __future__ import annotations

import collections
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from p2pfs import metrics
from p2pfs.core.health import Figures, total
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.repair.audit import Live, Stand, count_state, may_give_up, owners, wanted
from p2pfs.core.stats import UNKNOWN, state_of
from p2pfs.node.members.cluster import Cluster
from p2pfs.node.repair.resync_queue import part_of
from p2pfs.node.transfer.have import ask
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.store.blocks.base import Seen
from p2pfs.store.blocks.diff import Alike

StandIn = Callable[[int], Stand]


class GivenUp(NamedTuple):
    """The result of trying to drop surplus blocks."""

    done: set[Multihash]
    """The blocks that were dropped, and the branches that qualified. Branches are never dropped as surplus."""
    lacking: dict[Multihash, set[str]]
    """For each remaining block, the ids of the owners that are not known to have it."""


def give_up(
    local: LocalStore, cluster: Cluster, stand_in: StandIn, surplus: list[tuple[Live, Seen]]
) -> GivenUp:
    """Drop the surplus blocks that enough other members hold.

    The query renews the remote replicas, and the local one is deleted only if it has not been renewed since it was
    listed. So if two nodes rely on each other, at most one drops its replica.
    """
    questions: dict[str, list[Multihash]] = collections.defaultdict(list)
    for live, _ in surplus:
        for id in owners(stand_in(shard_of(live.block)), live):
            questions[id].append(live.block)
    holders: dict[Multihash, set[str]] = collections.defaultdict(set)
    _ask_who_holds(cluster, questions, holders)
    full: dict[Multihash, set[str]] = {}
    lacking: dict[Multihash, set[str]] = {}
    next_ranks: dict[str, list[Multihash]] = collections.defaultdict(list)
    for live, _ in surplus:
        asked = owners(stand_in(shard_of(live.block)), live)
        lacking[live.block] = set(asked) - holders[live.block]
        full[live.block] = {id for id in lacking[live.block] if not cluster.member(id).has_room(live.size)}
        if lacking[live.block] and lacking[live.block] == full[live.block]:
            for id in cluster.ranks(shard_of(live.block)):
                if id != cluster.id and id not in asked:
                    next_ranks[id].append(live.block)
    _ask_who_holds(cluster, next_ranks, holders)
    certain, branches = [], set()
    for live, seen in surplus:
        if may_give_up(stand_in(shard_of(live.block)), live, holders[live.block], full[live.block]):
            if live.is_branch:
                branches.add(live.block)
            else:
                certain.append((live.block, seen.token))
    gone = local.run(lambda: {block for block, token in certain if local.store.discard(block, token)})
    metrics.BLOCKS_GIVEN_UP.inc(len(gone))
    done = gone | branches
    return GivenUp(done, {block: ids for block, ids in lacking.items() if block not in done})


def _ask_who_holds(
    cluster: Cluster, questions: dict[str, list[Multihash]], holders: dict[Multihash, set[str]]
) -> None:
    for id, blocks in ask(cluster, "renew", questions).having.items():
        for block in blocks:
            holders[block].add(id)


class Counted(NamedTuple):
    """Replica statistics of the blocks that this node is responsible for, by part of the digest space."""

    figures: dict[int, Figures]
    lost: list[Live]
    shards: dict[int, str]
    """The replication state of each shard that has such blocks (`core/stats.py`)."""
    repairable: set[int]
    """The parts with under-replicated blocks for which another node is available."""


def count(cluster: Cluster, stand_in: StandIn, counted: Iterable[Alike]) -> Counted:
    """Count each block's reachable replicas. Asks the owners first, and all members about blocks with too few."""
    groups = [(stand_in(shard_of(lives[0].block)), lives, is_here) for lives, is_here in counted]
    questions: dict[str, list[Multihash]] = collections.defaultdict(list)
    for stand, lives, _ in groups:
        for id in stand.order[: wanted(stand, lives[0])]:
            if id != stand.me and id in stand.reachable:
                questions[id].extend(live.block for live in lives)
    elsewhere: Counter[Multihash] = Counter()
    silent = _add_up(cluster, questions, elsewhere)
    short = [
        live.block for stand, lives, is_here in groups if (least := wanted(stand, lives[0]) - is_here) > 0
        for live in lives if elsewhere.get(live.block, 0) < least
    ]
    if short:
        asked = {id: set(blocks) for id, blocks in questions.items()}
        others = [peer.member.id for peer in cluster.live_peers()]
        silent |= _add_up(
            cluster, {id: [block for block in short if block not in asked.get(id, ())] for id in others}, elsewhere
        )
    return _figures(groups, elsewhere, is_certain=not silent and not cluster.absent())


def only_here(cluster: Cluster, lives: Iterable[Live]) -> list[Live]:
    """Return the local blocks that no other member reports having. Asks likely holders first, then all members."""
    left = {live.block: live for live in lives}
    questions: dict[str, list[Multihash]] = collections.defaultdict(list)
    for block, live in left.items():
        others = [id for id in cluster.ranks(shard_of(block)) if id != cluster.id]
        for id in others[: live.copies]:
            questions[id].append(block)
    copies: Counter[Multihash] = Counter()
    _add_up(cluster, questions, copies)
    if rest := [block for block in left if not copies[block]]:
        _add_up(cluster, {peer.member.id: rest for peer in cluster.live_peers()}, copies)
    return [live for block, live in left.items() if not copies[block]]


def _add_up(cluster: Cluster, questions: dict[str, list[Multihash]], copies: Counter[Multihash]) -> set[str]:
    """Query members and add their replicas to `copies`. Returns the ids of those that did not respond."""
    answers = ask(cluster, "check", {id: blocks for id, blocks in questions.items() if blocks})
    for having in answers.having.values():
        copies.update(having)
    return set(answers.silent)


def _figures(
    groups: list[tuple[Stand, list[Live], bool]], elsewhere: Mapping[Multihash, int], is_certain: bool
) -> Counted:
    states: dict[int, list[Figures]] = collections.defaultdict(list)
    lost: list[Live] = []
    shards: dict[int, str] = {}
    repairable: set[int] = set()
    for stand, lives, is_here in groups:
        by_copies: dict[int, list[Live]] = collections.defaultdict(list)
        for live in lives:
            by_copies[elsewhere.get(live.block, 0) + is_here].append(live)
        for copies, found in by_copies.items():
            state = count_state(stand, found, copies, is_certain)
            states[part_of(found[0].block)].append(state)
            shard = shard_of(found[0].block)
            shards[shard] = max(shards.get(shard, UNKNOWN), state_of(state))
            if copies < wanted(stand, found[0]):
                repairable.add(part_of(found[0].block))
            if state.lost_blocks:
                lost += found
    return Counted({part: total(found) for part, found in states.items()}, lost, shards, repairable)
