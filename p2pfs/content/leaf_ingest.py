"""Splits one file, from a descriptor or a stream, into leaves, and ingests them.

Each batch of leaves has its own greenlet, which waits for native threads and peers. The buffers they hold bound the
concurrency. A leaf is read once, and from the same buffer it is hashed for its CID, written to disk, sent to peers and
added to the file's plain SHA-256. That last hash must be computed in order, so the batches of a file form a chain.
"""

from __future__ import annotations

import itertools
import os
import stat
from collections.abc import Callable

from p2pfs import errors, green, metrics
from p2pfs.base.sparse import hole_bytes
from p2pfs.content.concurrent_uploads import Md5Queue
from p2pfs.content.ingest import Ingest
from p2pfs.content.intake import Intake, Source
from p2pfs.disks.blocks.io_jobs import ZEROS, IngestedLeaf, LeafData, read_cuts, read_range
from p2pfs.disks.buffers import Buffers, PoolShare
from p2pfs.formats.ipld.balanced import INLINE_BYTES, BalancedLayout, Block, DagLink, small_file
from p2pfs.formats.ipld.chunker import Chunker
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.directory import quote_name
from p2pfs.formats.ipld.multihash import hash_zeros
from p2pfs.formats.ipld.sha256 import sha256
from p2pfs.local.tree_walk import ReadFailed, has_unsized_content, is_unchanged, read_stable
from p2pfs.net.pacing.spool import Backlog
from p2pfs.protocol.wire import MAX_BLOCK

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
        wants_md5: bool = False,
    ) -> None:
        """With `may_fail`, a read error in the source fails only this file, not the whole ingest.

        `attributes` is the result of `unixfs.encode_attributes`, or empty. Only a stream without them `wants_md5`.
        """
        self.ingest = ingest
        self._attributes = attributes
        self._inline: bytes | None = None
        """The whole content of a file that is inlined in its root."""
        self._may_fail = may_fail
        self._read_error: errors.Refused | None = None
        self._bytes = 0
        self._blocks = 0
        self._layout = BalancedLayout(ingest.profile, attributes)
        self._sha256 = sha256() if wants_sha256 else None
        self._md5 = Md5Queue(ingest.local, ingest.uploads) if wants_md5 else None
        self._last = _ChainLink()
        self._close(self._last)
        self._last.done.set()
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
        if self._last.is_closed.is_set():
            self.ingest.spawn("leaves", self._store_batch, *self._extend_chain())
        self._last.leaves += leaves
        self._last.buffers.append((owner, view))
        self._last.end = self.size
        if self._md5 is not None:
            self._md5.add(it.data for it in leaves)
        if (count := len(self._last.buffers)) >= min(self.ingest.buffers_per_batch, owner.limit):
            self._close(self._last)
        else:
            self.ingest.uploads.keep_waiting(self._last.is_closed, count, self.ingest.buffers.limit)

    def _close(self, batch: _ChainLink) -> None:
        self.ingest.uploads.close(batch.is_closed)

    def _extend_chain(self) -> tuple[green.Event, _ChainLink]:
        """Extend the chain. Returns the event that the new position waits for, and that position."""
        before = self._last
        self._close(before)
        self._last = before.next = _ChainLink()
        return before.done, self._last

    def _keep_inline(self, view: memoryview, length: int, source: tuple[int, int] | None) -> None:
        with view[:length] as data:
            if source is not None:
                self._read(source, data)
            self._inline = bytes(data)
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
            if hashed := self._hash_leaves(batch.leaves):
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
            for (data, _), it in zip(batch.leaves, hashed, strict=True):
                self._add(DagLink(CID(RAW, it.block), len(data), len(data)))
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

    def _hash_leaves(self, leaves: list[LeafData]) -> list[IngestedLeaf]:
        """Read and hash leaves. Returns none on a tolerated read error; later replication errors fail the ingest."""
        try:
            return [] if self._read_error else self.ingest.hash_leaves(leaves)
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
        self.ingest.wait_for(self._last.done)
        if self._read_error is not None:
            raise ReadFailed(str(self._read_error)) from self._read_error

    def finish(self) -> tuple[DagLink, str | None]:
        """Return the file's link, and its plain SHA-256 in hex if that was requested."""
        self.wait()
        if self._inline is None:
            link, blocks = self._layout.finish()
        else:
            link, block = small_file(self._inline, self._attributes, self.ingest.profile.hash_code)
            blocks = [block]
        self._add_branches(blocks)
        return link, self._sha256.digest().hex() if self._sha256 else None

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


