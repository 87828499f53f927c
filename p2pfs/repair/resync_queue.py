"""The queue of blocks that this node is missing. The audit fills it shard by shard, and `resync.py` drains it."""

import collections
import math
from collections.abc import Iterable
from typing import NamedTuple

from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.placement import SHARDS

MAX_TRACKED_BLOCKS = 50_000
"""The most blocks to track individually, about 15 MB. Further blocks are only counted until these are done."""
EXTRA_SLOTS = 8192
"""For `promote`: one answer of a member that waits, and one that is being fetched."""


class Amount(NamedTuple):
    """A number of blocks and their total size."""

    blocks: int = 0
    bytes: int = 0

    def plus(self, blocks: int, size: int) -> Amount:
        """Return the sum of this amount and `blocks` blocks of `size` bytes in total."""
        return Amount(self.blocks + blocks, self.bytes + size)


ZERO_AMOUNT = Amount()


class ResyncQueue:
    """Blocks to fetch. Each stays queued until it is stored, or set aside as failed or displaced (the disk is full).

    Unfetchable blocks cannot starve the others: blocks that were set aside give up their slots in memory, the next
    comparison starts where the slots ran out (`rotate`), and waiting blocks keep their position in the queue.
    """

    def __init__(self) -> None:
        self._shards: list[dict[Multihash, LiveBlock]] = [{} for _ in range(SHARDS)]
        self._untracked = [ZERO_AMOUNT] * SHARDS
        self._set_aside: dict[Multihash, str] = {}
        self._displaced_by_shard = [ZERO_AMOUNT] * SHARDS
        self._tracked = 0
        self._queue: collections.OrderedDict[Multihash, None] = collections.OrderedDict()
        self._in_flight: set[Multihash] = set()
        self.missing = ZERO_AMOUNT
        """All missing blocks, including those that are only counted."""
        self.displaced = ZERO_AMOUNT
        """The missing blocks that other nodes hold instead, because this disk is full."""
        self._first: Multihash = bytes(34)
        """Slots in memory are assigned starting at this block, wrapping around."""
        self._next: Multihash | None = None
        """The first block after `_first` that got no slot."""

    @property
    def is_idle(self) -> bool:
        """Whether no block is queued or being fetched."""
        return not self._queue and not self._in_flight

    @property
    def has_run_dry(self) -> bool:
        """Whether no block is queued, although some are missing that got no slot."""
        return not self._queue and self.missing.blocks > self._tracked

    def is_missing_in(self, shard: int) -> bool:
        """Return whether a shard has missing blocks other than displaced ones, which a retry cannot help."""
        return len(self._shards[shard]) + self._untracked[shard].blocks > self._displaced_by_shard[shard].blocks

    @property
    def incomplete_shards(self) -> set[int]:
        """The shards with missing blocks, including displaced ones."""
        if not self.missing.blocks:
            return set()
        return {shard for shard in range(SHARDS) if self._shards[shard] or self._untracked[shard].blocks}

    @property
    def missing_shards(self) -> list[int]:
        """The shards for which `is_missing_in` holds."""
        return list(filter(self.is_missing_in, self.incomplete_shards))

    def rotate(self, shards: Iterable[int]) -> list[int]:
        """Return the order in which to `replace` shards, starting where the last comparison ran out of slots."""
        self._first, self._next = self._next or self._first, None
        return sorted(shards, key=lambda shard: (shard - shard_of(self._first)) % SHARDS)

    def replace(self, shard: int, live_blocks: Iterable[LiveBlock]) -> None:
        """Replace the set of missing blocks of a shard."""
        if not live_blocks and not self._shards[shard] and not self._untracked[shard].blocks:
            return
        before = self._shards[shard].copy()
        ranks = {block: 2 if block in self._set_aside else 0 for block in before}  # new blocks get rank 1
        for live in before.values():
            self._untrack(live)
        untracked, displaced = self._untracked[shard], self._displaced_by_shard[shard]
        self.missing = self.missing.plus(-untracked.blocks, -untracked.bytes)
        self.displaced = self.displaced.plus(-displaced.blocks, -displaced.bytes)
        self._untracked[shard] = self._displaced_by_shard[shard] = ZERO_AMOUNT
        self.add(sorted(live_blocks, key=lambda live: (ranks.get(live.block, 1), self._sort_key(live.block))))
        for block in before.keys() - self._shards[shard].keys():
            self._queue.pop(block, None)

    def add(self, live_blocks: Iterable[LiveBlock]) -> None:
        """Add missing blocks, ignoring those that are already tracked."""
        for live in live_blocks:
            shard = shard_of(live.block)
            if live.block in self._shards[shard]:
                continue
            self.missing = self.missing.plus(1, live.size)
            if self._tracked >= MAX_TRACKED_BLOCKS and not self._evict():
                self._untracked[shard] = self._untracked[shard].plus(1, live.size)
                if self._next is None or self._sort_key(live.block) < self._sort_key(self._next):
                    self._next = live.block
                continue
            self._shards[shard][live.block] = live
            self._tracked += 1
            if live.block not in self._in_flight:
                self._queue[live.block] = None  # a block that is already queued keeps its position

    def _sort_key(self, block: Multihash) -> tuple[bool, bytes]:
        """Sort key that orders digests starting at `_first`, wrapping around."""
        return block[2:] < self._first[2:], block[2:]

    def _evict(self) -> bool:
        """Free the slot of a block that was set aside. It would not be retried before the next comparison anyway."""
        if not self._set_aside:
            return False
        block, _ = self._set_aside.popitem()
        shard = shard_of(block)
        self._untracked[shard] = self._untracked[shard].plus(1, self._shards[shard].pop(block).size)
        self._tracked -= 1
        return True

    @property
    def first(self) -> LiveBlock | None:
        """The block that `take` would return."""
        return next((self._shards[shard_of(it)][it] for it in self._queue), None)

    def is_waiting(self, block: Multihash) -> bool:
        """Return whether a block is queued, and not taken yet."""
        return block in self._queue

    def promote(self, live_blocks: Iterable[LiveBlock]) -> list[Multihash]:
        """Queue missing blocks before all others, also in the extra slots, and return those that now wait."""
        promoted = []
        for live in live_blocks:
            tracked, untracked = self._shards[shard := shard_of(live.block)], self._untracked[shard]
            if live.block not in tracked and live.block not in self._in_flight:
                if self._tracked >= MAX_TRACKED_BLOCKS + EXTRA_SLOTS:
                    continue
                # It may not be among the counted ones, so the last of those stays until the shard is compared again.
                displaced = self._displaced_by_shard[shard]
                if untracked.blocks > displaced.blocks + 1 and untracked.bytes >= displaced.bytes + live.size:
                    self._untracked[shard] = untracked.plus(-1, -live.size)
                else:
                    self.missing = self.missing.plus(1, live.size)
                tracked[live.block], self._queue[live.block] = live, None
                self._tracked += 1
            promoted += [live.block] * (live.block in self._queue)
        for block in reversed(promoted):
            self._queue.move_to_end(block, last=False)
        return promoted

    def take(self, max_bytes: float = math.inf) -> LiveBlock | None:
        """Return the next block to fetch, unless it is larger. The caller must pass it to `done` or `set_aside`."""
        if (live := self.first) is None or live.size > max_bytes:
            return None
        del self._queue[live.block]
        self._in_flight.add(live.block)
        return live

    def done(self, live: LiveBlock) -> None:
        """Remove a block that is now on this disk."""
        self._in_flight.discard(live.block)
        tracked = self._shards[shard_of(live.block)].get(live.block)
        if tracked is not None:
            self._untrack(tracked)

    def set_aside(self, live: LiveBlock, reason: str) -> None:
        """Skip a block until the next comparison. `reason` is `failed` or `displaced`."""
        self._in_flight.discard(live.block)
        tracked = self._shards[shard_of(live.block)].get(live.block)
        if tracked is not None and live.block not in self._set_aside:
            self._set_aside[live.block] = reason
            if reason == "displaced":
                self._count_displaced(tracked, 1)

    def _untrack(self, live: LiveBlock) -> None:
        del self._shards[shard_of(live.block)][live.block]
        self._tracked -= 1
        self.missing = self.missing.plus(-1, -live.size)
        if self._set_aside.pop(live.block, "") == "displaced":
            self._count_displaced(live, -1)

    def _count_displaced(self, live: LiveBlock, count: int) -> None:
        shard = shard_of(live.block)
        self._displaced_by_shard[shard] = self._displaced_by_shard[shard].plus(count, count * live.size)
        self.displaced = self.displaced.plus(count, count * live.size)
