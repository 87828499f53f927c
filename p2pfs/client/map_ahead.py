"""Runs jobs in a few threads, ahead of the caller that takes their results."""

import collections
import itertools
import os
from collections.abc import Callable, Generator, Iterable

from p2pfs.base.thread_pool import ThreadPool

THREADS = min(4, os.cpu_count() or 1)
MAX_BUFFERED = 2
"""Finished results that may be buffered, in addition to the running jobs."""


def map_ahead[T](jobs: Iterable[Callable[[], T]], threads: int = THREADS) -> Generator[T]:
    """Yield the jobs' results in order. With the one just yielded, threads + MAX_BUFFERED are under way at most.

    A single job needs no thread. Closing the iterator early waits only for the running jobs.
    """
    source = iter(jobs)
    first = list(itertools.islice(source, 2 * (threads > 1)))
    source = itertools.chain(first, source)
    if len(first) < 2:
        yield from (job() for job in source)
        return
    with ThreadPool(threads, "ahead") as pool:
        pending = collections.deque(map(pool.submit, itertools.islice(source, threads + MAX_BUFFERED)))
        while pending:
            yield pending.popleft().result()
            pending.extend(map(pool.submit, itertools.islice(source, 1)))
