"""Gives greenlets access to the local block store, by running each call as a job in a native thread."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import ParamSpec, TypeVar

from p2pfs import errors, green, metrics
from p2pfs.batcher import Batcher
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.node.transfer.buffers import SMALL
from p2pfs.store.blocks.base import BlockStore, Outcome, Usage
from p2pfs.store.blocks.jobs import Taken, read_small, take_leaf, take_leaf_from

P = ParamSpec("P")
T = TypeVar("T")
Block = tuple[Multihash, memoryview]

SMALL_BATCH = 64
"""Small local blocks per write job; a peer may send up to `block_batch.MAX_BLOCKS_PER_BATCH`. Each block needs an open
file.
"""
BATCHES = 4
"""Concurrent write jobs. While some wait for the disk, others hash, and more blocks gather for the next one."""
DISK_S = 300.0
"""The timeout for a hung disk."""


class LocalStore:
    """A block store, and the native threads that its calls run in."""

    def __init__(self, store: BlockStore, threads: int) -> None:
        self.store = store
        self.on_corrupt: Callable[[Multihash], None] | None = None
        """Called on the hub when a read finds a corrupt replica, to have it fetched again. Must not block."""
        self._disk = green.NativePool("disk", threads)
        self._group = green.Group("local")
        self._small_puts: Batcher[Block, int | None] = Batcher(
            self._group, "put", self.put_many, SMALL_BATCH, BATCHES
        )
        self._batches = green.Semaphore(BATCHES)
        self._counting = green.Semaphore(1)

    def run(self, job: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run an arbitrary job in the disk's thread pool."""
        return self._disk.run(job, *args, **kwargs)

    def read(self, block: Multihash, into: memoryview, is_checked_there: bool = False) -> int:
        """Read a verified block into the buffer and return its length. Raises NotFound, Corrupt.

        `is_checked_there` skips verification, for a receiver that hashes the block and asks again without it on a
        mismatch.
        """
        try:
            return self._disk.run(self.store.read_unchecked if is_checked_there else self.store.read, block, into)
        except errors.Corrupt:
            self._found_corrupt(block)
            raise

    def read_small(self, blocks: Sequence[Multihash], scratch: memoryview) -> list[bytes | errors.P2pfsError]:
        """Read and verify small blocks in one job (`jobs.read_small`), each with its own result or error.

        `scratch` is a pool buffer.
        """
        found = self._disk.run(read_small, self.store, blocks, scratch)
        for block, outcome in zip(blocks, found, strict=True):
            if isinstance(outcome, errors.Corrupt):
                self._found_corrupt(block)
        return found

    def _found_corrupt(self, block: Multihash) -> None:
        metrics.BLOCKS_CORRUPT.inc()
        if self.on_corrupt is not None:
            self.on_corrupt(block)

    def count(self) -> None:
        """Recount the disk usage in a native thread. Raises Busy, and any error from scanning the disk."""
        self._count_in_turn(lambda: True, DISK_S)

    def await_count(self, wait_s: float = DISK_S) -> None:
        """Wait until the disk usage is known. Call it before writing a block, preferably before taking its buffer.

        The wait happens in greenlets. Otherwise all threads would block on the recount, for minutes on a large disk,
        and no reads could run. Raises as `count` does.
        """
        if self.store.needs_count:
            self._count_in_turn(lambda: self.store.needs_count, wait_s)

    def _count_in_turn(self, is_needed: Callable[[], bool], wait_s: float) -> None:
        if not self._counting.acquire(timeout=wait_s):
            raise errors.Busy("local storage is being counted after an unclean stop; try again in a moment")
        try:
            if is_needed():
                self._disk.run(self.store.recount)
        finally:
            self._counting.release()

    def put(self, block: Multihash, data: memoryview, is_verified: bool = False) -> int | None:
        """Store a block durably. Returns its age token if it is new, or None if it already existed.

        Raises NoSpace, Corrupt, Busy.
        """
        self.await_count()
        if len(data) <= SMALL:
            return self._small_puts.ask((block, memoryview(bytes(data))), DISK_S)
        token = self._disk.run(self.store.put, block, data, is_verified)
        _count(token, len(data))
        return token

    def put_many(self, blocks: Sequence[Block], is_verified: bool = False) -> list[Outcome]:
        """Like `put`, for several small blocks in one job. Returns the outcome of each. Raises Busy."""
        self.await_count()
        if not self._batches.acquire(timeout=DISK_S):
            raise errors.Busy(f"{BATCHES} batches of small blocks have been waiting for the disk for {DISK_S:g} s")
        try:
            outcomes = self._disk.run(self.store.put_many, blocks, is_verified)
        finally:
            self._batches.release()
        for (_, data), outcome in zip(blocks, outcomes, strict=True):
            if isinstance(outcome, int):
                _count(outcome, len(data))
        return outcomes

    def take(self, view: memoryview, hash_code: int, is_mine: Callable[[Multihash], bool]) -> Taken:
        """Hash an in-memory leaf, and store it if it belongs on this node. Takes at most one job."""
        self.await_count()
        if len(view) <= SMALL:
            return take_leaf(self, view, hash_code, is_mine)  # hashing takes microseconds, less than starting a job
        taken = self._disk.run(take_leaf, self.store, view, hash_code, is_mine)
        _count(taken.token, len(view))
        return taken

    def take_from(
        self, fd: int, offset: int, view: memoryview, hash_code: int, is_mine: Callable[[Multihash], bool]
    ) -> Taken:
        """Read a leaf from a file, hash it, and store it if it belongs on this node, all in one job."""
        self.await_count()
        taken = self._disk.run(take_leaf_from, fd, offset, self.store, view, hash_code, is_mine)
        _count(taken.token, len(view))
        return taken

    def have(self, blocks: Sequence[Multihash], renew: bool = False) -> list[bool]:
        """Return which of these blocks are on this disk, in one job."""
        return self._disk.run(lambda: [self.store.has(block, renew) for block in blocks])

    def discard(self, blocks: Sequence[tuple[Multihash, int]]) -> int:
        """Delete the blocks that were not renewed since their tokens were issued, in one job. Returns the number."""
        return self._disk.run(lambda: sum(self.store.discard(block, token) for block, token in blocks))

    def usage(self) -> Usage:
        """Return the disk usage of the block store."""
        return self.store.usage()

    def close(self) -> None:
        """Stop the write batcher and the threads."""
        self._group.close()
        self._disk.close()


def _count(token: int | None, length: int) -> None:
    if token is not None:
        metrics.BLOCKS_WRITTEN.inc()
        metrics.BYTES_WRITTEN.inc(length)
