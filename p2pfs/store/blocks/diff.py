"""Compares the blocks on disk with the live set, for one range of digests. Runs in a native thread.

`core/repair/audit.py` decides what to do about each block. This module inspects the disk and collects those decisions.
It changes nothing.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.repair.audit import Live, Stand, Task, decide
from p2pfs.store.blocks.base import BlockStore, Seen


class Alike(NamedTuple):
    """Live blocks of one shard that need the same action. They differ only in hash and size."""

    lives: list[Live]
    is_here: bool


class Comparison(NamedTuple):
    """The blocks of a comparison, by category. A block may be in several categories."""

    missing: list[Live]
    """Blocks that belong on this node but are absent."""
    surplus: list[tuple[Live, Seen]]
    """Blocks that are stored here but belong on other nodes."""
    counted: list[Alike]
    """Blocks whose replicas this node is responsible for counting."""
    unwanted: list[tuple[Multihash, Seen]]
    """Blocks that are stored here but that no pin references."""
    kept: list[Live]
    """Blocks that are stored here and referenced only by recently removed pins."""


def compare(
    store: BlockStore, live: Mapping[Multihash, Live], shards: Iterable[int], stand_in: Callable[[int], Stand]
) -> Comparison:
    """Compare the live blocks with all blocks on disk in these shards. Propagates the store's errors."""
    here = set().union(*map(store.iterate, shards))
    return _compare(store, live, here, stand_in)


def compare_some(
    store: BlockStore, live: Mapping[Multihash, Live], stand_in: Callable[[int], Stand]
) -> Comparison:
    """Compare only these live blocks with the disk."""
    here = {block for block in live if store.has(block)}
    return _compare(store, live, here, stand_in)


def _compare(
    store: BlockStore, live: Mapping[Multihash, Live], here: set[Multihash], stand_in: Callable[[int], Stand]
) -> Comparison:
    found = Comparison([], [], [], [], [])
    for lives, is_here in _alike(live.values(), here):
        task = decide(stand_in(shard_of(lives[0].block)), lives[0], is_here)
        if is_here and not lives[0].copies:
            found.kept.extend(lives)
        if Task.FETCH in task:
            found.missing.extend(lives)
        if Task.GIVE_UP in task:
            found.surplus.extend((it, seen) for it in lives if (seen := store.seen(it.block)))
        if Task.COUNT in task:
            found.counted.append(Alike(lives, is_here))
    for block in here - live.keys():
        task = decide(stand_in(shard_of(block)), None, is_here=True)
        if Task.COLLECT in task and (seen := store.seen(block)):
            found.unwanted.append((block, seen))
    return found


def _alike(lives: Iterable[Live], here: set[Multihash]) -> Iterator[Alike]:
    groups: dict[tuple[int, int, bool, bool], list[Live]] = collections.defaultdict(list)
    for live in lives:
        block, copies, _, is_branch = live
        groups[shard_of(block), copies, is_branch, block in here].append(live)
    return (Alike(found, is_here) for (_, _, _, is_here), found in groups.items())
