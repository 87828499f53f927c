"""Batches the small blocks of a store, so that they share one greenlet, one message per member and one disk sync.

Batches grow with the load: blocks that arrive while other batches are in flight join the next one.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Sequence
from typing import NamedTuple

from p2pfs.core.ipld.cid import CID
from p2pfs.core.protocol import block_batch
from p2pfs.pacing.budget import Budget

MAX_SMALL_IN_FLIGHT = 512
MAX_SMALL_IN_FLIGHT_BYTES = 4 * 1024 * 1024
"""Limits on the count and bytes of small files, directories and branches in flight. A single item may be larger."""
MAX_BATCHES = 3
"""Batches in flight at once: one being hashed, one being sent, and one being synced."""
MIN_BATCH_SIZE = 32
"""The number of waiting blocks needed to start another batch while one is in flight."""


class SmallBlock(NamedTuple):
    """A block of at most `buffers.SMALL` bytes."""

    data: bytes
    cid: CID | None
    """None for a leaf, whose CID is computed with the batch."""
    on_done: Callable[[CID], None]
    """Called with the CID once the block is replicated."""


class SmallWriteBatcher:
    """Batches the small blocks of one store. `add` applies backpressure, so any number of blocks may be added."""

    def __init__(
        self, spawn: Callable[[str, Callable[[], None]], None],
        replicate: Callable[[Sequence[SmallBlock]], Sequence[CID]]
    ) -> None:
        """`replicate` replicates a batch or raises. It is still called for later batches after an error."""
        self.budget = Budget(MAX_SMALL_IN_FLIGHT, MAX_SMALL_IN_FLIGHT_BYTES)
        self._spawn = spawn
        self._replicate = replicate
        self._waiting: collections.deque[SmallBlock] = collections.deque()
        self._running = 0

    def add(self, small: SmallBlock) -> None:
        """Queue a block, waiting until the budget has capacity for it."""
        self.budget.acquire(len(small.data))
        self._waiting.append(small)
        self._maybe_start()

    def _maybe_start(self) -> None:
        if len(self._waiting) >= (MIN_BATCH_SIZE if self._running else 1) and self._running < MAX_BATCHES:
            self._running += 1
            self._spawn("batch", self._run_batch)

    def _run_batch(self) -> None:
        batch = self._next_batch()
        try:
            cids = self._replicate(batch) if batch else ()
        finally:
            for small in batch:
                self.budget.release(len(small.data))
            self._running -= 1
            self._maybe_start()
        for small, cid in zip(batch, cids, strict=True):
            small.on_done(cid)  # after the release above, because the callback may need budget too

    def _next_batch(self) -> list[SmallBlock]:
        """Take as many waiting blocks as fit into one message."""
        batch: list[SmallBlock] = []
        left = block_batch.BATCH_BYTES
        while self._waiting and (left := left - block_batch.weight(len(self._waiting[0].data))) >= 0:
            batch.append(self._waiting.popleft())
        return batch
