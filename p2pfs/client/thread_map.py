"""Runs per-segment jobs in a few threads and yields the results in order. The jobs read and encrypt without the GIL."""

from __future__ import annotations

import collections
import itertools
import os
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

from p2pfs.formats.crypt.segments import SEGMENT_BYTES

THREADS = min(4, os.cpu_count() or 1)
MAX_BUFFERED = 2
"""Finished results that may be buffered, in addition to the running jobs."""

SegmentJob = Callable[[memoryview], memoryview]
"""Takes a buffer of SEGMENT_BYTES and returns the slice that holds its result."""


def map_ordered(jobs: Iterable[SegmentJob], threads: int = THREADS) -> Iterator[memoryview]:
    """Yield the jobs' results in order. Each result is valid until the next iteration.

    Uses threads + MAX_BUFFERED buffers. Closing the iterator early waits only for the running jobs.
    """
    source = iter(jobs)
    first = list(itertools.islice(source, 2))
    if len(first) < 2 or threads < 2:
        # Most files have a single segment, which does not justify a thread.
        out = memoryview(bytearray(SEGMENT_BYTES if len(first) > 1 else 0))
        for job in itertools.chain(first, source):
            yield job(out or memoryview(bytearray(SEGMENT_BYTES)))
        return
    yield from _threaded(itertools.chain(first, source), threads)


def _threaded(source: Iterator[SegmentJob], threads: int) -> Iterator[memoryview]:
    free = [memoryview(bytearray(SEGMENT_BYTES)) for _ in range(threads + MAX_BUFFERED)]
    pending: collections.deque[tuple[memoryview, Future[memoryview]]] = collections.deque()
    pool = ThreadPoolExecutor(threads, "segment")
    try:
        while True:
            while free and (job := next(source, None)) is not None:
                out = free.pop()
                pending.append((out, pool.submit(job, out)))
            if not pending:
                return
            out, future = pending.popleft()
            yield future.result()
            free.append(out)
    finally:
        pool.shutdown(cancel_futures=True)
