"""The read path of READ, FETCH, LIST, STAT and EXPORT. Every block is verified before any of it is delivered.

Blocks are prefetched in runs. An in-order reader never waits for buffers while it holds others, so many readers can
share a pool without deadlock.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import os
import time
from collections.abc import Generator, Iterable, Iterator
from typing import Any

from p2pfs import errors, green, metrics
from p2pfs.content.blocks_in_flight import read_window
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.reading.file_download import FileDownload, FileWriter
from p2pfs.content.reading.read_ahead import ReadAhead
from p2pfs.content.reading.runs import RUN_BLOCKS, Run, RunReader, Wanted, count_read
from p2pfs.disks.blocks.io_jobs import export_block, write_range
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld import car, dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.net.pacing.spool import Spool
from p2pfs.protocol.wire import MAX_SMALL

READ_AHEAD = 2 * RUN_BLOCKS
"""The read-ahead window of an in-order reader, in blocks."""

Chunks = Generator[memoryview, None, None]


class Reader:
    """Reads files, directories and whole DAGs through a `Fetcher`."""

    def __init__(self, local: LocalStore, fetcher: Fetcher, buffers: BufferPool, paced: BufferPool) -> None:
        self._local = local
        self._fetcher = fetcher
        self._buffers = buffers
        self._paced = paced
        self._group = green.Group("read")
        self._runs = RunReader(local, fetcher, self._group)

    def block(self, cid: CID, view: memoryview) -> int:
        """Like `Fetcher.block`, and counted as a client read in the metrics."""
        start = time.monotonic()
        length = self._fetcher.block(cid, view)
        count_read(start)
        return length

    # --- in order ------------------------------------------------------------------------------------

    def read_ahead(
        self, client_key: str | None = None, spool: Spool | None = None, length: int | None = None
    ) -> ReadAhead:
        """Return a window for a client's reads. `client_key` is passed to `BufferPool.share_for`."""
        return ReadAhead(self._paced, spool, length, client_key)

    def in_order(
        self, cids: Iterable[CID], ahead: ReadAhead | None = None
    ) -> Generator[tuple[CID, memoryview], None, None]:
        """Yield the verified blocks of these CIDs in order. Each view is valid until the next one is requested.

        A caller that has to wait for a client closes the generator, which frees its buffers.
        """
        return self._in_order(map(Wanted, cids), ahead or self.read_ahead())

    def _in_order(self, source: Iterator[Wanted], ahead: ReadAhead) -> Generator[tuple[CID, memoryview], None, None]:
        runs: collections.deque[Run] = collections.deque()
        queue: list[Wanted] = []

        def prefetch() -> None:
            while count := ahead.next_run:
                queue.extend(itertools.islice(source, max(0, count - len(queue))))
                if not queue or (run := self._next_run(ahead, queue[:count], may_wait=not runs)) is None:
                    return
                runs.append(run)
                self._runs.start(run)
                ahead.pending += len(run.cids)
                del queue[: len(run.cids)]

        ahead.start()
        try:
            prefetch()
            while runs:
                for index, cid in enumerate((run := runs[0]).cids):
                    with run.block(index) as data:
                        yield cid, data
                    ahead.advance(read_window(READ_AHEAD, self._local.disks))
                    if index == len(run.cids) - 1:
                        runs.popleft().slots.close()
                    prefetch()
        finally:
            for run in runs:
                if run.is_settled:
                    run.slots.close()
                else:
                    self._group.spawn("release", run.close_when_settled)

    @staticmethod
    def _next_run(ahead: ReadAhead, wanted: list[Wanted], may_wait: bool) -> Run | None:
        if may_wait:
            return Run(ahead.buffers, ahead.key, wanted)
        with contextlib.suppress(errors.Busy):
            return Run(ahead.buffers, ahead.key, wanted, wait_s=0)
        return None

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

        def leaves() -> Iterator[Wanted]:
            for span in dag.spans(self._fetcher.branch, cid, start, stop):
                spans.append(span)
                yield Wanted.of(span)

        with contextlib.closing(self._in_order(leaves(), ahead or self.read_ahead())) as blocks:
            for _, block in blocks:
                yield dag.span_payload(spans.popleft(), block)

    def fetch_into(self, cid: CID, fd: int, transfer: FileDownload) -> None:
        """Make the file open at `fd` identical to a stored file.

        After a read error the file is incomplete, and calling this again resumes it.
        """
        if cid.is_leaf:
            self._fetch_leaf_into(cid, fd, transfer)
            return
        size = transfer.size = self.file_size(cid)
        writer = FileWriter(self._local, self._runs, fd, size, transfer)
        writer.write(dag.spans(self._fetcher.branch, cid, 0, size), self._buffers)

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


# --- car export ----------------------------------------------------------------------------------------
# Reads a DAG as a CARv1 that has every block once, depth first.

class CarExport:
    """A CAR whose reading can be stopped, and resumed at any offset that has not been released."""

    def __init__(self, reader: Reader, root: CID) -> None:
        self.blocks = 0
        """The number of blocks that were read."""
        self._reader = reader
        self._header = car.header([root])
        self._walk = reader.block_cids(root)
        self._read: collections.deque[tuple[CID, int]] = collections.deque()
        """The blocks that may be needed again, with the offsets of their ends."""
        self._unread: collections.deque[CID] = collections.deque()
        self._start = len(self._header)
        """The offset of the first block that may be needed again."""

    def release(self, offset: int) -> None:
        """Promise not to read before this offset again."""
        while self._read and self._read[0][1] <= offset:
            self._start = self._read.popleft()[1]

    def read(self, offset: int, ahead: ReadAhead) -> Chunks:
        """Yield the CAR from an offset that an earlier read has reached."""
        self.release(offset)
        while self._read:
            self._unread.appendleft(self._read.pop()[0])
            self.blocks -= 1
        if offset < len(self._header):
            yield memoryview(self._header)[offset:]
        position = self._start
        with contextlib.closing(self._reader.in_order(self._cids(), ahead)) as blocks:
            for cid, block in blocks:
                frame = car.frame(cid, block)
                self._read.append((self._unread.popleft(), position + len(frame) + len(block)))
                self.blocks += 1
                is_small = len(block) <= MAX_SMALL  # it then shares a part with its frame
                for piece in [memoryview(frame + block)] if is_small else [memoryview(frame), block]:
                    if position + len(piece) > offset:
                        yield piece[max(0, offset - position) :]
                    position += len(piece)

    def _cids(self) -> Iterator[CID]:
        yield from list(self._unread)
        for cid in self._walk:
            self._unread.append(cid)
            yield cid
