"""An event loop for gevent's hub whose clock jumps to the next event, and which can pause and kill processes.

Every callback belongs to the process that scheduled it. Processes meet only through `network.py` and `Signal`,
which name the owner themselves, so a process stands still as soon as its callbacks are held back.
"""

import collections
import contextlib
import heapq
import itertools
import sys
from collections.abc import Callable, Iterator
from typing import Any

import gevent
import gevent.hub

from devtools.sim.delays import DELAYS

TICK_S = 2e-6
"""What each callback takes, so that a loop around `sleep(0)` lets time pass."""


class Host:
    """What the processes of one machine share."""

    def __init__(self, name: str, ip: str) -> None:
        self.name, self.ip = name, ip
        self.skew_s = 0.0
        """How far its wall clock is ahead."""


class Process:
    """Greenlets that pause and die together."""

    def __init__(self, name: str, host: Host) -> None:
        self.name, self.host = name, host
        self.is_dead = False
        self.held: list[Timer] | None = None
        """While it is paused, the callbacks that have come due."""
        self.slept_s = 0.0
        """How far its monotonic clock is behind."""
        self.module_state: list[Any] | None = None
        self.greenlets: dict[Any, None] = {}
        """They outlive a kill, since freeing a greenlet would run its `finally` blocks."""
        self.on_exit: dict[object, Callable[[], object]] = {}
        """What the kernel does after it, such as closing its sockets."""

    def spawn(self, fn: Callable[..., object], *args: Any) -> None:
        """Run a function in a new greenlet of this process."""
        LOOP.call_later(0, self, gevent.spawn, fn, *args)

    def pause(self) -> None:
        """Stop it, as SIGSTOP does."""
        self.held = self.held or []

    def resume(self) -> None:
        """Let it continue."""
        held, self.held = self.held or [], None
        for timer in held:
            timer.fire_now()

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Pause it as the sleep of its machine does: its timers and its monotonic clock stand still too."""
        begin, timers = LOOP.time, LOOP.take_timers(self)
        self.pause()
        yield
        self.slept_s += LOOP.time - begin
        for left_s, timer in timers:
            if timer.active and timer.entry is None:
                LOOP.push(timer, left_s)
        self.resume()

    def kill(self) -> None:
        """End it without any cleanup of its own, as `kill -9` does."""
        self.is_dead = True
        LOOP.graveyard.append(self)
        while self.on_exit:
            self.on_exit.popitem()[1]()


class Timer:
    """A callback that is due at some time. It is gevent's timer, and what `run_callback` returns."""

    __slots__ = ("_after", "args", "callback", "entry", "owner")
    pending = False

    def __init__(self, after: float = 0.0, repeat: float = 0.0, ref: bool = True, priority: int | None = None) -> None:
        self._after = after
        self.callback: Callable[..., object] | None = None
        self.entry: list[Any] | None = None

    @property
    def active(self) -> bool:
        """Whether it is still to fire."""
        return self.callback is not None

    def __bool__(self) -> bool:
        return True

    def start(self, callback: Callable[..., object], *args: Any, update: bool = False) -> None:
        """Schedule the call for the current process."""
        self.callback, self.args, self.owner = callback, args, LOOP.process
        LOOP.push(self, self._after and self._after + DELAYS.lateness_s(self._after))

    def fire_now(self) -> None:
        """Make it due, unless it was stopped."""
        if self.callback is not None:
            LOOP.push(self, 0.0)

    def stop(self, *exception: object) -> None:
        """Cancel the call."""
        if self.entry is not None:
            self.entry[2] = None
        self.callback, self.args, self.entry = None, (), None

    close = __exit__ = stop

    def __enter__(self) -> Timer:
        return self


class Callback(Timer):
    """A call that is due at once. gevent takes it for true until it has returned."""

    __slots__ = ()

    @property
    def pending(self) -> bool:  # type: ignore[override]
        """Whether it is still to run."""
        return self.callback is not None

    def __bool__(self) -> bool:
        return self.callback is not None or LOOP.running is self


