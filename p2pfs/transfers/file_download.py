"""Writes a stored file into a local one, in runs. It keeps what is already there, and leaves holes for zeros."""

import itertools
import os
from collections.abc import Iterator

from p2pfs import errors, green, metrics
from p2pfs.content.blocks_in_flight import read_window
from p2pfs.content.progress import Work
from p2pfs.content.reading.reader import Reader
from p2pfs.content.reading.runs import RUN_BLOCKS, Run, RunReader, Slot, Wanted
from p2pfs.disks.blocks.io_jobs import export_block, file_has_leaves, flush, write_range
from p2pfs.disks.buffers import Buffers
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import hash_zeros
from p2pfs.protocol.wire import MAX_BLOCK

CONCURRENT_BLOCKS = 3 * RUN_BLOCKS
HOLES_PER_YIELD = 1024
"""The number of zero blocks to skip before yielding to other greenlets."""


class FileDownload(Work):
    """The progress of fetching one file. A failure ends the transfer early."""

    def __init__(self) -> None:
        super().__init__()
        self.size: int | None = None
        self.bytes = 0
        self.kept_bytes = 0
        """Bytes that the destination already had with the correct content."""


def fetch_into(reader: Reader, cid: CID, fd: int, transfer: FileDownload) -> None:
    """Make the file open at `fd` identical to a stored file.

    After a read error the file is incomplete, and calling this again resumes it.
    """
    if cid.is_leaf:
        _fetch_leaf_into(reader, cid, fd, transfer)
        return
    size = transfer.size = reader.file_size(cid)
    writer = FileWriter(reader.local, reader.runs, fd, size, transfer)
    writer.write(dag.spans(reader.fetcher.branch, cid, 0, size), reader.buffers)


def _fetch_leaf_into(reader: Reader, cid: CID, fd: int, transfer: FileDownload) -> None:
    local = reader.local
    with reader.buffers.buffer() as view:
        length = reader.block(cid, view)
        with view[:length] as data:
            if cid.is_identity:
                local.run(write_range, fd, 0, data)
            else:
                local.run(export_block, local.store, cid.multihash, data, fd, 0)
    local.run(os.ftruncate, fd, length)
    transfer.size = transfer.bytes = length
    metrics.traffic("local", "FETCH").sent_bytes += length


