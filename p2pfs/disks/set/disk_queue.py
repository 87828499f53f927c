"""Runs the I/O of one disk in that disk's own threads, so that a disk that hangs delays no other."""

import collections
import math
import threading
import time
from collections.abc import Callable
from typing import Any, cast

from p2pfs import errors

MAX_THREADS = 72
"""Enough for a group that is being synced, the next one, and some reads. Threads start on demand."""
IDLE_S = 30.0
SPARE_THREADS = 2
"""Enough for a check of the disk. Other threads end when they have not been needed for IDLE_S."""
SPARE_IDLE_S = 90.0
"""The spare threads outlast the pause between two checks of an idle disk."""
POLL_S = 0.1
BUSY_TIMEOUTS = 4
"""A job that waits behind others, which do finish, may take this many timeouts."""


class DiskStalled(Exception):
    """The caller stopped waiting for a disk. The job may still run, so it must not use the caller's buffers."""


class Job[T]:
    """A call that was submitted to a `DiskQueue`."""

    def __init__(self, queue: DiskQueue, call: Callable[[], T], is_long: bool, patience_s: float = 0.0) -> None:
        self.is_long = is_long
        self._patience_s = patience_s
        self.is_done = False
        self._queue = queue
        self._call: Callable[[], T] | None = call
        self._value: T | None = None
        self._error: BaseException | None = None
        self._running = threading.Lock()
        self._running.acquire()

    def run(self) -> None:
        """Make the call, unless its caller has stopped waiting."""
        call, self._call = self._call, None
        try:
            if call is None:
                raise DiskStalled
            self._value = call()
        except BaseException as error:  # noqa: BLE001  `result` raises it in the caller's thread
            self._error = error
        self.is_done = True
        self._running.release()

    def wait(self, seconds: float) -> bool:
        """Wait for the job to end, and return whether it has."""
        if not self.is_done and self._running.acquire(timeout=max(0.0, seconds)):
            self._running.release()
        return self.is_done

    def result(self) -> T:
        """Wait for the call and return its value, or raise its error. Raises DiskStalled; see `submit`."""
        while not self.is_done:
            if self._queue.stalled_s > self._patience_s:
                self._call = None
                raise DiskStalled
            self.wait(POLL_S)
        if self._error is not None:
            raise self._error
        return cast(T, self._value)


class DiskQueue:
    """The pending and running jobs of one disk. Thread-safe."""

    def __init__(self, name: str, timeout_s: float, ready_at: Callable[[], float] = lambda: -math.inf) -> None:
        """`ready_at` returns a time before which a job does not count as running, because the disk is spinning up."""
        self.timeout_s = timeout_s
        self._name, self._ready_at = name, ready_at
        self._changed = threading.Condition()
        self._pending: collections.deque[Job[Any]] = collections.deque()
        self._started: dict[Job[Any], float] = {}
        """When each running job began, oldest first. Long jobs are not included."""
        self._advanced_at = 0.0
        """When a job last ended that was the oldest. Younger ones prove nothing: the page cache may answer them."""
        self._threads = self._idle = 0
        self._crowded_at = 0.0
        """When a job last needed more than the spare threads."""

    @property
    def stalled_s(self) -> float:
        """How long the oldest job has been running, if it has been the oldest for the timeout; otherwise 0."""
        if not self._started:
            return 0.0
        with self._changed:
            oldest = next(iter(self._started.values()), None)
        if oldest is None:
            return 0.0
        now = time.monotonic()
        is_stuck = now - max(oldest, self._advanced_at) > self.timeout_s
        return now - oldest if is_stuck or now - oldest > BUSY_TIMEOUTS * self.timeout_s else 0.0

    def submit[T](self, call: Callable[[], T], is_long: bool = False, patience_s: float = 0.0) -> Job[T]:
        """Queue a call. One that `is_long` may take any time without being a stall.

        It is given up once the disk has stalled for over `patience_s`. Raises Busy if no thread can be started.
        """
        job = Job(self, call, is_long, patience_s)
        if self.stalled_s > patience_s:
            job = Job[T](self, _raise_stalled, is_long)
            job.run()
            return job
        with self._changed:
            if len(self._pending) >= self._idle and self._threads < MAX_THREADS:
                self._start_thread()
            self._pending.append(job)
            if self._threads - self._idle + len(self._pending) > SPARE_THREADS:
                self._crowded_at = time.monotonic()
            self._changed.notify()
        return job

    def _start_thread(self) -> None:
        try:
            threading.Thread(target=self._work, name=self._name, daemon=True).start()
        except RuntimeError as error:
            if not self._threads:
                raise errors.Busy(f"{error}; raise the limit of threads (ulimit -u, TasksMax)") from None
        else:
            self._threads += 1

    def _work(self) -> None:
        while (job := self._next()) is not None:
            job.run()
            with self._changed:
                if job is next(iter(self._started), None):
                    self._advanced_at = time.monotonic()
                self._started.pop(job, None)
            del job  # an idle thread must not keep a block alive

    def _next(self) -> Job[Any] | None:
        with self._changed:
            # The threads take turns, so the regular checks alone would keep dozens from ever timing out.
            if self._threads <= SPARE_THREADS or time.monotonic() - self._crowded_at < IDLE_S:
                self._idle += 1
                idle_s = IDLE_S if self._threads > SPARE_THREADS else SPARE_IDLE_S
                self._changed.wait_for(lambda: self._pending, idle_s)
                self._idle -= 1
            if not self._pending:
                self._threads -= 1
                return None
            job = self._pending.popleft()
            if not job.is_long:
                self._started[job] = max(time.monotonic(), self._ready_at())
            return job


def _raise_stalled() -> Any:
    raise DiskStalled
