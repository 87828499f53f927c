"""The queue of blocks that this node is missing. The audit fills it part by part, and `resync.py` drains it."""

from __future__ import annotations

import collections
from collections.abc import Iterable
from typing import NamedTuple

from p2pfs.core.ipld.multihash import Multihash, digest_of
from p2pfs.core.repair.block_decisions import LiveBlock
from p2pfs.store.blocks.live_table import PARTITIONS

PARTS = PARTITIONS
"""The digest space is divided into parts by the first byte. They match the partitions of `store.blocks.live_table`."""
MAX_TRACKED_BLOCKS = 50_000
"""The most blocks to track individually, about 15 MB. Further blocks are only counted until these are done."""


def part_of(block: Multihash) -> int:
    """Return the part of the digest space that contains a block."""
    return digest_of(block)[0]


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
        self._parts: list[dict[Multihash, LiveBlock]] = [{} for _ in range(PARTS)]
        self._untracked = [ZERO_AMOUNT] * PARTS
        self._set_aside: dict[Multihash, str] = {}
        self._displaced_by_part = [ZERO_AMOUNT] * PARTS
        self._tracked = 0
        self._queue: collections.OrderedDict[Multihash, None] = collections.OrderedDict()
        self._in_flight: set[Multihash] = set()
        self.missing = ZERO_AMOUNT
        """All missing blocks, including those that are only counted."""
        self.displaced = ZERO_AMOUNT
        """The missing blocks that other nodes hold instead, because this disk is full."""
        self._first: Multihash = Multihash(bytes(34))
        """Slots in memory are assigned starting at this block, wrapping around."""
        self._next: Multihash | None = None
        """The first block after `_first` that got no slot."""

    @property
    def is_idle(self) -> bool:
        """Whether no block is queued or being fetched."""
        return not self._queue and not self._in_flight

    def is_missing_in(self, part: int) -> bool:
        """Return whether a part has missing blocks other than displaced ones, which a retry cannot help."""
        return len(self._parts[part]) + self._untracked[part].blocks > self._displaced_by_part[part].blocks

    def rotate(self, parts: Iterable[int]) -> list[int]:
        """Return the order in which to `replace` parts, starting where the last comparison ran out of slots."""
        self._first, self._next = self._next or self._first, None
        return sorted(parts, key=lambda part: (part - part_of(self._first)) % PARTS)

    def replace(self, part: int, live_blocks: Iterable[LiveBlock]) -> None:
        """Replace the set of missing blocks of a part."""
        before = self._parts[part].copy()
        ranks = {block: 2 if block in self._set_aside else 0 for block in before}  # new blocks get rank 1
        for live in before.values():
            self._untrack(live)
        untracked, displaced = self._untracked[part], self._displaced_by_part[part]
        self.missing = self.missing.plus(-untracked.blocks, -untracked.bytes)
        self.displaced = self.displaced.plus(-displaced.blocks, -displaced.bytes)
        self._untracked[part] = self._displaced_by_part[part] = ZERO_AMOUNT
        self.add(sorted(live_blocks, key=lambda live: (ranks.get(live.block, 1), self._sort_key(live.block))))
        for block in before.keys() - self._parts[part].keys():
            self._queue.pop(block, None)

    def add(self, live_blocks: Iterable[LiveBlock]) -> None:
        """Add missing blocks, ignoring those that are already tracked."""
        for live in live_blocks:
            part = part_of(live.block)
            if live.block in self._parts[part]:
                continue
            self.missing = self.missing.plus(1, live.size)
            if self._tracked >= MAX_TRACKED_BLOCKS and not self._evict():
                self._untracked[part] = self._untracked[part].plus(1, live.size)
                if self._next is None or self._sort_key(live.block) < self._sort_key(self._next):
                    self._next = live.block
                continue
            self._parts[part][live.block] = live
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
        part = part_of(block)
        self._untracked[part] = self._untracked[part].plus(1, self._parts[part].pop(block).size)
        self._tracked -= 1
        return True

    def take(self) -> LiveBlock | None:
        """Return the next block to fetch, or None. The caller must pass it to `done` or `set_aside`."""
        if not self._queue:
            return None
        block, _ = self._queue.popitem(last=False)
        self._in_flight.add(block)
        return self._parts[part_of(block)][block]

    def done(self, live: LiveBlock) -> None:
        """Remove a block that is now on this disk."""
        self._in_flight.discard(live.block)
        tracked = self._parts[part_of(live.block)].get(live.block)
        if tracked is not None:
            self._untrack(tracked)

    def set_aside(self, live: LiveBlock, reason: str) -> None:
        """Skip a block until the next comparison. `reason` is `failed` or `displaced`."""
        self._in_flight.discard(live.block)
        tracked = self._parts[part_of(live.block)].get(live.block)
        if tracked is not None and live.block not in self._set_aside:
            self._set_aside[live.block] = reason
            if reason == "displaced":
                self._count_displaced(tracked, 1)

    def _untrack(self, live: LiveBlock) -> None:
        del self._parts[part_of(live.block)][live.block]
        self._tracked -= 1
        self.missing = self.missing.plus(-1, -live.size)
        if self._set_aside.pop(live.block, "") == "displaced":
            self._count_displaced(live, -1)

    def _count_displaced(self, live: LiveBlock, count: int) -> None:
        part = part_of(live.block)
        self._displaced_by_part[part] = self._displaced_by_part[part].plus(count, count * live.size)
        self.displaced = self.displaced.plus(count, count * live.size)
