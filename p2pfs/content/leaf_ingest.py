"""Ingests the leaves of one file, and builds its DAG.

Each batch of leaves has its own greenlet, which waits for native threads and peers. The buffers they hold bound the
concurrency. A leaf is read once, and from the same buffer it is hashed for its CID, written to disk, sent to peers and
added to the file's plain SHA-256. That last hash must be computed in order, so the batches of a file form a chain.
"""

import itertools
from collections.abc import Callable

from p2pfs import errors, green, metrics
from p2pfs.content.concurrent_uploads import Md5Queue
from p2pfs.content.ingest import Ingest
from p2pfs.disks.blocks.io_jobs import ZEROS, IngestedLeaf, LeafData, read_range
from p2pfs.disks.buffers import Buffers
from p2pfs.formats.ipld.balanced import INLINE_BYTES, BalancedLayout, Block, DagLink, small_file
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multibuffer_hashes import sha256
from p2pfs.formats.ipld.multihash import hash_zeros
from p2pfs.local.tree_walk import ReadFailed

ZEROS_PER_YIELD = 256
"""The number of leaves of a hole to process before yielding to other greenlets."""
HASH_BATCH_SIZE = 6
"""The most waiting leaves that one job adds to the file's SHA-256. Hashing is idle between jobs."""
MAX_BATCH_WAIT_S = 2.0
"""How long a batch waits for more leaves. An SDK's ten parts at a time fill theirs within this from 30 MB/s."""


class _ChainLink:
    """One batch of leaves, and its place in the queue that feeds the file's SHA-256 in order."""

    def __init__(self) -> None:
        self.leaves: list[LeafData] = []
        self.buffers: list[tuple[Buffers, memoryview]] = []
        self.end = 0
        """The offset in the file after its leaves."""
        self.is_closed = green.Event()
        """Set once no more leaves are added."""
        self.done = green.Event()
        self.next: _ChainLink | None = None
        self.unhashed: list[memoryview] = []
        """The data of the stored leaves, until it is added to the file's SHA-256."""

    def take_unhashed(self) -> list[memoryview]:
        """Take the unhashed data of this batch and of those directly after it.

        A batch returns its buffers before being hashed only if it has failed, which also fails the file.
        """
        leaves: list[memoryview] = []
        link: _ChainLink | None = self
        while link is not None and link.unhashed and len(leaves) < HASH_BATCH_SIZE:
            leaves += link.unhashed
            link.unhashed, link = [], link.next
        return leaves


