"""Gives greenlets access to the local block store, by running each call as a job in a native thread.

A write goes on from here to its sync as follows:

1. `blocks/io_jobs.py`, `ingest_leaf`: hashes a leaf, and ends there unless this node owns it.
2. `set/multi_store.py`, `put_many`: chooses the disks. A sole `data_dir` is written in the same job. Otherwise
   `write_copies` in `set/disk_copies.py` gives each disk a job in that disk's threads, and waits for them.
3. `blocks/disk_store.py`, `put_many`: makes sure that the disk's usage is known.
4. `blocks/block_writer.py`, `put_many`: renews the blocks that exist, reserves space, and chooses a pack or a file.
5. `packs/appender.py`, `append`: gives all who wait for the pack one write and one sync. Or `blocks/blockfile.py`,
   `write_files`: syncs each file and its directory.
"""

import itertools
from collections.abc import Callable, Collection, Iterator, Sequence

from p2pfs import errors, green, metrics
from p2pfs.base.batcher import Batcher
from p2pfs.disks.blocks.io_jobs import IngestedLeaf, ingest_file_leaf, ingest_leaf, read_small
from p2pfs.disks.blocks.store_interface import PutResult, Usage
from p2pfs.disks.buffers import SMALL
from p2pfs.disks.packs.pack_check import Checked
from p2pfs.disks.set.multi_store import MultiDiskStore
from p2pfs.formats.ipld.multihash import Multihash

Block = tuple[Multihash, memoryview]

SMALL_BATCH = 64
"""Small local blocks per write job; a peer may send up to `block_batch.MAX_BLOCKS_PER_BATCH`. Each block needs an open
file.
"""
MAX_WRITE_JOBS = 4
"""Concurrent write jobs. While some wait for the disk, others hash, and more blocks gather for the next one."""
DISK_TIMEOUT_S = 300.0
"""The timeout for a hung disk."""


