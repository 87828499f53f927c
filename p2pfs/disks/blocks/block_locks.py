"""Serializes changes to each block, and lets readers detect concurrent changes without locking."""

import contextlib
import threading
from collections.abc import Iterable, Iterator

from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.placement import SHARDS


class BlockLocks:
    """Per-block locks. There is no global lock: thread safety relies on atomic dict and list operations.

    Reads are optimistic, as with a sequence lock: take a `version`, read, and trust the result only if the mark is
    unchanged.
    """

    def __init__(self) -> None:
        self._locks: dict[Multihash, threading.Lock] = {}
        self._versions: list[object] = [None] * SHARDS

    @contextlib.contextmanager
    def lock_block(self, block: Multihash) -> Iterator[int]:
        """Lock one block and yield its shard."""
        with self.lock_blocks([block]):
            yield shard_of(block)

    @contextlib.contextmanager
    def lock_blocks(self, blocks: Iterable[Multihash]) -> Iterator[None]:
        """Lock all of these blocks."""
        own_lock, locked = threading.Lock(), []
        with own_lock:
            try:
                # Locking in sorted order prevents deadlocks.
                for block in sorted(set(blocks)):
                    while (other := self._locks.setdefault(block, own_lock)) is not own_lock:
                        with other:  # held until the other change is complete
                            pass
                    locked.append(block)
                    self._versions[shard_of(block)] = object()
                yield
            finally:
                for block in locked:
                    self._versions[shard_of(block)] = object()
                    del self._locks[block]

    def version(self, shard: int) -> object:
        """Return a token that is replaced whenever a change in the shard begins or ends."""
        return self._versions[shard]

    def is_locked(self, block: Multihash) -> bool:
        """Return whether a thread holds the block's lock."""
        return block in self._locks

    @property
    def is_idle(self) -> bool:
        """Whether no block is locked."""
        return not self._locks

    def wait_for_block(self, block: Multihash) -> bool:
        """Wait for the change of the block that is in progress, and return whether there was one."""
        if (lock := self._locks.get(block)) is None:
            return False
        with lock:
            return True

    def wait_for_shard(self, shard: int) -> None:
        """Wait for the changes in progress in the shard to complete."""
        for block, lock in list(self._locks.items()):
            if shard_of(block) == shard:
                with lock:
                    pass

    def versions(self) -> list[object]:
        """Return the `version` of every shard."""
        return self._versions.copy()

    def is_unchanged_since(self, version: object, shard: int) -> bool:
        """Return whether no change in the shard is in progress or has happened since `version` was taken."""
        return self.are_unchanged_since([version], range(shard, shard + 1))

    def are_unchanged_since(self, versions: list[object], shards: range) -> bool:
        """Like `is_unchanged_since`, for consecutive shards."""
        is_same = self._versions[shards.start : shards.stop] == versions
        return is_same and all(shard_of(block) not in shards for block in list(self._locks))
