"""Buffer pools that bound the memory for blocks in flight. Every buffer has the size of the largest block.

Code must take a buffer before it holds a block, and waits if none is free. Three separate pools prevent deadlocks, and
keep slow clients from stalling other work (docs/RUNTIME.md):

- `own` is for work at this node's own pace, which may wait for peers while it holds a buffer.
- `serve` is for requests from peers, which only ever wait for the local disk.
- `paced` is for streams paced by a client, which hold a buffer for as long as the client pauses.

The audit, the scrub and branch reads have a few buffers of their own. A reader that delivers in order waits for a
buffer only while it holds none. A hedged request is skipped if no buffer is free. A buffer must not be returned while a
greenlet or thread may still read it.
"""

from __future__ import annotations

import collections
import contextlib
import mmap
import sys
import time
import weakref
from collections.abc import Callable, Iterator

from p2pfs import errors, green
from p2pfs.core.protocol import wire
from p2pfs.store.blocks import direct_io

SMALL = wire.MAX_SMALL
"""Blocks up to this size need no pool buffer. They are ordinary bytes, limited by a `BufferBudget`."""
WANT_S = 1.0
"""How often a waiter asks the holders to release buffers that they can spare."""


Check = Callable[[], None]


class Buffers:
    """A source of buffers: a pool, or one client's or peer's share of it."""

    def take(self, wait_s: float = 60.0, check: Check = lambda: None) -> memoryview:
        """Take a buffer, to be returned with `give`. Raises Busy if none becomes free within `wait_s`.

        `check` is called periodically during the wait, and may raise.
        """
        raise NotImplementedError

    def give(self, view: memoryview) -> None:
        """Return a buffer. The caller must not use it, or any slice of it, afterwards."""
        raise NotImplementedError

    def try_take(self) -> memoryview | None:
        """Take a buffer without waiting. Returns None if all are in use or another caller is waiting."""
        try:
            return self.take(wait_s=0)
        except errors.Busy:
            return None

    @contextlib.contextmanager
    def buffer(self, wait_s: float = 60.0) -> Iterator[memoryview]:
        """Hold a buffer for the duration of a `with` block."""
        view = self.take(wait_s)
        try:
            yield view
        finally:
            self.give(view)


class Turns(Buffers):
    """A limited number of buffers, handed out in FIFO order."""

    def __init__(self, most: int) -> None:
        self._available = most
        self._waiting: collections.deque[green.Event] = collections.deque()
        self._moved = 0.0
        """When a buffer was last released, on the monotonic clock."""

    def _want(self) -> None:
        """Called periodically on the hub while a caller is waiting. Must not block."""

    def _enter(self, wait_s: float, check: Check) -> bool:
        """Acquire a slot, waiting for one if necessary. Returns False on timeout."""
        if self._available and not self._waiting:
            self._available -= 1
            return True
        return wait_s > 0 and self._wait(wait_s, check)

    def _wait(self, wait_s: float, check: Check) -> bool:
        turn = green.Event()
        self._waiting.append(turn)
        begun = time.monotonic()
        try:
            while not turn.is_set() and (left_s := max(begun, self._moved) + wait_s - time.monotonic()) > 0:
                check()
                self._want()
                turn.wait(min(left_s, WANT_S))
            return turn.is_set()
        except BaseException:
            if turn.is_set():
                self._leave()
            raise
        finally:
            if not turn.is_set():
                self._waiting.remove(turn)

    def _leave(self) -> None:
        # Hand the slot directly to the longest waiter. Otherwise the releasing greenlet could take it again before the
        # waiter runs, and a slow reader could hold all buffers forever.
        self._moved = time.monotonic()
        if self._waiting:
            self._waiting.popleft().set()
        else:
            self._available += 1


class BufferPool(Turns):
    """At most `count` buffers of 2 MiB, each allocated on first use."""

    def __init__(self, name: str, total_bytes: int) -> None:
        self.name = name
        self.count = max(2, total_bytes // wire.MAX_BLOCK)
        super().__init__(self.count)
        self._free: list[mmap.mmap] = []
        self._portions: weakref.WeakValueDictionary[str, Portion] = weakref.WeakValueDictionary()
        self.on_want: Callable[[Buffers], None] | None = None
        """Called on the hub with the portion or pool that a caller is waiting for. Must not block."""

    def of(self, whose: str | None) -> Buffers:
        """Return one client's or peer's share: at most half the pool over all its connections. None is unlimited."""
        if whose is None:
            return self
        portion = self._portions.get(whose)
        if portion is None:
            portion = self._portions[whose] = Portion(self, self.count // 2)
        return portion

    def take(self, wait_s: float = 60.0, check: Check = lambda: None) -> memoryview:
        """See `Buffers.take`."""
        if not self._enter(wait_s, check):
            raise errors.Busy(f"all {self.count} {self.name} buffers were in use for {wait_s:g} s; see [node] buffers")
        try:
            return direct_io.buffer_in(self._free.pop()) if self._free else direct_io.new_buffer()
        except OSError as error:
            self._leave()
            raise errors.Busy(f"no memory for one of {self.count} {self.name} buffers: {error.strerror}") from error

    def _want(self) -> None:
        if self.on_want:
            self.on_want(self)

    def give(self, view: memoryview) -> None:
        """See `Buffers.give`."""
        buffer = view.obj
        view.release()
        self._free.append(buffer)  # type: ignore[arg-type]
        self._leave()

    @property
    def in_use(self) -> int:
        """The number of buffers currently held."""
        return self.count - self._available


class Portion(Turns):
    """One client's or peer's share of a pool. A caller at its limit waits until it has returned a buffer."""

    def __init__(self, pool: BufferPool, most: int) -> None:
        super().__init__(most)
        self._pool = pool

    def take(self, wait_s: float = 60.0, check: Check = lambda: None) -> memoryview:
        """See `Buffers.take`."""
        end = time.monotonic() + wait_s
        if not self._enter(wait_s, check):
            raise errors.Busy(f"all {self._pool.name} buffers that one party may have were in use for {wait_s:g} s")
        try:
            return self._pool.take(max(0.0, end - time.monotonic()), check)
        except BaseException:
            self._leave()
            raise

    def _want(self) -> None:
        if self._pool.on_want:
            self._pool.on_want(self)

    def give(self, view: memoryview) -> None:
        """See `Buffers.give`."""
        self._pool.give(view)
        self._leave()


class BufferBudget:
    """Limits the number and total size of items in flight, in FIFO order. A single item may exceed the size limit."""

    def __init__(self, count: int, size: int) -> None:
        self._count = count
        self._size = size
        self._most = size
        self._waiting: collections.deque[tuple[int, green.Event]] = collections.deque()

    def enter(self, size: int) -> None:
        """Wait for capacity and reserve it. There is no timeout, because every holder has its own deadline."""
        turn = size, green.Event()
        self._waiting.append(turn)
        self._admit()
        try:
            turn[1].wait()
        except BaseException:
            if turn[1].is_set():
                self.leave(size)
            else:
                self._waiting.remove(turn)
            raise

    def _admit(self) -> None:
        while self._waiting and self._count and (self._waiting[0][0] <= self._size or self._size == self._most):
            size, turn = self._waiting.popleft()
            self._count -= 1
            self._size -= size
            turn.set()

    def open(self) -> None:
        """Lift the limits permanently, to wake waiters that have something else to do, such as handling a failure."""
        self._count = self._size = self._most = sys.maxsize
        self._admit()

    def leave(self, size: int) -> None:
        """Release the capacity that `enter` reserved."""
        self._count += 1
        self._size += size
        self._admit()
