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
RECLAIM_INTERVAL_S = 1.0
"""How often a waiter asks the holders to release buffers that they can spare."""


Check = Callable[[], None]


class Buffers:
    """A source of buffers: a pool, or one client's or peer's share of it."""

    def acquire(self, wait_s: float = 60.0, check: Check = lambda: None) -> memoryview:
        """Take a buffer, to be returned with `release`. Raises Busy if none becomes free within `wait_s`.

        `check` is called periodically during the wait, and may raise.
        """
        raise NotImplementedError

    def release(self, view: memoryview) -> None:
        """Return a buffer. The caller must not use it, or any slice of it, afterwards."""
        raise NotImplementedError

    def try_acquire(self) -> memoryview | None:
        """Take a buffer without waiting. Returns None if all are in use or another caller is waiting."""
        try:
            return self.acquire(wait_s=0)
        except errors.Busy:
            return None

    @contextlib.contextmanager
    def buffer(self, wait_s: float = 60.0) -> Iterator[memoryview]:
        """Hold a buffer for the duration of a `with` block."""
        view = self.acquire(wait_s)
        try:
            yield view
        finally:
            self.release(view)


class FifoBuffers(Buffers):
    """A limited number of buffers, handed out in FIFO order."""

    def __init__(self, limit: int) -> None:
        self._available = limit
        self._waiters: collections.deque[green.Event] = collections.deque()
        self._last_release = 0.0
        """When a buffer was last released, on the monotonic clock."""

    def _reclaim(self) -> None:
        """Called periodically on the hub while a caller is waiting. Must not block."""

    def _acquire_slot(self, wait_s: float, check: Check) -> bool:
        """Acquire a slot, waiting for one if necessary. Returns False on timeout."""
        if self._available and not self._waiters:
            self._available -= 1
            return True
        return wait_s > 0 and self._wait(wait_s, check)

    def _wait(self, wait_s: float, check: Check) -> bool:
        waiter = green.Event()
        self._waiters.append(waiter)
        start = time.monotonic()
        try:
            while not waiter.is_set() and (left_s := max(start, self._last_release) + wait_s - time.monotonic()) > 0:
                check()
                self._reclaim()
                waiter.wait(min(left_s, RECLAIM_INTERVAL_S))
            return waiter.is_set()
        except BaseException:
            if waiter.is_set():
                self._release_slot()
            raise
        finally:
            if not waiter.is_set():
                self._waiters.remove(waiter)

    def _release_slot(self) -> None:
        # Hand the slot directly to the longest waiter. Otherwise the releasing greenlet could take it again before the
        # waiter runs, and a slow reader could hold all buffers forever.
        self._last_release = time.monotonic()
        if self._waiters:
            self._waiters.popleft().set()
        else:
            self._available += 1

    def _add_slots(self, count: int) -> None:
        for _ in range(count):
            self._release_slot()


class BufferPool(FifoBuffers):
    """At most `count` buffers of 2 MiB, each allocated on first use."""

    def __init__(self, name: str, total_bytes: int) -> None:
        self.name = name
        self.count = max(2, total_bytes // wire.MAX_BLOCK)
        super().__init__(self.count)
        self.batched = 0
        """The number of buffers in batches that wait for more leaves."""
        self._extra = 0
        self._free: list[mmap.mmap] = []
        self._shares: weakref.WeakValueDictionary[str, PoolShare] = weakref.WeakValueDictionary()
        self.on_pressure: Callable[[Buffers], None] | None = None
        """Called on the hub with the portion or pool that a caller is waiting for. Must not block."""

    def grow(self, extra: int) -> None:
        """Allow `extra` more buffers than the pool was created with. It never shrinks."""
        added = max(0, extra - self._extra)
        self._extra += added
        self.count += added
        self._add_slots(added)
        for share in list(self._shares.values()):
            share.raise_limit(self.count // 2)

    def share_for(self, client_key: str | None) -> Buffers:
        """Return one client's or peer's share: at most half the pool over all its connections. None is unlimited."""
        if client_key is None:
            return self
        share = self._shares.get(client_key)
        if share is None:
            share = self._shares[client_key] = PoolShare(self, self.count // 2)
        return share

    def acquire(self, wait_s: float = 60.0, check: Check = lambda: None) -> memoryview:
        """See `Buffers.acquire`."""
        if not self._acquire_slot(wait_s, check):
            raise errors.Busy(f"all {self.count} {self.name} buffers were in use for {wait_s:g} s; see [node] buffers")
        try:
            # Only a node without `[storage] disks` uses these buffers for direct I/O, which needs huge pages.
            return direct_io.buffer_in(self._free.pop()) if self._free else direct_io.new_buffer(not self._extra)
        except OSError as error:
            self._release_slot()
            raise errors.Busy(f"no memory for one of {self.count} {self.name} buffers: {error.strerror}") from error

    def _reclaim(self) -> None:
        if self.on_pressure:
            self.on_pressure(self)

    def release(self, view: memoryview) -> None:
        """See `Buffers.release`."""
        buffer = view.obj
        view.release()
        self._free.append(buffer)  # type: ignore[arg-type]
        self._release_slot()

    @property
    def in_use(self) -> int:
        """The number of buffers currently held."""
        return self.count - self._available


class PoolShare(FifoBuffers):
    """One client's or peer's share of a pool. A caller at its limit waits until it has returned a buffer."""

    def __init__(self, pool: BufferPool, limit: int) -> None:
        super().__init__(limit)
        self._pool = pool
        self._limit = limit

    def raise_limit(self, limit: int) -> None:
        """Follow a pool that has grown."""
        self._add_slots(limit - self._limit)
        self._limit = limit

    def acquire(self, wait_s: float = 60.0, check: Check = lambda: None) -> memoryview:
        """See `Buffers.acquire`."""
        deadline = time.monotonic() + wait_s
        if not self._acquire_slot(wait_s, check):
            raise errors.Busy(f"all {self._pool.name} buffers allowed for one client were in use for {wait_s:g} s")
        try:
            return self._pool.acquire(max(0.0, deadline - time.monotonic()), check)
        except BaseException:
            self._release_slot()
            raise

    def _reclaim(self) -> None:
        if self._pool.on_pressure:
            self._pool.on_pressure(self)

    def release(self, view: memoryview) -> None:
        """See `Buffers.release`."""
        self._pool.release(view)
        self._release_slot()


class BufferBudget:
    """Limits the number and total size of items in flight, in FIFO order. A single item may exceed the size limit."""

    def __init__(self, count: int, size: int) -> None:
        self._count = count
        self._size = size
        self._max_size = size
        self._waiters: collections.deque[tuple[int, green.Event]] = collections.deque()

    def acquire(self, size: int) -> None:
        """Wait for capacity and reserve it. There is no timeout, because every holder has its own deadline."""
        waiter = size, green.Event()
        self._waiters.append(waiter)
        self._admit()
        try:
            waiter[1].wait()
        except BaseException:
            if waiter[1].is_set():
                self.release(size)
            else:
                self._waiters.remove(waiter)
            raise

    def _admit(self) -> None:
        while self._waiters and self._count and (self._waiters[0][0] <= self._size or self._size == self._max_size):
            size, waiter = self._waiters.popleft()
            self._count -= 1
            self._size -= size
            waiter.set()

    def lift_limits(self) -> None:
        """Lift the limits permanently, to wake waiters that have something else to do, such as handling a failure."""
        self._count = self._size = self._max_size = sys.maxsize
        self._admit()

    def release(self, size: int) -> None:
        """Release the capacity that `acquire` reserved."""
        self._count += 1
        self._size += size
        self._admit()
