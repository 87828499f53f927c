"""Compares the blocks on disk with the live set, for one shard. Runs in a native thread.

`repair/audit/block_decisions.py` decides what to do about each block. This module inspects the disk and collects those
decisions. It changes nothing.
"""

import collections
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import NamedTuple, Protocol

from xxhash import xxh3_64_intdigest

from p2pfs.disks.blocks.store_interface import BlockStat, BlockStore
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.repair.audit.block_decisions import AuditAction, ShardView, decide


class LiveBlocks(Protocol):
    """A live set: `live_table.py` or `live_index.py`. Methods raise OSError."""

    def shard(self, shard: int) -> dict[Multihash, LiveBlock]:
        """Return the live blocks of a shard."""

    def shards(self) -> set[int]:
        """Return the shards that may have live blocks."""

    def look_up(self, blocks: Collection[Multihash]) -> dict[Multihash, LiveBlock]:
        """Return those of the blocks that are live."""


class BlockGroup(NamedTuple):
    """Live blocks of one shard that need the same action. They differ only in hash and size."""

    blocks: list[LiveBlock]
    is_local: bool


class Comparison(NamedTuple):
    """The blocks of a comparison, by category. A block may be in several categories."""

    missing: list[LiveBlock]
    """Blocks that belong on this node but are absent."""
    surplus: list[LiveBlock]
    """Blocks that are stored here but belong on other nodes."""
    counted: list[BlockGroup]
    """Blocks whose replicas this node is responsible for counting."""
    garbage: list[tuple[Multihash, BlockStat]]
    """Blocks that are stored here but that no pin references."""
    retained: list[LiveBlock]
    """Blocks that are stored here and referenced only by recently removed pins."""


def checksum(blocks: Iterable[Multihash]) -> int:
    """Return a sum over distinct blocks."""
    return sum(map(xxh3_64_intdigest, blocks))


def compare(
    store: BlockStore, live: Mapping[Multihash, LiveBlock], on_disk: set[Multihash],
    placement: Callable[[int], ShardView], is_listed: bool,
) -> Comparison:
    """Compare the live blocks of a shard with those on disk. Propagates the store's errors.

    Unless `is_listed`, `on_disk` is from the index: a block that seems to be missing is added to it if its file exists.
    """
    result = _compare(store, live, on_disk, placement)
    if not is_listed and (found := [it.block for it in result.missing if store.has(it.block)]):
        on_disk.update(found)
        return _compare(store, live, on_disk, placement)
    return result


def _compare(
    store: BlockStore, live: Mapping[Multihash, LiveBlock], on_disk: set[Multihash],
    placement: Callable[[int], ShardView]
) -> Comparison:
    result = Comparison([], [], [], [], [])
    for live_blocks, is_local in _group(live.values(), on_disk):
        task = decide(placement(shard_of(live_blocks[0].block)), live_blocks[0], is_local)
        if is_local and not live_blocks[0].is_live:
            result.retained.extend(live_blocks)
        if AuditAction.FETCH in task:
            result.missing.extend(live_blocks)
        if AuditAction.DROP in task:
            result.surplus.extend(live_blocks)
        if AuditAction.COUNT in task:
            result.counted.append(BlockGroup(live_blocks, is_local))
    for block in on_disk - live.keys():
        task = decide(placement(shard_of(block)), None, is_local=True)
        if AuditAction.COLLECT in task and (info := store.stat_block(block)):
            result.garbage.append((block, info))
    return result


def _group(live_blocks: Iterable[LiveBlock], on_disk: set[Multihash]) -> Iterator[BlockGroup]:
    groups: dict[tuple[int, int, bool, int, bool], list[LiveBlock]] = collections.defaultdict(list)
    for live in live_blocks:
        groups[shard_of(live.block), live.replicas, live.is_branch, live.parity, live.block in on_disk].append(live)
    return (BlockGroup(group, key[-1]) for key, group in groups.items())
