"""The read path of READ, FETCH, LIST, STAT and EXPORT. Every block is verified before any of it is delivered.

Blocks are prefetched in runs. An in-order reader never waits for buffers while it holds others, so many readers can
share a pool without deadlock.
"""

import collections
import contextlib
import itertools
import time
from collections.abc import Generator, Iterable, Iterator

from p2pfs import errors, green
from p2pfs.content.blocks_in_flight import read_window
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.reading.read_ahead import ReadAhead
from p2pfs.content.reading.runs import RUN_BLOCKS, Run, RunReader, Wanted, count_read
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import DirEntry
from p2pfs.net.pacing.spool import Spool

READ_AHEAD = 2 * RUN_BLOCKS
"""The read-ahead window of an in-order reader, in blocks."""

Chunks = Generator[memoryview]


class Reader:
    """Reads files, directories and whole DAGs through a `Fetcher`."""

    def __init__(self, local: LocalStore, fetcher: Fetcher, buffers: BufferPool, paced: BufferPool) -> None:
        self.local = local
        self.fetcher = fetcher
        self.buffers = buffers
        self._paced = paced
        self._group = green.Group("read")
        self.runs = RunReader(local, fetcher, self._group)

    def block(self, cid: CID, view: memoryview) -> int:
        """Like `Fetcher.block`, and counted as a client read in the metrics."""
        start = time.monotonic()
        length = self.fetcher.block(cid, view)
        count_read(start)
        return length

    # --- in order ------------------------------------------------------------------------------------

    def read_ahead(
        self, client_key: str | None = None, spool: Spool | None = None, length: int | None = None
    ) -> ReadAhead:
        """Return a window for a client's reads. `client_key` is passed to `BufferPool.share_for`."""
        return ReadAhead(self._paced, spool, length, client_key, has_disks=self.local.disks > 0)

    def in_order(
        self, cids: Iterable[CID], ahead: ReadAhead | None = None
    ) -> Generator[tuple[CID, memoryview]]:
        """Yield the verified blocks of these CIDs in order. Each view is valid until the next one is requested.

        A caller that has to wait for a client closes the generator, which frees its buffers.
        """
        return self._in_order(map(Wanted, cids), ahead or self.read_ahead())

    def _in_order(self, source: Iterator[Wanted], ahead: ReadAhead) -> Generator[tuple[CID, memoryview]]:
        runs: collections.deque[Run] = collections.deque()
        queue: list[Wanted] = []

        def prefetch() -> None:
            while count := ahead.next_run:
                queue.extend(itertools.islice(source, max(0, count - len(queue))))
                if not queue or (run := self._next_run(ahead, queue[:count], may_wait=not runs)) is None:
                    return
                runs.append(run)
                self.runs.start(run)
                ahead.pending += len(run.cids)
                del queue[: len(run.cids)]

        ahead.start()
        try:
            prefetch()
            while runs:
                for index, cid in enumerate((run := runs[0]).cids):
                    with run.block(index) as data:
                        yield cid, data
                    ahead.advance(read_window(READ_AHEAD, self.local.disks))
                    if index == len(run.cids) - 1:
                        runs.popleft().slots.close()
                    prefetch()
        finally:
            for run in runs:
                if run.is_done:
                    run.slots.close()
                else:
                    self._group.spawn("release", run.close_when_done)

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
            with self.buffers.buffer() as view:
                return self.fetcher.block(cid, view)
        block = self.fetcher.branch(cid)
        if dag.kind(cid, block) == "directory":
            raise errors.UsageError(f"{cid} is a directory; name a file inside it, or get the whole directory")
        return dag.file_size(cid, block)

    def stream(self, cid: CID, start: int, stop: int, ahead: ReadAhead | None = None) -> Chunks:
        """Yield the bytes of a file in the range [`start`, `stop`), reading only the blocks that overlap it."""
        return self.stream_ranges(cid, [(start, stop)], ahead)

    def stream_ranges(self, cid: CID, ranges: Iterable[tuple[int, int]], ahead: ReadAhead | None = None) -> Chunks:
        """Like `stream`, for several ranges. Consecutive ones in one block share its read."""
        spans = (span for start, stop in ranges for span in dag.spans(self.fetcher.branch, cid, start, stop))
        pending: collections.deque[list[dag.Span]] = collections.deque()

        def leaves() -> Iterator[Wanted]:
            for _, group in itertools.groupby(spans, lambda span: (span.cid, span.offset - span.skip)):
                pending.append(list(group))
                yield Wanted.of(pending[-1][0])

        with contextlib.closing(self._in_order(leaves(), ahead or self.read_ahead())) as blocks:
            for _, block in blocks:
                for span in pending.popleft():
                    yield dag.span_payload(span, block)

    # --- directories and sizes -----------------------------------------------------------------------

    def entry(self, cid: CID) -> dag.Description:
        """Describe a file, directory or symbolic link."""
        if cid.is_leaf:
            return dag.Description("file", self.file_size(cid))
        return dag.describe(cid, self.fetcher.branch(cid))

    def entries(self, cid: CID) -> Iterator[tuple[DirEntry, dag.Description]]:
        """Yield the entries of a directory. Raises UsageError if `cid` is not a directory."""
        for entry in dag.entries(self.fetcher.branch, cid):
            # A leaf is a whole file whose size is in its link, so listing it needs no fetch.
            is_known = entry.cid.is_leaf and entry.tsize
            yield entry, dag.Description("file", entry.tsize) if is_known else self.entry(entry.cid)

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
        return (node.cid for node in dag.walk(self.fetcher.branch, root))

    def walk(self, root: CID) -> Iterator[dag.WalkedBlock]:
        """Yield every block below a root once, depth first."""
        return dag.walk(self.fetcher.branch, root, self.file_size(root) if root.is_leaf else 0)

    def close(self) -> None:
        """Cancel all running prefetches."""
        self._group.close()