# --- chunking -----------------------------------------------------------------------------------------
# Splits a file or stream into chunks, which become the leaves of a `FileIngest`.

def add_descriptor(file: FileIngest, fd: int, path: bytes) -> None:
    """Add all leaves of an open regular file.

    Raises Refused if it is not a regular file, changes during the read, or has an unknown size. `path` is its name in
    the stored tree, for error messages.
    """
    before = os.fstat(fd)
    _add_bytes(file, fd, path, before.st_size)
    if not is_unchanged(before, os.fstat(fd)):
        raise errors.Refused(f"{quote_name(path)} was changed while it was read; store it again")


def add_live_descriptor(
    new_file: Callable[[os.stat_result], FileIngest], fd: int, path: bytes
) -> tuple[DagLink, str | None, bool]:
    """Like `add_descriptor`, for a file that others may be writing.

    Returns its link, its SHA-256, and whether the stored bytes were all in the file at the same time.

    `new_file` creates the ingest from the file's stat result before the read. An unreadable file is tried twice,
    because it may have been truncated during the read. Then Unread is raised.
    """
    file: FileIngest | None = None
    file_stat = os.fstat(fd)

    def read(size: int) -> tuple[DagLink, str | None]:
        nonlocal file_stat
        file_stat = os.fstat(fd)
        return reread(size)

    def reread(size: int) -> tuple[DagLink, str | None]:
        nonlocal file
        if file is not None:
            file.drop()
        file = new_file(file_stat)
        try:
            _add_bytes(file, fd, path, size)
        except ReadFailed:
            file.drop()
            file = None
            raise
        return file.finish()

    try:
        (link, sha256), is_stable = read_stable(fd, read, reread)
    except ReadFailed:
        (link, sha256), is_stable = read_stable(fd, read, reread)
    return link, sha256, is_stable


def _add_bytes(file: FileIngest, fd: int, path: bytes, size: int) -> None:
    """Add `size` bytes of a regular file, and wait until they are stored."""
    profile = file.ingest.profile
    file.read_counter = metrics.traffic("local", "STORE")
    file_stat = os.fstat(fd)
    if not stat.S_ISREG(file_stat.st_mode):
        raise errors.Refused(f"{quote_name(path)} is not a regular file; send its content as a stream")
    # Use a native thread: a network file system may block even on an empty file, which would stall the hub.
    if not size and file.ingest.local.run(_has_unreported_data, fd, path):
        raise ReadFailed(f"the system says that {quote_name(path)} is empty, and it is not; send it as a stream")
    if profile.is_fixed or size <= profile.min_leaf_bytes:
        _add_fixed(file, fd, size, file_stat.st_blocks * 512 < size)
    else:
        _add_by_content(file, fd, size)
    file.wait()


def _has_unreported_data(fd: int, path: bytes) -> bool:
    try:
        return has_unsized_content(fd, 0)
    except OSError as error:
        raise ReadFailed(f"{quote_name(path)} cannot be read: {error.strerror}") from error


def _add_fixed(file: FileIngest, fd: int, size: int, is_sparse: bool) -> None:
    ingest, leaf_bytes = file.ingest, file.ingest.profile.chunk_bytes
    offset, is_first = 0, True
    while offset < size or is_first:
        zeros = ingest.local.run(hole_bytes, fd, offset) // leaf_bytes if is_sparse else 0
        length = min(leaf_bytes, size - offset)
        file.add(ingest.buffer(), length, (fd, offset))
        offset, is_first = offset + length, False
        if zeros > 1:
            file.repeat_zeros(zeros - 1)
            offset += (zeros - 1) * leaf_bytes


