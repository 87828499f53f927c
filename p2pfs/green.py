"""Concurrency primitives built on gevent, which the rest of the package uses instead of gevent itself.

Other modules are plain blocking code (tests/test_layers.py checks their imports). `bin/p2pfs-node` patches the standard
library before its first import, except for threads: `disks/` runs in native threads and needs real locks
(docs/internals/RUNTIME.md).

This module supports these rules:

- Every greenlet has a name and an owner (`Group`) that ends it. Exceptions are logged and counted, never swallowed.
- Long-lived greenlets are started by `Group.loop` or `Group.supervise`, which restart them on failure.
- A loop with nothing to do waits for a `Signal` or a deadline (`Idle`), and does not poll.
- Slow disk or CPU work runs in a `NativePool`, a whole block at a time (a round trip costs ~26 us).
- Every wait has a deadline.
"""

import _queue
import collections
import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, cast

import gevent
import gevent.event
import gevent.hub
import gevent.lock
import gevent.monkey
import gevent.pool
import gevent.queue
import gevent.socket
import gevent.util

from p2pfs import errors, metrics

log = logging.getLogger(__name__)


Event = gevent.event.Event
Semaphore = gevent.lock.BoundedSemaphore
type Greenlet = gevent.Greenlet[Any, Any]
GreenletExit = gevent.GreenletExit
sleep = gevent.sleep
wait = gevent.wait

BACKOFF_S = 1.0
MAX_BACKOFF_S = 8.0
FAILING_AFTER = 3
"""Number of failures after which a worker is reported as failing."""
RECOVERY_S = 10.0
"""How long a failing worker must run before it counts as recovered.

It must also run twice as long as it did before its last failure. One successful step is not enough, because it may have
had nothing to do.
"""
FAILURE_RESET_S = 300.0
"""After a worker has run for this long, its earlier failures no longer count."""
IDLE_S = 60.0
"""An idle loop looks again after this time, so that a change which no signal announces is late, and never lost."""
THREAD_IDLE_S = 15.0
"""A pool's thread ends after it has not been needed for once to twice this time."""


def check_patched() -> None:
    """Fail unless the process was patched by `bin/p2pfs-node`: unpatched sockets would block the hub."""
    if not gevent.monkey.is_module_patched("socket"):
        raise errors.InternalError("the standard library is not patched for gevent; start with bin/p2pfs-node")


def on_uncaught(callback: Callable[[BaseException | None], None]) -> None:
    """Tell `callback` first of each exception that reaches the hub, from a greenlet or from the event loop itself."""
    def handle_error(context: Any, kind: Any, error: Any, traceback: Any) -> None:
        callback(error)
        handle(context, kind, error, traceback)

    hub: Any = gevent.get_hub()
    handle, hub.handle_error = hub.handle_error, handle_error


def deadline(seconds: float, operation: str) -> contextlib.AbstractContextManager[None]:
    """Return a context manager that raises DeadlinePassed("what ...") if its block runs longer than `seconds`.

    Use it only around waits. A connection that is in use when it fires is out of sync, so the pools
    (`cluster/connection_pool.py`) discard a connection on any exception.
    """
    return _deadline(seconds, operation)


@contextlib.contextmanager
def _deadline(seconds: float, operation: str) -> Iterator[None]:
    timeout = gevent.Timeout.start_new(seconds)
    try:
        yield
    except gevent.Timeout as fired:
        if fired is not timeout:
            raise
        raise errors.DeadlinePassed(f"{operation} timed out after {seconds:g} s") from None
    finally:
        timeout.close()


def await_readable(fd: int, seconds: float) -> bool:
    """Wait until a descriptor is readable, and return False after `seconds`."""
    try:
        gevent.socket.wait_read(fd, seconds)
    except TimeoutError:
        return False
    return True


class Signal:
    """Announces that some state has changed, to the loops that have it in `wakes_on`."""

    def __init__(self) -> None:
        self.listeners: list[Event] = []

    def notify(self) -> None:
        """Wake the loops. Does not block; a native thread must not call it."""
        for listener in self.listeners:
            listener.set()


class Idle(NamedTuple):
    """What a step returns instead of seconds, if only a change or a deadline can give it more to do.

    The next step follows once a signal has been notified since this one began, so none is missed.
    """

    min_s: float = 0.0
    """The least pause, so that many changes share a step."""
    max_s: float = IDLE_S


type Pause = float | Idle


