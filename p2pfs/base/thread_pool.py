"""A thread pool that also works while the interpreter exits: in an `atexit` handler, or once the main thread ends."""

from collections.abc import Callable
from typing import Self
lazy from concurrent import futures
lazy from concurrent.futures import Future, ThreadPoolExecutor


class ThreadPool:
    """Runs jobs in threads, which start with the first job. For one thread."""

    def __init__(self, threads: int, name: str) -> None:
        self._threads, self._name = threads, name
        self._pool: ThreadPoolExecutor | None = None

    def submit[T](self, job: Callable[[], T]) -> Future[T]:
        """Start a job. If Python takes no more, run it here, and raise its error at once."""
        try:
            self._pool = self._pool or futures.ThreadPoolExecutor(self._threads, self._name)
            return self._pool.submit(job)
        except RuntimeError as error:
            if "shutdown" not in str(error):  # after any other, the job may be queued
                raise
        done: Future[T] = futures.Future()
        done.set_result(job())
        return done

    def close(self) -> None:
        """Wait for the running jobs, and drop the others."""
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