class LocalStore:
    """The node's block store, and the native threads that its calls run in."""

    def __init__(self, store: MultiDiskStore, threads: int, on_corrupt: Callable[[Multihash], None]) -> None:
        """`on_corrupt` is called on the hub when a read finds a corrupt replica. It must not block."""
        self.store = store
        self.disks = 0
        """See `busy_disks`."""
        self._on_corrupt = on_corrupt
        self.changes = green.Signal()
        """Notified after each job, since any may change blocks, indexes or files, and when a disk changes by itself."""
        self._disk = green.NativePool("disk", threads)
        self._group = green.Group("local")
        self._small_puts: Batcher[Block, int | None] = Batcher(
            self._group, "put", self.put_many, SMALL_BATCH, MAX_WRITE_JOBS
        )
        self._batches = green.Semaphore(MAX_WRITE_JOBS)
        self._recount_lock = green.Semaphore(1)

    def run[**P, T](self, job: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run an arbitrary job in the disk's thread pool."""
        try:
            return self._disk.run(job, *args, **kwargs)
        finally:
            self.changes.notify()

    def run_check[**P, T](self, job: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `run`, for a routine check. It notifies nobody, or the idle loops would keep each other awake."""
        return self._disk.run(job, *args, **kwargs)

    def grow(self, threads: int) -> None:
        """Allow more threads."""
        self._disk.grow(threads)

    def read(self, block: Multihash, into: memoryview, skip_verify: bool = False) -> int:
        """Read a verified block into the buffer and return its length. Raises NotFound, Corrupt.

        `skip_verify` skips verification, for a receiver that hashes the block and asks again without it on a
        mismatch.
        """
        return self._read(self.store.read_unchecked if skip_verify else self.store.read, block, into)

    def verify(self, block: Multihash, into: memoryview) -> int:
        """Like `read`, for every copy on this node."""
        return self._read(self.store.verify, block, into)

    def steps[T](self, items: Iterator[T]) -> Iterator[T]:
        """Advance an iterator that blocks, in a job for each item."""
        while step := self.run(lambda: list(itertools.islice(items, 1))):
            yield from step

    def verify_packs(self, shard: int) -> Iterator[Checked]:
        """See `BlockStore.verify_packs`."""
        for step in self.steps(self.store.verify_packs(shard)):
            for block in step.corrupt:
                self._report_corrupt(block)
            yield step

    def _read(self, read: Callable[[Multihash, memoryview], int], block: Multihash, into: memoryview) -> int:
        try:
            return self.run(read, block, into)
        except errors.Corrupt:
            self._report_corrupt(block)
            raise

    def read_small(self, blocks: Sequence[Multihash], scratch: memoryview) -> list[bytes | errors.P2pfsError]:
        """Read and verify small blocks in one job (`io_jobs.read_small`), each with its own result or error.

        `scratch` is a pool buffer.
        """
        outcomes = self.run(read_small, self.store, blocks, scratch)
        for block, outcome in zip(blocks, outcomes, strict=True):
            if isinstance(outcome, errors.Corrupt):
                self._report_corrupt(block)
        return outcomes

    def read_many(self, slots: Sequence[Block]) -> list[int | errors.P2pfsError]:
        """See `BlockStore.read_many`. It takes one job."""
        outcomes = self.run(self.store.read_many, slots)
        for (block, _), outcome in zip(slots, outcomes, strict=True):
            if isinstance(outcome, errors.Corrupt):
                self._report_corrupt(block)
        return outcomes

    def _report_corrupt(self, block: Multihash) -> None:
        metrics.BLOCKS_CORRUPT.inc()
        self._on_corrupt(block)

    def recount(self) -> None:
        """Recount the disk usage in a native thread. Raises Busy, and any error from scanning the disk."""
        self._recount_locked(lambda: True, DISK_TIMEOUT_S)

    def await_recount(self, wait_s: float = DISK_TIMEOUT_S) -> None:
        """Wait until the disk usage is known. Call it before writing a block, preferably before taking its buffer.

        The wait happens in greenlets. Otherwise all threads would block on the recount, for minutes on a large disk,
        and no reads could run. Raises as `recount` does.
        """
        if self.store.needs_recount:
            self._recount_locked(lambda: self.store.needs_recount, wait_s)

    def _recount_locked(self, is_needed: Callable[[], bool], wait_s: float) -> None:
        if not self._recount_lock.acquire(timeout=wait_s):
            raise errors.Busy("local storage is being counted after an unclean stop; try again in a moment")
        try:
            if is_needed():
                self.run(self.store.recount)
        finally:
            self._recount_lock.release()

    def put(self, block: Multihash, data: memoryview, is_verified: bool = False) -> int | None:
        """Store a block durably. Returns its age token if it is new, or None if it already existed.

        Raises NoSpace, Corrupt, Busy.
        """
        self.await_recount()
        if len(data) <= SMALL:
            return self._small_puts.submit((block, memoryview(bytes(data))), DISK_TIMEOUT_S)
        token = self.run(self.store.put, block, data, is_verified)
        count_write(token, len(data))
        return token

    def put_many(self, blocks: Sequence[Block], is_verified: bool = False, copies: int = 0) -> list[PutResult]:
        """Like `put`, for several blocks in one job, on `copies` disks if given. Returns each outcome. Raises Busy."""
        self.await_recount()
        if not self._batches.acquire(timeout=DISK_TIMEOUT_S):
            raise errors.Busy(
                f"{MAX_WRITE_JOBS} batches of small blocks have been waiting for the disk for {DISK_TIMEOUT_S:g} s"
            )
        try:
            outcomes = self.run(self.store.put_many, blocks, is_verified, copies=copies)
        finally:
            self._batches.release()
        for (_, data), outcome in zip(blocks, outcomes, strict=True):
            if isinstance(outcome, int):
                count_write(outcome, len(data))
        return outcomes

    def hash_and_store_leaf(
        self, view: memoryview, hash_code: int, is_owned: Callable[[Multihash], bool]
    ) -> IngestedLeaf:
        """Hash an in-memory leaf, and store it durably if it belongs on this node. Takes at most one job."""
        self.await_recount()
        if len(view) <= SMALL:  # hashing takes microseconds, less than starting a job
            return ingest_leaf(self.put, view, hash_code, is_owned)
        hashed = self.run(ingest_leaf, self.store.put, view, hash_code, is_owned)
        count_write(hashed.token, len(view))
        return hashed

    def hash_and_store_file_leaf(
        self, fd: int, offset: int, view: memoryview, hash_code: int, is_owned: Callable[[Multihash], bool]
    ) -> IngestedLeaf:
        """Read a leaf from a file, hash it, and store it if it belongs on this node, all in one job."""
        self.await_recount()
        hashed = self.run(ingest_file_leaf, fd, offset, self.store, view, hash_code, is_owned)
        count_write(hashed.token, len(view))
        return hashed

    def have(self, blocks: Sequence[Multihash], renew: bool = False) -> list[bool]:
        """Return which of these blocks are on this node, in one job.

        A reader that has not found a block asks about it alone, so that query does not rely on the index.
        """
        if len(blocks) == 1 and not renew:
            return [self.run(self.store.search, blocks[0])]
        return self.run(self.store.have, blocks, renew)

    def indexed(self, blocks: Collection[Multihash]) -> set[Multihash]:
        """Return those of the blocks that a block index lists, or whose files exist if there is none. This blocks."""
        return self.store.indexed_among(blocks)

    def count_copies(self, blocks: Sequence[Multihash]) -> list[int]:
        """Return on how many of this node's disks each block is, in one job."""
        return self.run(lambda: list(map(self.store.count_copies, blocks)))

    def discard(self, blocks: Sequence[tuple[Multihash, int]]) -> int:
        """Delete the blocks that were not renewed since their tokens were issued, in one job. Returns the number."""
        return self.run(lambda: sum(self.store.discard(block, token) for block, token in blocks))

    def usage(self) -> Usage:
        """Return the disk usage of the block store."""
        return self.store.usage()

    def close(self) -> None:
        """Stop the write batcher and the threads."""
        self._group.close()
        self._disk.close()


def count_write(token: int | None, length: int) -> None:
    """Count a write in the metrics, if its token says that the block is new."""
    if token is not None:
        metrics.BLOCKS_WRITTEN.inc()
        metrics.BYTES_WRITTEN.inc(length)
