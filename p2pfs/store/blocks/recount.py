"""Recounts the stored blocks shard by shard, concurrently with puts and removals."""

from __future__ import annotations

import threading
from collections.abc import Callable, Container, Iterable

from p2pfs import errors
from p2pfs.core.placement import SHARDS
from p2pfs.store.blocks.block_locks import BlockLocks
from p2pfs.store.blocks.space import Space


class Recount:
    """Makes the counters of a `Space` exact. Only one count runs at a time."""

    def __init__(
        self, space: Space, changes: BlockLocks, sizes: Callable[[int], Iterable[int]],
        filled: Callable[[], Container[int]] = lambda: range(SHARDS),
    ) -> None:
        """`sizes` lists a shard's directory and yields its block sizes in bytes.

        `filled` returns the shards that may currently have blocks.
        """
        self._space = space
        self._changes = changes
        self._sizes = sizes
        self._filled = filled
        self._counting = threading.Lock()
        self._is_over = False

    def stop(self) -> None:
        """Interrupt a running count and prevent new ones. A count can take minutes on a large disk."""
        self._is_over = True

    def run(self) -> None:
        """Count all shards. Propagates errors from `sizes`, and raises Interrupted after `stop`."""
        with self._counting:
            self._count()

    def run_first(self) -> None:
        """Count, unless another thread has just done so."""
        with self._counting:
            if self._space.needs_count:
                self._count()

    def _count(self) -> None:
        self._space.begin_count()
        # One listing finds the existing shard directories: a small store has few, and probing each missing one is
        # costly. Take the marks first, so that a shard that gets its first block in between is still scanned.
        marks = [self._changes.mark(shard) for shard in range(SHARDS)]
        filled = self._filled()
        for shard, mark in enumerate(marks):
            if self._is_over:
                raise errors.Interrupted("usage recount cancelled: the node is stopping")
            if shard not in filled and self._take(shard, 0, 0, mark):
                continue
            while not self._count_shard(shard):
                self._changes.settle(shard)
        self._space.end_count()

    def _count_shard(self, shard: int) -> bool:
        """Count one shard. Return False if it changed during the count."""
        mark = self._changes.mark(shard)
        blocks = size = 0
        for found in self._sizes(shard):
            blocks += 1
            size += found
        return self._take(shard, blocks, size, mark)

    def _take(self, shard: int, blocks: int, size: int, mark: object) -> bool:
        return self._space.count_shard(
            shard, blocks, size, is_unchanged=lambda: self._changes.is_quiet_since(mark, shard)
        )
