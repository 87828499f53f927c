"""Native threads, played by greenlets. They switch where a thread would wait: at a lock, a sync, or a job's end."""

import collections
import functools
import itertools
from collections.abc import Callable
from typing import Any

import gevent
import greenlet

from devtools.sim.delays import DELAYS
from devtools.sim.loop import LOOP, Signal, wait_for
from p2pfs import green

_serials = itertools.count()
_idle: list[_Native] = []


class Greenlet(gevent.Greenlet):
    """A greenlet that belongs to a process, and whose place in a set does not depend on its address."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._serial = next(_serials)
        super().__init__(*args, **kwargs)

    def __hash__(self) -> int:
        return self._serial

    def run(self) -> None:
        """Run the function."""
        greenlets = LOOP.process.greenlets
        greenlets[self] = None
        try:
            super().run()
        finally:
            del greenlets[self]


class _Native(greenlet.greenlet):
    """The greenlet of a thread. It is used again, because each new one maps memory for its frames."""

    call: Callable[[], object]

    def run(self) -> None:
        while True:
            greenlets = LOOP.process.greenlets
            greenlets[self] = None
            self.call()
            del greenlets[self], self.call
            _idle.append(self)
            self.parent.switch()


def _start_native(delay_s: float, fn: Callable[..., object], *args: Any) -> None:
    def begin() -> None:
        thread = _idle.pop() if _idle else _Native()
        thread.call = functools.partial(fn, *args)
        thread.switch()

    LOOP.call_later(delay_s, LOOP.process, begin)


def block(seconds: float) -> None:
    """Let a system call take time. On the hub it would stop the whole process, so nothing can happen in between."""
    if isinstance(greenlet.getcurrent(), _Native):
        gevent.sleep(seconds)


class Thread:
    """`threading.Thread`. Unlike gevent's version, `start` lets no other greenlet run."""

    def __init__(self, target: Callable[..., object], args: tuple[Any, ...] = (), **options: object) -> None:
        self._call = lambda: target(*args)
        self._is_alive, self._ended = False, Signal()

    def start(self) -> None:
        """Start the thread."""
        self._is_alive = True
        _start_native(DELAYS.draw("thread"), self._run)

    def _run(self) -> None:
        try:
            self._call()
        finally:
            self._is_alive = False
            self._ended.notify()

    def is_alive(self) -> bool:
        """Return whether it runs."""
        return self._is_alive

    def join(self, timeout: float | None = None) -> None:
        """Wait for its end."""
        wait_for([self._ended], lambda: not self._is_alive, timeout)


class Lock:
    """`threading.Lock`."""

    __slots__ = ("_is_locked", "_released")

    def __init__(self) -> None:
        self._is_locked = False
        self._released: Signal | None = None

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Take the lock, and return False if that is not possible in time."""
        if self._is_locked:
            self._released = self._released or Signal()
            wait_s = 0 if not blocking else None if timeout < 0 else timeout
            if not wait_for([self._released], lambda: not self._is_locked, wait_s):
                return False
        self._is_locked = True
        return True

    def release(self, *exception: object) -> None:
        """Give the lock back."""
        self._is_locked = False
        if self._released:
            self._released.notify()

    def locked(self) -> bool:
        """Return whether somebody has it."""
        return self._is_locked

    __enter__, __exit__ = acquire, release


class RLock(Lock):
    """`threading.RLock`."""

    __slots__ = ("_depth", "_owner")

    def __init__(self) -> None:
        super().__init__()
        self._depth, self._owner = 0, None

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """See `Lock.acquire`."""
        if not self._is_owned() and not super().acquire(blocking, timeout):
            return False
        self._depth, self._owner = self._depth + 1, greenlet.getcurrent()
        return True

    def release(self, *exception: object) -> None:
        """See `Lock.release`."""
        self._depth -= 1
        if not self._depth:
            self._owner = None
            super().release()

    def _is_owned(self) -> bool:
        return self._owner is greenlet.getcurrent()

    __enter__, __exit__ = acquire, release


class NativePool:
    """`green.NativePool`. Each job waits before it begins, and again before its caller learns of its end."""

    def __init__(self, name: str, size: int) -> None:
        self.name = name
        self._size, self._running = size, 0
        self._jobs: collections.deque[tuple[green._Job, str, str]] = collections.deque()
        self._idle = Signal()

    def grow(self, size: int) -> None:
        """Allow more jobs at once."""
        self._size = max(self._size, size)

    def run(self, fn: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run a job, and return its result."""
        job = green._Job(lambda: fn(*args, **kwargs))
        worker = getattr(greenlet.getcurrent(), "name", "?").partition("/")[0]
        self._jobs.append((job, getattr(fn, "__qualname__", self.name), worker))
        self._start_next()
        return job.result()

    def _start_next(self) -> None:
        if self._jobs and self._running < self._size:
            self._running += 1
            job, kind, worker = self._jobs.popleft()
            _start_native(DELAYS.draw(f"before {kind}"), self._work, job, kind, worker)

    def _work(self, job: green._Job, kind: str, worker: str) -> None:
        job.run()
        LOOP.call_later(DELAYS.draw(f"after {kind}", worker), LOOP.process, self._finish, job)

    def _finish(self, job: green._Job) -> None:
        self._running -= 1
        self._start_next()
        self._idle.notify()
        job.wake()

    def close(self) -> None:
        """Wait for the jobs."""
        wait_for([self._idle], lambda: not self._running)