class Group:
    """A set of greenlets with one owner. `close` kills them all, so none outlives its group."""

    def __init__(self, name: str, on_failure: Callable[[str, BaseException], None] | None = None) -> None:
        self.name = name
        self.error_count = 0
        """How many exceptions its greenlets have raised."""
        self.last_error = ""
        self._group = gevent.pool.Group()
        self._on_failure = on_failure
        self._spawn_count = 0

    def spawn(self, name: str, fn: Callable[..., Any], *args: Any) -> Greenlet:
        """Run `fn(*args)` in a greenlet. An exception is logged, counted and passed to the group's `on_failure`."""
        greenlet = gevent.Greenlet(self._run, name, fn, args)
        greenlet.name = f"{self.name}/{name}"
        self._group.start(greenlet)
        self._spawn_count += 1
        return greenlet

    def _run(self, name: str, fn: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        try:
            return fn(*args)
        except GreenletExit:
            return None
        except BaseException as error:
            self._count_error(error)
            log.exception("greenlet %s/%s failed", self.name, name)
            if self._on_failure:
                self._on_failure(name, error)
            return None

    def _count_error(self, error: BaseException) -> None:
        metrics.GREENLET_FAILURES.inc()
        self.error_count += 1
        self.last_error = str(error) if isinstance(error, errors.P2pfsError) else f"{type(error).__name__}: {error}"

    @property
    def is_failing(self) -> bool:
        """Whether one of its greenlets is among `failing_workers`."""
        return any(worker.group is self and worker.is_failing for worker in _workers)

    def loop(
        self, name: str, step: Callable[[], Pause], delay_s: float = 0.0, wakes_on: Sequence[Signal] = ()
    ) -> Greenlet:
        """Call `step` forever. It returns the seconds until its next call, or `Idle`, which these signals end.

        If it raises, the error is logged and counted, and it is retried after a backoff. See `failing_workers`.
        """
        return self.spawn(name, _Worker(self, name).loop, step, delay_s, wakes_on)

    def supervise(self, name: str, fn: Callable[..., object], *args: Any) -> Greenlet:
        """Run `fn(*args)`, which has its own loop, until it returns. If it raises, restart it as `loop` does."""
        return self.spawn(name, _Worker(self, name).supervise, lambda: fn(*args))

    def __len__(self) -> int:
        return len(self._group)

    def join(self, seconds: float | None = None) -> bool:
        """Wait for all greenlets to finish. Return False if some are still running after `seconds`."""
        return bool(self._group.join(timeout=seconds))

    def close(self) -> None:
        """Kill all greenlets and wait until they, and their native jobs, have finished."""
        # Let newly spawned greenlets start first. One that is killed before its first line never runs its `finally`,
        # and would leak what it was given, such as a buffer. Meanwhile the others may spawn more.
        started = None
        while started != self._spawn_count:
            started = self._spawn_count
            sleep(0)
        self._group.kill()


class FailingWorker(NamedTuple):
    """A long-lived greenlet that keeps failing."""

    name: str
    """`group/worker`."""
    error: str
    """The most recent error."""


def failing_workers() -> list[FailingWorker]:
    """Return this process's workers that have failed FAILING_AFTER times and have not recovered."""
    return sorted(FailingWorker(worker.name, worker.error) for worker in _workers if worker.is_failing)


class _Worker:
    """Restarts one long-lived greenlet and tracks its failures."""

    def __init__(self, group: Group, name: str) -> None:
        self.group = group
        self.name = f"{group.name}/{name}"
        self.error = ""
        self._failures = 0
        self._running_since = math.inf
        self._last_uptime_s = 0.0
        self._backoff_s = 0.0

    @property
    def is_failing(self) -> bool:
        """Whether the worker has failed too often and has not recovered."""
        recovery_s = min(max(RECOVERY_S, 2 * self._last_uptime_s), FAILURE_RESET_S)
        return self._failures >= FAILING_AFTER and time.monotonic() - self._running_since < recovery_s

    def loop(self, step: Callable[[], Pause], delay_s: float, signals: Sequence[Signal]) -> None:
        """See `Group.loop`."""
        def steps() -> None:
            while True:
                changed.clear()
                pause = step()
                self._mark_running()
                if isinstance(pause, Idle):
                    earliest = time.monotonic() + pause.min_s
                    changed.wait(pause.max_s)
                    pause = max(0.0, earliest - time.monotonic())
                due = time.monotonic() + pause
                sleep(pause)
                if pause:
                    metrics.HUB_DELAY.observe(max(0.0, time.monotonic() - due))

        changed = Event()
        for signal in signals:
            signal.listeners.append(changed)
        try:
            sleep(delay_s)
            self._restart(steps)
        finally:
            for signal in signals:
                signal.listeners.remove(changed)

    def supervise(self, fn: Callable[[], object]) -> None:
        """See `Group.supervise`."""
        def run() -> None:
            self._mark_running()
            fn()

        self._restart(run)

    def _mark_running(self) -> None:
        self._running_since = min(self._running_since, time.monotonic())

    def _restart(self, run: Callable[[], None]) -> None:
        _workers.add(self)
        try:
            while True:
                try:
                    return run()
                except GreenletExit:
                    raise
                except BaseException as error:  # noqa: BLE001  # a stray gevent.Timeout is no Exception
                    self._record_failure(error)
                sleep(self._backoff_s)
        finally:
            _workers.remove(self)

    def _record_failure(self, error: BaseException) -> None:
        uptime_s = self._last_uptime_s = max(0.0, time.monotonic() - self._running_since)
        self._running_since = math.inf
        self._failures = 1 if uptime_s >= FAILURE_RESET_S else self._failures + 1
        self._backoff_s = BACKOFF_S if uptime_s >= RECOVERY_S else min(2 * self._backoff_s or BACKOFF_S, MAX_BACKOFF_S)
        self.group._count_error(error)
        self.error = self.group.last_error
        if isinstance(error, errors.P2pfsError):
            log.warning("%s: %s", self.name, error)
        else:
            log.error("%s failed; continuing", self.name, exc_info=error)


_workers: set[_Worker] = set()


def kill_all(greenlets: Iterable[Greenlet]) -> None:
    """Kill the greenlets and wait until they, and their native jobs, have finished."""
    gevent.killall([greenlet for greenlet in greenlets if not greenlet.dead])


def run_all(name: str, calls: Sequence[Callable[[], object]]) -> None:
    """Make the calls concurrently, one of them in this greenlet. Once all have ended, raise the first error."""
    failures: list[Exception] = []

    def attempt(call: Callable[[], object]) -> None:
        try:
            call()
        except Exception as error:  # noqa: BLE001  # raised below
            failures.append(error)

    others = [gevent.Greenlet(attempt, call) for call in calls[1:]]
    try:
        for greenlet in others:
            greenlet.name = name
            greenlet.start()
        for call in calls[:1]:
            attempt(call)
        for greenlet in others:
            greenlet.join()
    except BaseException:
        kill_all(others)
        raise
    if failures:
        raise failures[0]


class NativePool:
    """A pool of up to `size` native threads for disk and CPU work, with one whole block per job.

    It replaces gevent's pool, which creates a watcher for each job and so costs 35 us more. One thread lasts as long as
    the pool, and the constructor raises Busy if it cannot start that. The others start on demand, and end when they
    have not been needed for a while. Only the hub counts them, so no lock is needed.
    """

    def __init__(self, name: str, size: int) -> None:
        self.name = name
        self._size = size
        self._jobs: _queue.SimpleQueue[_Job | None] = _queue.SimpleQueue()  # at most one entry per caller
        self._finished: collections.deque[_Job] = collections.deque()  # likewise
        self._threads: list[threading.Thread] = []
        self._serving = 0
        """The threads that have not been told to end."""
        self._callers = self._most_callers = 0
        """Those that wait for a job now, and the most since the last `_shrink`."""
        self._is_short = False
        self._start_thread()
        loop = gevent.get_hub().loop
        self._wakeup, self._timer = loop.async_(), loop.timer(THREAD_IDLE_S, THREAD_IDLE_S, ref=False)
        self._wakeup.start(self._wake_callers)
        self._timer.start(self._shrink)

    def grow(self, size: int) -> None:
        """Allow up to `size` threads."""
        self._size = max(self._size, size)
        while self._serving < min(self._callers, self._size) and not self._is_short:
            self._start_thread()

    def run[**P, T](self, fn: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `fn` in a native thread, blocking only the calling greenlet. Raises what `fn` raises.

        If all threads are busy, the caller waits, which provides backpressure. A caller that is killed exits only after
        the job: a thread cannot be stopped, and it is using the caller's buffer.
        """
        job = _Job(lambda: fn(*args, **kwargs))
        metrics.THREAD_JOBS.inc()
        self._callers += 1
        if self._callers > self._most_callers:
            self._most_callers = self._callers
            self.grow(self._size)
        self._jobs.put(job)
        return cast(T, job.result())

    def _start_thread(self) -> None:
        thread = threading.Thread(target=self._work, name=f"{self.name}-{self._serving}", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            text = (f"{error}, and {self.name} needs {self._size}; raise the limit of threads or memory (ulimit -u, "
                    "-v, TasksMax)")
            if not self._serving:
                raise errors.Busy(text) from None
            log.warning("%s", text)
            self._is_short = True  # until the next `_shrink`
        else:
            self._threads.append(thread)
            self._serving += 1

    def _shrink(self) -> None:
        """End the threads that no caller has needed since the last call. Runs on the hub."""
        self._end_threads(kept=max(1, self._most_callers))
        self._threads = [it for it in self._threads if it.is_alive()]
        self._most_callers, self._is_short = self._callers, False
        self.grow(self._size)

    def _end_threads(self, kept: int) -> None:
        while self._serving > kept:
            self._serving -= 1
            self._jobs.put(None)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            job.run()
            self._finished.append(job)
            self._wakeup.send()
            del job  # an idle thread must not keep the result alive

    def _wake_callers(self) -> None:
        """Wake the callers of finished jobs. Runs on the hub."""
        while self._finished:
            self._callers -= 1
            self._finished.popleft().wake()

    def close(self) -> None:
        """Finish the submitted jobs and stop the threads. The pool must not be used afterwards."""
        self._timer.close()
        self._size = 0  # a late caller must not start a thread that nothing ends
        self._end_threads(kept=0)
        while any(thread.is_alive() for thread in self._threads):
            sleep(0.001)
        self._wakeup.close()


def run_once[T](name: str, fn: Callable[[], T]) -> T:
    """Run `fn` in a new native thread. Use it for rare calls that may block on a disk."""
    pool = NativePool(name, 1)
    try:
        return pool.run(fn)
    finally:
        pool.close()


class _Job:
    """One call in a native thread, and the greenlet that waits for it."""

    __slots__ = ("_call", "_error", "_is_done", "_value", "_waiter")

    def __init__(self, call: Callable[[], Any]) -> None:
        self._call = call
        self._waiter = gevent.hub.Waiter()  # type: ignore[var-annotated]
        self._is_done = False
        self._value: Any = None
        self._error: BaseException | None = None

    def run(self) -> None:
        """Make the call. Runs in the native thread."""
        try:
            self._value = self._call()
        except BaseException as error:  # noqa: BLE001  # raised again by `result`
            self._error = error
        del self._call  # releases the caller's buffer

    def wake(self) -> None:
        """Wake the caller. Runs on the hub after the call."""
        self._is_done = True
        self._waiter.switch(None)

    def result(self) -> Any:
        """Wait for the call to finish, even if the greenlet is killed, then return its value or raise its error."""
        try:
            self._waiter.get()
        except BaseException:
            while not self._is_done:
                with contextlib.suppress(GreenletExit, gevent.Timeout):
                    self._waiter.get()
            raise
        if (error := self._error) is not None:
            self._error = None
            try:
                raise error
            finally:
                del error  # breaks the reference cycle between the error's traceback and this frame
        return self._value


def race[T](
    group: Group, name: str, runners: Iterator[Callable[[], T] | None], hedge_s: Callable[[], float], total_s: float
) -> T:
    """Run hedged attempts and return the first result. The next runner starts when one fails or is slow.

    `hedge_s()` is the delay before another runner starts alongside the running ones. A None in `runners` means that
    none can start now, but one may after a running one ends. The losers are killed. Raises the last P2pfsError if all
    fail, and DeadlinePassed after `total_s` seconds.
    """
    results: gevent.queue.Queue[tuple[bool, Any]] = gevent.queue.Queue()  # at most one entry per runner
    running: list[Greenlet] = []
    failed: BaseException = errors.NotFound(f"{name}: no node to ask")
    unfinished = 0
    end = time.monotonic() + total_s

    def start() -> bool:
        nonlocal unfinished
        try:
            runner = next(runners)
        except StopIteration:
            return False
        if runner is None:
            return True
        running.append(group.spawn(name, _attempt, name, runner, results))
        unfinished += 1
        return True

    try:
        more = start()
        while unfinished:
            left_s = end - time.monotonic()
            try:
                done, value = results.get(timeout=max(0.0, min(hedge_s() if more else left_s, left_s)))
            except gevent.queue.Empty:
                if time.monotonic() >= end:
                    raise errors.DeadlinePassed(f"{name} timed out after {total_s:g} s") from None
                more = start()
                continue
            if done:
                return value  # type: ignore[no-any-return]
            unfinished -= 1
            failed = value
            more = start() or more
        raise failed
    finally:
        kill_all(running)


def _attempt[T](name: str, runner: Callable[[], T], results: gevent.queue.Queue[tuple[bool, Any]]) -> None:
    try:
        results.put((True, runner()))
    except errors.P2pfsError as error:
        results.put((False, error))
    except Exception as error:
        log.exception("%s failed", name)
        results.put((False, errors.InternalError(f"{name}: {error!r}")))


def on_signal(signum: int, fn: Callable[[], object]) -> None:
    """Call `fn` in a new greenlet when the signal arrives."""
    gevent.hub.signal(signum, fn)


def watch_children() -> None:
    """Call this before spawning a process. gevent would start watching only afterwards, and miss an early exit."""
    gevent.get_hub().loop.install_sigchld()


def dump() -> str:
    """Return a readable dump of all greenlets and native threads, for SIGUSR1."""
    return "\n".join(gevent.util.format_run_info())
