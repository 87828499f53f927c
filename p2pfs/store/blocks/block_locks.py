"""Serializes changes to each block, and lets readers detect concurrent changes without locking."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable, Iterator

from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.placement import SHARDS


class BlockLocks:
    """Per-block locks. There is no global lock: thread safety relies on atomic dict and list operations.

    Reads are optimistic, as with a sequence lock: take a `mark`, read, and trust the result only if the mark is
    unchanged.
    """

    def __init__(self) -> None:
        self._in_work: dict[Multihash, threading.Lock] = {}
        self._marks: list[object] = [None] * SHARDS

    @contextlib.contextmanager
    def of(self, block: Multihash) -> Iterator[int]:
        """Lock one block and yield its shard."""
        with self.of_all([block]):
            yield shard_of(block)

    @contextlib.contextmanager
    def of_all(self, blocks: Iterable[Multihash]) -> Iterator[None]:
        """Lock all of these blocks."""
        mine, taken = threading.Lock(), []
        with mine:
            try:
                # Locking in sorted order prevents deadlocks.
                for block in sorted(set(blocks)):
                    while (other := self._in_work.setdefault(block, mine)) is not mine:
                        with other:  # held until the other change is complete
                            pass
                    taken.append(block)
                    self._marks[shard_of(block)] = object()
                yield
            finally:
                for block in taken:
                    self._marks[shard_of(block)] = object()
                    del self._in_work[block]

    def mark(self, shard: int) -> object:
        """Return a token that is replaced whenever a change in the shard begins or ends."""
        return self._marks[shard]

    def is_changing(self, block: Multihash) -> bool:
        """Return whether a thread holds the block's lock."""
        return block in self._in_work

    def settle(self, shard: int) -> None:
        """Wait for the changes in progress in the shard to complete."""
        for block, lock in list(self._in_work.items()):
            if shard_of(block) == shard:
                with lock:
                    pass

    def is_quiet_since(self, mark: object, shard: int) -> bool:
        """Return whether no change in the shard is in progress or has happened since `mark` was taken."""
        return self._marks[shard] is mark and all(shard_of(block) != shard for block in list(self._in_work))
