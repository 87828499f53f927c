"""The read path of READ, FETCH, LIST, STAT and EXPORT. Every block is verified before any of it is delivered.

Blocks are prefetched in a window. An in-order reader never waits for a buffer while it holds others, so many readers
can share a pool without deadlock.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import itertools
import os
import time
from collections.abc import Generator, Iterable, Iterator
from typing import Any

from p2pfs import errors, green, metrics
from p2pfs.core.ipld import dag
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import hash_zeros
from p2pfs.node.transfer.blocks_in_flight import read_window
from p2pfs.node.transfer.buffers import BufferPool, Buffers
from p2pfs.node.transfer.download_flusher import WriteBehind
from p2pfs.node.transfer.fetch_block import Fetcher
from p2pfs.node.transfer.local_store import LocalStore
from p2pfs.node.transfer.pair_verifier import PairVerifier
from p2pfs.node.transfer.progress import Work
from p2pfs.node.transfer.read_ahead import Prefetch, ReadAhead, Wanted
from p2pfs.store.blocks.io_jobs import export_block, file_has_leaf, write_range
from p2pfs.store.blocks.reflink import can_reflink

READ_AHEAD = 8
"""The read-ahead window of an in-order reader, in blocks."""
PREFETCH_GROUP = 2
"""Prefetches start in groups of this size, because two blocks are verified in the time of one."""
LOOKUP_BLOCKS = 32
"""The holders of this many blocks are looked up in one job."""
CONCURRENT_FETCHES = 12
"""Concurrent block fetches when writing to a file."""
HOLES_PER_YIELD = 1024
"""The number of zero blocks to skip before yielding to other greenlets."""

Chunks = Generator[memoryview, None, None]


class FileDownload(Work):
    """The progress of fetching one file. A failure ends the transfer early."""

    def __init__(self) -> None:
        super().__init__()
        self.size: int | None = None
        self.bytes = 0
        self.kept_bytes = 0
        """Bytes that the destination already had with the correct content."""
        self.can_reflink = False
        """Whether a block was reflinked into the file, which shows that the file system supports it."""


class Reader:
    """Reads files, directories and whole DAGs through a `Fetcher`."""

    def __init__(self, local: LocalStore, fetcher: Fetcher, buffers: BufferPool, paced: BufferPool) -> None:
        self._local = local
        self._fetcher = fetcher
        self._buffers = buffers
        self._paced = paced
        self._verifier = PairVerifier(local)
        self._group = green.Group("read")

    def block(self, cid: CID, view: memoryview) -> int:
        """Like `Fetcher.block`, and counted as a client read in the metrics."""
        start = time.monotonic()
        length = self._fetcher.block(cid, view)
        _count_read(start)
        return length

    # --- in order ------------------------------------------------------------------------------------

    def read_ahead(self, client_key: str | None = None) -> ReadAhead:
        """Return a window for a client's reads. `client_key` is passed to `BufferPool.share_for`."""
        return ReadAhead(self._paced.share_for(client_key))

    def in_order(
        self, cids: Iterable[CID], ahead: ReadAhead | None = None
    ) -> Generator[tuple[CID, memoryview], None, None]:
        """Yield the verified blocks of these CIDs in order. Each view is valid until the next one is requested.

        A caller that has to wait for a client closes the generator, which frees its buffers.
        """
        ahead = ahead or self.read_ahead()
        source = self._with_holders(cids, ahead)
        ahead.start()
        try:
            while True:
                self._fill(ahead, source)
                if not ahead.window:
                    return
                wanted, prefetch = ahead.window[0]
                prefetch.done.wait()
                outcome = prefetch.outcome[0]
                if isinstance(outcome, BaseException):
                    raise outcome
                with prefetch.view[:outcome] as data:
                    yield wanted.cid, data
                ahead.window.popleft()
                ahead.buffers.release(prefetch.view)
                ahead.grow(read_window(READ_AHEAD, self._local.disks))
        finally:
            while ahead.window:
                self._release(ahead.buffers, ahead.window.popleft()[1])

    def _with_holders(self, cids: Iterable[CID], ahead: ReadAhead) -> Iterator[Wanted]:
        source, stripes = iter(cids), self._fetcher.stripes
        for first in source:
            batch = [first]
            if first.multihash not in ahead.holders:
                batch += itertools.islice(source, LOOKUP_BLOCKS - 1)
                leaves = [cid.multihash for cid in batch if cid.is_leaf and not cid.is_identity]
                found = stripes.holders(leaves) if stripes and len(leaves) > 1 else {}
                ahead.holders = {leaf: found.get(leaf) for leaf in leaves}
            yield from (Wanted(cid, ahead.holders.get(cid.multihash)) for cid in batch)

    def _fill(self, ahead: ReadAhead, source: Iterator[Wanted]) -> None:
        if ahead.window and len(ahead.window) > ahead.size - PREFETCH_GROUP:
            return
        while len(ahead.window) < ahead.size and (view := self._next_buffer(ahead)) is not None:
            try:
                wanted = next(source, None)
            except BaseException:
                ahead.buffers.release(view)
                raise
            if wanted is None:
                ahead.buffers.release(view)
                return
            prefetch = Prefetch(view, green.Event(), [])
            self._group.spawn("read-ahead", self._fetch, wanted, prefetch)
            ahead.window.append((wanted, prefetch))

    @staticmethod
    def _next_buffer(ahead: ReadAhead) -> memoryview | None:
        return ahead.buffers.try_acquire() if ahead.window else ahead.buffers.acquire()

    def _release(self, buffers: Buffers, prefetch: Prefetch) -> None:
        if prefetch.done.is_set():
            buffers.release(prefetch.view)
        else:  # the fetch is still writing into the buffer
            self._group.spawn("release", self._release_when_done, buffers, prefetch)

    def _fetch(self, wanted: Wanted, prefetch: Prefetch) -> None:
        try:
            prefetch.outcome.append(self._read_wanted(wanted, prefetch.view))
        except errors.P2pfsError as error:
            prefetch.outcome.append(error)
        finally:
            if not prefetch.outcome:
                prefetch.outcome.append(errors.Interrupted(f"{wanted.cid}: the read was cancelled"))
            prefetch.done.set()

    def _read_wanted(self, wanted: Wanted, view: memoryview) -> int:
        """Like `block`, but it asks the holder first, and verifies the block together with another one."""
        start, cid, length = time.monotonic(), wanted.cid, None
        if wanted.holder and (stripes := self._fetcher.stripes):
            with contextlib.suppress(errors.P2pfsError):  # the fetcher tries every way, and reports the error
                length = self._verifier.read(cid.multihash, view, functools.partial(stripes.read_from, wanted.holder))
        if length is None:
            length = self._fetcher.block(cid, view, self._verifier.read_local)
        _count_read(start)
        return length

    @staticmethod
    def _release_when_done(buffers: Buffers, prefetch: Prefetch) -> None:
        prefetch.done.wait()
        buffers.release(prefetch.view)

    # --- files ---------------------------------------------------------------------------------------

    def file_size(self, cid: CID) -> int:
        """Return a file's size in bytes. Raises UsageError for a directory, and Malformed for anything else."""
        if cid.is_leaf:
            with self._buffers.buffer() as view:
                return self._fetcher.block(cid, view)
        block = self._fetcher.branch(cid)
        if dag.kind(cid, block) == "directory":
            raise errors.UsageError(f"{cid} is a directory; name a file inside it, or get the whole directory")
        return dag.file_size(cid, block)

    def stream(self, cid: CID, start: int, stop: int, ahead: ReadAhead | None = None) -> Chunks:
        """Yield the bytes of a file in the range [`start`, `stop`), reading only the blocks that overlap it."""
        spans: collections.deque[dag.Span] = collections.deque()

        def leaves() -> Iterator[CID]:
            for span in dag.spans(self._fetcher.branch, cid, start, stop):
                spans.append(span)
                yield span.cid

        with contextlib.closing(self.in_order(leaves(), ahead)) as blocks:
            for _, block in blocks:
                yield dag.span_payload(spans.popleft(), block)

    def fetch_into(self, cid: CID, fd: int, transfer: FileDownload) -> None:
        """Make the file open at `fd` identical to a stored file.

        After a read error the file is incomplete, and calling this again resumes it.
        """
        if cid.is_leaf:
            self._fetch_leaf_into(cid, fd, transfer)
            return
        transfer.size = self.file_size(cid)
        old_size = os.fstat(fd).st_size
        self._local.run(os.ftruncate, fd, transfer.size)
        slots = green.Semaphore(read_window(CONCURRENT_FETCHES, self._local.disks))
        group = green.Group("fetch-into", transfer.fail)
        flusher = WriteBehind(self._local, fd, transfer.size)
        holes = 0

        def write(span: dag.Span, view: memoryview) -> int:
            try:
                return self._fetch_span_into(span, fd, span.offset + span.length <= old_size, view, transfer)
            finally:
                self._buffers.release(view)  # release it before the flush, which may be slow

        def leaf(span: dag.Span, view: memoryview) -> None:
            try:
                flusher.wrote(write(span, view))
            except errors.P2pfsError as error:
                transfer.fail("leaf", error)
            finally:
                slots.release()

        try:
            for span in dag.spans(self._fetcher.branch, cid, 0, transfer.size):
                if span.offset >= old_size and _is_zero_leaf(span):
                    # ftruncate(2) has just extended the file, so this range is already a hole.
                    transfer.bytes += span.length
                    holes += 1
                    if not holes % HOLES_PER_YIELD:
                        green.sleep(0)
                    continue
                while not slots.acquire(timeout=1.0):
                    transfer.check()
                transfer.check()
                group.spawn("leaf", leaf, span, self._buffers.acquire(check=transfer.check))
            while len(group):
                group.join(1.0)
                transfer.check()
        finally:
            group.close()
        transfer.check()

    def _fetch_span_into(
        self, span: dag.Span, fd: int, may_exist: bool, view: memoryview, transfer: FileDownload
    ) -> int:
        """Fetch one span into the file. Returns the bytes written, which is 0 if it was present or reflinked."""
        # The kernel serializes writes to a file. Serializing them here too saves little and slows the download. Only
        # whole raw leaves can be verified in place; anything else is fetched again.
        if may_exist and span.cid.codec == RAW and not span.cid.is_identity:
            with view[: span.length] as scratch:
                if self._local.run(file_has_leaf, fd, span.offset, scratch, span.cid.multihash):
                    transfer.kept_bytes += span.length
                    transfer.bytes += span.length
                    return 0
        is_reflinked = transfer.can_reflink and self._reflink(span, fd, view)
        if not is_reflinked:
            length = self.block(span.cid, view)
            with view[:length] as block, dag.span_payload(span, block) as data:
                if len(data) != length or span.cid.is_identity:
                    self._local.run(write_range, fd, span.offset, data)
                elif self._local.run(export_block, self._local.store, span.cid.multihash, data, fd, span.offset):
                    is_reflinked = transfer.can_reflink = True
        transfer.bytes += span.length
        metrics.traffic("local", "FETCH").sent_bytes += span.length
        return 0 if is_reflinked else span.length

    def _reflink(self, span: dag.Span, fd: int, view: memoryview) -> bool:
        """Verify a local leaf and reflink it into the file, in one job. Returns False if it must be copied instead."""
        if span.cid.codec != RAW or span.cid.is_identity or not can_reflink(span.offset, span.length):
            return False
        start = time.monotonic()
        with view[: span.length] as scratch:
            is_reflinked = len(scratch) == span.length and self._local.run(
                self._local.store.reflink_into, span.cid.multihash, fd, span.offset, scratch
            )
        if is_reflinked:
            _count_read(start)
        return is_reflinked

    def _fetch_leaf_into(self, cid: CID, fd: int, transfer: FileDownload) -> None:
        with self._buffers.buffer() as view:
            length = self.block(cid, view)
            with view[:length] as data:
                if cid.is_identity:
                    self._local.run(write_range, fd, 0, data)
                else:
                    self._local.run(export_block, self._local.store, cid.multihash, data, fd, 0)
        self._local.run(os.ftruncate, fd, length)
        transfer.size = transfer.bytes = length
        metrics.traffic("local", "FETCH").sent_bytes += length

    # --- directories and sizes -----------------------------------------------------------------------

    def entry(self, cid: CID) -> dict[str, Any]:
        """Return the description of a CID, in the format of `dag.describe`."""
        if cid.is_leaf:
            return {"type": "file", "size": self.file_size(cid)}
        return dag.describe(cid, self._fetcher.branch(cid))

    def entries(self, cid: CID) -> Iterator[dict[str, Any]]:
        """Yield the entries of a directory. Raises UsageError if `cid` is not a directory."""
        for entry in dag.entries(self._fetcher.branch, cid):
            row = {"name": entry.name.decode("utf-8", "surrogateescape"), "cid": str(entry.cid)}
            if entry.cid.is_leaf and entry.tsize:
                # A leaf is a whole file whose size is in its link, so listing it needs no fetch.
                yield {**row, "type": "file", "size": entry.tsize}
            else:
                yield {**row, **self.entry(entry.cid)}

    def totals(self, root: CID) -> tuple[int, int]:
        """Return the number and total bytes of the distinct blocks below a root. Leaf sizes come from their links."""
        blocks = total = 0
        for node in self.walk(root):
            blocks += 1
            total += node.size
        return blocks, total

    def leaf_bytes(self, root: CID) -> int:
        """Return the total bytes of the distinct leaves below a root, roughly the size of a directory's files."""
        return sum(node.size for node in self.walk(root) if not node.is_branch)

    def block_cids(self, root: CID) -> Iterator[CID]:
        """Like `walk`, without reading a root that is a leaf."""
        return (node.cid for node in dag.walk(self._fetcher.branch, root))

    def walk(self, root: CID) -> Iterator[dag.WalkedBlock]:
        """Yield every block below a root once, depth first."""
        return dag.walk(self._fetcher.branch, root, self.file_size(root) if root.is_leaf else 0)

    def close(self) -> None:
        """Cancel all running prefetches."""
        self._group.close()


def _count_read(start: float) -> None:
    metrics.READ_SECONDS.inc(time.monotonic() - start)
    metrics.BLOCKS_READ.inc()


def _is_zero_leaf(span: dag.Span) -> bool:
    # All but the last leaf of a hole have the profile's maximum length, a power of two, so few hashes are needed.
    is_full = not span.length & (span.length - 1)
    return is_full and span.cid.codec == RAW and span.cid.multihash == hash_zeros(span.cid.multihash[0], span.length)