class VirtualLoop:
    """The part of gevent's loop interface that p2pfs needs."""

    default = False
    error_handler: Any = None
    timer = Timer

    def __init__(self) -> None:
        self.time = 1000.0
        """The time since the boot, on all machines."""
        self.events = self.trace = 0
        """The number of callbacks so far, and a hash of their times."""
        self.kernel = self.process = Process("kernel", Host("world", "192.0.2.250"))
        self.running: Timer | None = None
        self.graveyard: list[Process] = []
        self.on_switch: Callable[[Process, Process], None] = lambda old, new: None
        self._ready: collections.deque[list[Any]] = collections.deque()
        self._timers: list[list[Any]] = []
        self._prune_at = 0
        self._order = itertools.count()

    def now(self) -> float:
        """Return the monotonic time of the current process."""
        return self.time - self.process.slept_s

    def update_now(self) -> None:
        """Do nothing: the time is always current."""

    def push(self, timer: Timer, delay_s: float) -> None:
        """Schedule a timer, in place of any earlier entry."""
        if timer.entry is not None:
            timer.entry[2] = None
        timer.entry = entry = [self.time + delay_s, next(self._order), timer]
        if delay_s <= 0:
            self._ready.append(entry)
            return
        heapq.heappush(self._timers, entry)
        if len(self._timers) > self._prune_at:  # most are timeouts that were cancelled
            self._timers[:] = sorted(it for it in self._timers if it[2] is not None)
            self._prune_at = 4 * len(self._timers)

    def take_timers(self, owner: Process) -> list[tuple[float, Timer]]:
        """Unschedule the timers of a process, and return each with the time that it had left."""
        taken = [(at - self.time, timer) for at, _, timer in sorted(self._timers) if timer and timer.owner is owner]
        for _, timer in taken:
            timer.entry[2] = timer.entry = None
        return taken

    def call_later(self, delay_s: float, owner: Process, callback: Callable[..., object], *args: Any) -> Callback:
        """Schedule a call as a part of some process."""
        timer = Callback()
        timer.callback, timer.args, timer.owner = callback, args, owner
        self.push(timer, delay_s)
        return timer

    def run_callback(self, callback: Callable[..., object], *args: Any) -> Callback:
        """Schedule a call for the current process."""
        return self.call_later(0.0, self.process, callback, *args)

    run_callback_threadsafe = run_callback

    def run(self) -> None:
        """Run callbacks until there are none. gevent then raises LoopExit in the main greenlet."""
        ready, timers = self._ready, self._timers
        while ready or timers:
            is_due = timers and (not ready or timers[0][0] < ready[0][0])
            at, _, timer = heapq.heappop(timers) if is_due else ready.popleft()
            if timer is None or (owner := timer.owner).is_dead:
                continue
            timer.entry = None
            if owner.held is not None:
                owner.held.append(timer)
                continue
            self.time = now = max(at, self.time + TICK_S)
            self.events += 1
            self.trace = hash((self.trace, now))
            if owner is not self.process:
                self.on_switch(self.process, owner)
                self.process = owner
            callback, timer.callback, self.running = timer.callback, None, timer
            try:
                callback(*timer.args)
            except BaseException:  # noqa: BLE001  # the hub decides, as with gevent's own loops
                self.error_handler.handle_error(callback, *sys.exc_info())

    def skip(self, seconds: float) -> None:
        """Let time pass while nothing runs, as if all machines were suspended together."""
        self.time += seconds


LOOP = VirtualLoop()


class Signal:
    """Wakes greenlets of any process. gevent's events would run them as a part of the process that sets the event."""

    __slots__ = ("waiters",)

    def __init__(self) -> None:
        self.waiters: list[Timer] = []

    def notify(self) -> None:
        """Let those who wait look again."""
        for timer in self.waiters:
            timer.fire_now()


def wait_for[T](signals: list[Signal], condition: Callable[[], T], timeout_s: float | None = None) -> T:
    """Return the condition's value once it is true, or after the timeout."""
    deadline = LOOP.now() + (1e12 if timeout_s is None else timeout_s)
    while not (value := condition()) and (left_s := deadline - LOOP.now()) > 0:
        waiter, timer = gevent.hub.Waiter(), Timer(left_s)
        timer.start(waiter.switch, None)
        for signal in signals:
            signal.waiters.append(timer)
        try:
            waiter.get()
        finally:
            timer.stop()
            for signal in signals:
                signal.waiters.remove(timer)
    return value


def in_background[T](call: Callable[[], T], process: Process | None = None) -> Callable[[], T]:
    """Begin a call, by default in a process of its own. Return a function that waits for its result."""
    def run() -> None:
        results.append(call())
        ended.notify()

    results, ended = list[T](), Signal()
    (process or Process("client", LOOP.kernel.host)).spawn(run)
    return lambda: wait_for([ended], lambda: results)[0]