def _add_by_content(file: FileIngest, fd: int, size: int) -> None:
    """Chunk by content. One native job fills a buffer and finds its boundaries; the first leaf then keeps that buffer.

    The other leaves in the window are read again, each in its own job like fixed-size leaves. This costs a copy from
    the page cache, but lets them be hashed and written in parallel while the next window is scanned.
    """
    ingest = file.ingest
    chunker = Chunker(ingest.profile)
    offset = 0
    while offset < size:
        window = ingest.buffer()
        count = min(len(window), size - offset)
        try:
            first, *others = ingest.local.run(read_cuts, fd, offset, window[:count], chunker, offset + count == size)
        except errors.Refused as error:
            ingest.buffers.release(window)
            file.wait()
            raise ReadFailed(str(error)) from error
        except BaseException:
            ingest.buffers.release(window)
            raise
        file.add(window, first)
        offset += first
        for length in others:
            file.add(ingest.buffer(), length, (fd, offset))
            offset += length


def add_stream(file: FileIngest, source: Source, intake: Intake) -> None:
    """Add all leaves of a stream.

    Data gathers in one of the intake's buffers, and moves to a backlog when the client pauses. Only a complete leaf
    takes one of the ingest's buffers.
    """
    cutter = _StreamCutter(file, intake.buffers)
    with intake.backlog() as backlog:
        while True:
            cutter.add_arrived(source, intake, backlog)
            if source.is_eof:
                break
            intake.wait(source, cutter.chunker.window_bytes - len(backlog))
    if not file.size:
        file.add(file.ingest.buffer(), 0)


class _StreamCutter:
    """Cuts the leaves of a stream out of a buffer."""

    def __init__(self, file: FileIngest, paced: Buffers) -> None:
        self._file = file
        self._paced = paced
        self._ingest = ingest = file.ingest
        self.chunker = Chunker(ingest.profile)
        # A batch takes its leaves in full buffers, so half of the pool holds as many as all of it otherwise would.
        self._share = PoolShare(ingest.buffers, ingest.buffers.limit // 2)
        self._is_packed = ingest.buffers_per_batch > 1 and ingest.profile.is_fixed
        leaves = MAX_BLOCK // self.chunker.window_bytes if self._is_packed else 1
        self._window_bytes = leaves * self.chunker.window_bytes
        self._view = memoryview(b"")

    def add_arrived(self, source: Source, intake: Intake, backlog: Backlog) -> None:
        """Add leaves until the stream pauses or ends, or it is another's turn. The backlog has the start of a leaf."""
        self._view = self._paced.acquire(check=self._ingest.check)
        try:
            filled = len(backlog)  # its bytes are fetched only once they make a leaf
            while True:
                filled += intake.fill(source, self._view[filled : self._window_bytes])
                if filled < self.chunker.window_bytes and not source.is_eof:
                    backlog.append(self._view[len(backlog) : filled])
                    return
                backlog.read_into(self._view[: len(backlog)])
                is_paused = filled < self._window_bytes
                while filled >= (1 if source.is_eof else self.chunker.window_bytes):
                    filled = self._cut(filled, source.is_eof)
                if source.is_eof or is_paused or self._paced.is_contended():
                    backlog.append(self._view[:filled])
                    return
        finally:
            self._paced.release(self._view)

    def _cut(self, filled: int, is_end: bool) -> int:
        """Add the leaves at the start of the buffer, move the rest there, and return its length."""
        ingest, split = self._ingest, self.chunker.split
        window = self._view[:filled]
        lengths = split(window, is_end) if ingest.profile.is_fixed else ingest.local.run(split, window, is_end)
        if self._is_packed and len(lengths) > 1 and sum(lengths) == filled:
            ingest.check()
            full, self._view = self._view, self._share.acquire(check=ingest.check)  # the pools swap buffers
            self._file.add_packed(self._share, full, lengths)
            return 0
        done = 0
        for length in lengths:
            leaf = ingest.buffer()
            if length == filled:
                leaf, self._view = self._view, leaf  # the pools swap buffers, which avoids a copy
            else:
                leaf[:length] = window[done : done + length]
            self._file.add(leaf, length)
            done += length
        self._view[: filled - done] = window[done:]
        return filled - done