class FileIngest:
    """Assembles one file from its leaves, in order, from any source."""

    def __init__(
        self, ingest: Ingest, wants_sha256: bool, may_fail: bool = False, attributes: bytes = b"",
        wants_md5: bool = False, on_wait: Callable[[], None] = lambda: None,
    ) -> None:
        """With `may_fail`, a read error in the source fails only this file, not the whole ingest.

        `attributes` is the result of `unixfs.encode_attributes`, or empty. Only a stream without them `wants_md5`.
        `on_wait` is called when it begins to `wait`, from when on another file's leaves would follow its own.
        """
        self.ingest = ingest
        self._attributes = attributes
        self._inline: bytes | None = None
        """The whole content of a file that is inlined in its root."""
        self._may_fail = may_fail
        self._on_wait = on_wait
        self._read_error: errors.Refused | None = None
        self._bytes = 0
        self._blocks = 0
        self._layout = BalancedLayout(ingest.profile, attributes)
        self._sha256 = sha256() if wants_sha256 else None
        self._md5 = Md5Queue(ingest.local, ingest.concurrent_uploads) if wants_md5 else None
        self._last = _ChainLink()
        self._close(self._last)
        self._last.done.set()
        self._is_complete = False
        self._root: DagLink | None = None
        """Set once the last branch is made."""
        self.size = 0
        self.read_counter: metrics.RequestStats | None = None
        """The counter for bytes that the node reads from the file itself, which no connection counts."""

    def add(self, view: memoryview, length: int, source: tuple[int, int] | None = None) -> None:
        """Add the next leaf, `length` bytes in a pool buffer, and take ownership of that buffer.

        With `source` = (descriptor, offset), the bytes have yet to be read from there.
        """
        if self._attributes and not self.size and length <= INLINE_BYTES:  # a first leaf this short is the whole file
            self._keep_inline(view, length, source)
            return
        self._enqueue([LeafData(view[:length], source)], self.ingest.buffers, view)

    def add_packed(self, owner: Buffers, view: memoryview, lengths: list[int]) -> None:
        """Like `add`, for several consecutive leaves in one buffer, which is returned to `owner`."""
        ends = itertools.accumulate(lengths)
        leaves = [LeafData(view[end - length : end], None) for length, end in zip(lengths, ends, strict=True)]
        self._enqueue(leaves, owner, view)

    def _enqueue(self, leaves: list[LeafData], owner: Buffers, view: memoryview) -> None:
        self.size += sum(len(it.data) for it in leaves)
        if self._last.is_closed.is_set():  # the greenlet starts only after this method has returned
            self.ingest.spawn("leaves", self._store_batch, *self._extend_chain())
        self._last.leaves += leaves
        self._last.buffers.append((owner, view))
        self._last.end = self.size
        if self._md5 is not None:
            self._md5.add(it.data for it in leaves)
        if (count := len(self._last.buffers)) >= min(self.ingest.buffers_per_batch, owner.limit):
            self._close(self._last)
        else:
            self.ingest.concurrent_uploads.keep_waiting(self._last.is_closed, count, self.ingest.buffers.limit)

    def _close(self, batch: _ChainLink) -> None:
        self.ingest.concurrent_uploads.close(batch.is_closed)

    def _extend_chain(self) -> tuple[green.Event, _ChainLink]:
        """Extend the chain. Returns the event that the new position waits for, and that position."""
        before = self._last
        self._close(before)
        self._last = before.next = _ChainLink()
        return before.done, self._last

    def _keep_inline(self, view: memoryview, length: int, source: tuple[int, int] | None) -> None:
        try:
            with view[:length] as data:
                if source is not None:
                    self._read(source, data)
                self._inline = bytes(data)
        finally:
            self.ingest.buffers.release(view)
        self.size = length
        if self._read_error is None:
            self._count(length)
            if self._sha256 is not None:
                self._sha256.update(self._inline)

    def _store_batch(self, previous_done: green.Event, batch: _ChainLink) -> None:
        ingest = self.ingest
        try:
            if not batch.is_closed.is_set():
                batch.is_closed.wait(MAX_BATCH_WAIT_S)
                self._close(batch)
            ingest.check()
            if hashed := self._hash_and_store_leaves(batch.leaves):
                if self._is_complete and ingest.has_all_leaves and batch is self._last and previous_done.is_set():
                    self._link(batch, hashed)
                    self._end_layout()  # now, so that the root shares the syncs of these leaves
                ingest.replicate_leaves(batch.leaves, hashed)
                self._blocks += len(hashed)
                batch.unhashed = [it.data[:] for it in batch.leaves]
            ingest.wait_for(previous_done)
            if self._read_error is not None:
                return
            if self._sha256 is not None and (leaves := batch.take_unhashed()):
                ingest.local.run(_hash_all, self._sha256.update, leaves)
            if self._md5 is not None:
                self._md5.advance(batch.end)
            if self._root is None:
                self._link(batch, hashed)
        except BaseException:
            if self._md5 is not None:
                self._md5.close()
            raise
        finally:
            self._close(batch)
            batch.done.set()
            for leaf in batch.leaves:
                leaf.data.release()
            for owner, view in batch.buffers:
                owner.release(view)

    def _link(self, batch: _ChainLink, hashed: list[IngestedLeaf]) -> None:
        for (data, _), it in zip(batch.leaves, hashed, strict=True):
            self._add(DagLink(CID(RAW, it.block), len(data), len(data)))

    def repeat_zeros(self, count: int) -> None:
        """Repeat the preceding all-zero leaf of a hole `count` times, without replicating it again."""
        self.size += count * self.ingest.profile.chunk_bytes
        self.ingest.spawn("zeros", self._zeros, count, *self._extend_chain())
        self._close(self._last)

    def _zeros(self, count: int, previous_done: green.Event, position: _ChainLink) -> None:
        ingest, length = self.ingest, self.ingest.profile.chunk_bytes
        cid = CID(RAW, hash_zeros(ingest.profile.hash_code, length))
        try:
            ingest.wait_for(previous_done)
            for number in range(count):
                if self._sha256 is not None:
                    ingest.local.run(self._sha256.update, ZEROS[:length])
                elif not number % ZEROS_PER_YIELD:
                    green.sleep(0)
                ingest.check()
                ingest.blocks += 1
                self._blocks += 1
                self._add(DagLink(cid, length, length))
        finally:
            position.done.set()

    def _hash_and_store_leaves(self, leaves: list[LeafData]) -> list[IngestedLeaf]:
        """Returns no leaves after a tolerated read error; later replication errors fail the ingest."""
        try:
            return [] if self._read_error else self.ingest.hash_and_store_leaves(leaves)
        except errors.Refused as error:
            if not (self._may_fail and any(it.source for it in leaves)) or isinstance(error, errors.Busy):
                raise
            self._read_error = self._read_error or error
            return []

    def _read(self, source: tuple[int, int], data: memoryview) -> None:
        """Read in a separate job, so that an error can be attributed to the source file."""
        try:
            self.ingest.local.run(read_range, *source, data)
        except errors.Refused as error:
            self._read_error = self._read_error or error

    def _add(self, leaf: DagLink) -> None:
        self._count(leaf.size)
        self._add_branches(self._layout.add(leaf))

    def _count(self, length: int) -> None:
        self.ingest.bytes += length
        self._bytes += length
        if self.read_counter is not None:
            self.read_counter.received_bytes += length

    def _add_branches(self, branches: list[Block]) -> None:
        self._blocks += len(branches)
        self.ingest.add_branches(branches)

    def wait(self) -> None:
        """Wait until all leaves so far are stored. Raises the first error, or Unread if only this file failed."""
        self._close(self._last)
        self._on_wait()
        self.ingest.wait_for(self._last.done)
        if self._read_error is not None:
            raise ReadFailed(str(self._read_error)) from self._read_error

    def finish(self) -> tuple[DagLink, str | None]:
        """Return the file's link, and its plain SHA-256 in hex if that was requested."""
        self._is_complete = True
        self.wait()
        return self._root or self._end_layout(), self._sha256.digest().hex() if self._sha256 else None

    def _end_layout(self) -> DagLink:
        if self._inline is None:
            self._root, blocks = self._layout.finish()
        else:
            self._root, block = small_file(self._inline, self._attributes, self.ingest.profile.hash_code)
            blocks = [block]
        self._add_branches(blocks)
        return self._root

    @property
    def checksums(self) -> dict[str, str]:
        """After `finish`, the MD5 in hexadecimal by its name, if that was requested."""
        return {"MD5": self._md5.digest(self.size).hex()} if self._md5 else {}

    def drop(self) -> None:
        """Remove this file from the ingest's totals. None of its leaves may still be in flight."""
        self.ingest.bytes -= self._bytes
        self.ingest.blocks -= self._blocks


def _hash_all(update: Callable[[memoryview], None], leaves: list[memoryview]) -> None:
    for leaf in leaves:
        update(leaf)
