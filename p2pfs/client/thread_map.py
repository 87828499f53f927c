"""Runs per-segment jobs in a few threads and yields the results in order. The jobs read and encrypt without the GIL."""

import itertools
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial

from p2pfs.client.map_ahead import MAX_BUFFERED, THREADS, map_ahead
from p2pfs.formats.crypt.segments import SEGMENT_BYTES

SegmentJob = Callable[[memoryview], memoryview]
"""Takes a buffer of SEGMENT_BYTES and returns the slice that holds its result."""


def map_ordered(jobs: Iterable[SegmentJob], threads: int = THREADS) -> Iterator[memoryview]:
    """Yield the jobs' results in order. Each result is valid until the next iteration.

    Uses threads + MAX_BUFFERED buffers. Closing the iterator early waits only for the running jobs.
    """
    buffer = cache(lambda _: memoryview(bytearray(SEGMENT_BYTES)))  # most files need only the first
    numbers = itertools.cycle(range(threads + MAX_BUFFERED if threads > 1 else 1))
    return map_ahead((partial(job, buffer(next(numbers))) for job in jobs), threads)