class FileWriter:
    """The download of a file of several blocks."""

    def __init__(self, local: LocalStore, runs: RunReader, fd: int, size: int, transfer: FileDownload) -> None:
        """Gives the file its size."""
        self._local, self._runs, self._fd, self._transfer = local, runs, fd, transfer
        self._old_size = os.fstat(fd).st_size
        local.run(os.ftruncate, fd, size)
        self._flusher = WriteBehind(local, fd, size)
        # A run keeps its turn until its slowest disk has answered, so only about half of its blocks are in flight.
        self._turns = green.Semaphore(max(CONCURRENT_BLOCKS, 2 * read_window(0, local.disks)) // RUN_BLOCKS)

    def write(self, spans: Iterator[dag.Span], buffers: Buffers) -> None:
        """Write all spans. Raises the first error."""
        transfer, group = self._transfer, green.Group("fetch-into", self._transfer.fail)
        spans, queue = self._without_holes(spans), list[dag.Span]()
        try:
            while queue := queue + list(itertools.islice(spans, RUN_BLOCKS - len(queue))):
                while not self._turns.acquire(timeout=1.0):
                    transfer.check()
                transfer.check()
                run = Run(buffers, str(id(self)), [Wanted.of(it) for it in queue], check=transfer.check)
                group.spawn("run", self._write_run, run, queue[: len(run.cids)])
                del queue[: len(run.cids)]
            while len(group):
                group.join(1.0)
                transfer.check()
        finally:
            group.close()
        transfer.check()

    def _without_holes(self, spans: Iterator[dag.Span]) -> Iterator[dag.Span]:
        """Skip the zeros where ftruncate(2) has just extended the file."""
        holes = itertools.count(1)
        for span in spans:
            if span.length > MAX_BLOCK:
                raise errors.Malformed(f"{span.cid} cannot have the {span.size} bytes that its parent declares")
            if span.offset < self._old_size or not _is_zero_leaf(span):
                yield span
                continue
            self._transfer.bytes += span.length
            if not next(holes) % HOLES_PER_YIELD:
                green.sleep(0)

    def _write_run(self, run: Run, spans: list[dag.Span]) -> None:
        try:
            try:
                written = self._fetch_and_write(run, dict(enumerate(spans)))
            finally:
                run.slots.close()  # before the flush, which may be slow
            self._flusher.wrote(written)
        except errors.P2pfsError as error:
            self._transfer.fail("run", error)
        finally:
            self._turns.release()

    def _fetch_and_write(self, run: Run, spans: dict[int, dag.Span]) -> int:
        """Return the bytes written, without those that were present or reflinked."""
        def write_as_they_arrive() -> None:  # one leaf may wait for a member that hangs
            while spans:
                written.append(self._write_blocks(run, {it: spans.pop(it) for it in run.await_any(spans)}, failures))

        for index in self._present(run, spans):
            self._transfer.kept_bytes += spans[index].length
            self._transfer.bytes += spans.pop(index).length
        written, failures = list[int](), list[errors.P2pfsError]()
        self._runs.read([Slot(run, it) for it in spans], write_as_they_arrive)
        if failures:  # only now, so that the next attempt finds the other leaves
            raise failures[0]
        return sum(written)

    def _write_blocks(self, run: Run, spans: dict[int, dag.Span], failures: list[errors.P2pfsError]) -> int:
        blocks = []
        for index, span in spans.items():
            try:
                data = dag.span_payload(span, block := run.block(index))
                blocks.append((span, data, len(data) == len(block) and index not in run.skipped_disk))
            except errors.P2pfsError as error:
                failures.append(error)
        written = self._local.run(lambda: sum(itertools.starmap(self._write_span, blocks))) if blocks else 0
        for span, _, _ in blocks:
            self._transfer.bytes += span.length
            metrics.traffic("local", "FETCH").sent_bytes += span.length
        return written

    def _present(self, run: Run, spans: dict[int, dag.Span]) -> list[int]:
        """Return the spans that the file has already. Only whole raw leaves can be verified in place."""
        leaves = {
            index: (it.cid.multihash, it.offset, run.slots.views[index][: it.length]) for index, it in spans.items()
            if it.offset + it.length <= self._old_size and _is_leaf(it.cid)
        }
        found = self._local.run(file_has_leaves, self._fd, list(leaves.values())) if leaves else []
        return list(itertools.compress(leaves, found))

    def _write_span(self, span: dag.Span, data: memoryview, may_reflink: bool) -> int:
        if not may_reflink or span.cid.is_identity:
            write_range(self._fd, span.offset, data)
        elif export_block(self._local.store, span.cid.multihash, data, self._fd, span.offset):
            return 0
        return len(data)


def _is_leaf(cid: CID) -> bool:
    return cid.codec == RAW and not cid.is_identity


def _is_zero_leaf(span: dag.Span) -> bool:
    # All but the last leaf of a hole have the profile's maximum length, a power of two, so few hashes are needed.
    is_full = not span.length & (span.length - 1)
    return is_full and span.cid.codec == RAW and span.cid.multihash == hash_zeros(span.cid.multihash[0], span.length)


# --- flushing -----------------------------------------------------------------------------------------
# Flushes a downloaded file to disk as it grows, so that the client's final sync has little left to wait for.

FLUSH_BYTES = 16 * 1024 * 1024
CACHED_BYTES = 256 * 1024 * 1024
"""Larger files are dropped from the page cache once flushed, so they evict nothing else and reuse the same few pages.
Fresh pages cost more than the file's SHA-256. Direct I/O would save more CPU time, but little elapsed time.
"""


class WriteBehind:
    """Runs one flush at a time, so that a slow disk gets fewer, larger flushes and blocks only one thread."""

    def __init__(self, local: LocalStore, fd: int, size: int) -> None:
        self._local = local
        self._fd = fd
        self._stays_cached = size <= CACHED_BYTES
        self._unflushed = 0
        self._is_flushing = False

    def wrote(self, count: int) -> None:
        """Record `count` more bytes in the page cache. May block for a flush. Raises NoSpace."""
        self._unflushed += count
        if self._unflushed >= FLUSH_BYTES and not self._is_flushing:
            self._unflushed, self._is_flushing = 0, True
            self._local.run(flush, self._fd, self._stays_cached)
            self._is_flushing = False
