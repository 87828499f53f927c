"""Recounts the stored blocks shard by shard, concurrently with puts and removals."""

from __future__ import annotations

import functools
import itertools
import threading
from collections.abc import Callable, Iterable

from p2pfs import errors
from p2pfs.core.placement import SHARDS
from p2pfs.store.blocks.block_locks import BlockLocks
from p2pfs.store.blocks.space_accounting import Space


class Recount:
    """Makes the counters of a `Space` exact. Only one count runs at a time."""

    def __init__(
        self, space: Space, locks: BlockLocks, sizes: Callable[[int], Iterable[int]],
        existing_shards: Callable[[], Iterable[int]] = lambda: range(SHARDS),
    ) -> None:
        """`sizes` lists a shard's directory and yields its block sizes in bytes.

        `existing_shards` returns the shards that may currently have blocks.
        """
        self._space = space
        self._locks = locks
        self._sizes = sizes
        self._existing_shards = existing_shards
        self._counting = threading.Lock()
        self._is_stopped = False

    def stop(self) -> None:
        """Interrupt a running count and prevent new ones. A count can take minutes on a large disk."""
        self._is_stopped = True

    def run(self) -> None:
        """Count all shards. Propagates errors from `sizes`, and raises Interrupted after `stop`."""
        with self._counting:
            self._count()

    def run_if_needed(self) -> None:
        """Count, unless another thread has just done so."""
        with self._counting:
            if self._space.needs_recount:
                self._count()

    def _count(self) -> None:
        self._space.begin_count()
        # One listing finds the existing shard directories: a small store has few, and probing each missing one is
        # costly. Take the marks first, so that a shard that gets its first block in between is still scanned.
        versions = self._locks.versions()
        for before, shard in itertools.pairwise([-1, *sorted(self._existing_shards()), SHARDS]):
            empty = range(before + 1, shard)
            is_unchanged = functools.partial(self._locks.are_unchanged_since, versions[empty.start : shard], empty)
            is_counted = not empty or self._space.count_shard(empty[-1], 0, 0, is_unchanged)
            self._count_each(range(shard if is_counted else empty.start, min(shard + 1, SHARDS)))
        self._space.end_count()

    def check_running(self) -> None:
        """Raise Interrupted after `stop`."""
        if self._is_stopped:
            raise errors.Interrupted("usage recount cancelled: the node is stopping")

    def _count_each(self, shards: range) -> None:
        self.check_running()
        for shard in shards:
            while not self._count_shard(shard):
                self._locks.wait_for_shard(shard)

    def _count_shard(self, shard: int) -> bool:
        """Count one shard. Return False if it changed during the count."""
        version = self._locks.version(shard)
        blocks = size = 0
        for block_size in self._sizes(shard):
            blocks += 1
            size += block_size
        return self._space.count_shard(
            shard, blocks, size, is_unchanged=lambda: self._locks.is_unchanged_since(version, shard)
        )
