"""Buffer pools that bound the memory for blocks in flight. Every buffer has the size of the largest block.

Code must take a buffer before it holds a block, and waits if none is free. Three separate pools prevent deadlocks, and
keep slow clients from stalling other work (docs/internals/RUNTIME.md):

- `own` is for work at this node's own pace, which may wait for peers while it holds a buffer.
- `serve` is for requests from peers, which only ever wait for the local disk.
- `paced` is for clients' streams, which give their buffers back when the client pauses (`p2pfs/pacing/`).

The audit, the scrub and branch reads have a few buffers of their own. A reader that delivers in order waits for a
buffer only while it holds none. A hedged request is skipped if no buffer is free. A buffer must not be returned while a
greenlet or thread may still read it.
"""

from __future__ import annotations

import collections
import contextlib
import mmap
import time
import weakref
from collections.abc import Callable, Iterator

from p2pfs import errors, green
from p2pfs.core.protocol import wire
from p2pfs.store.blocks import direct_io

SMALL = wire.MAX_SMALL
"""Blocks up to this size need no pool buffer. They are ordinary bytes, limited by a `Budget`."""
CHECK_S = 1.0
OVERLOAD_S = 10.0
"""While a caller has been waiting for a buffer for this long, `refuse_overload` turns new requests away."""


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

    def is_contended(self) -> bool:
        """Return whether a caller is waiting for a buffer."""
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
        self._waiters: collections.OrderedDict[green.Event, float] = collections.OrderedDict()
        """When each waiter began to wait."""
        self._last_release = 0.0
        """When a buffer was last released, on the monotonic clock."""

    def is_contended(self) -> bool:
        """See `Buffers.is_contended`."""
        return bool(self._waiters)

    def _acquire_slot(self, wait_s: float, check: Check) -> bool:
        """Acquire a slot, waiting for one if necessary. Returns False on timeout."""
        if self._available and not self._waiters:
            self._available -= 1
            return True
        return wait_s > 0 and self._wait(wait_s, check)

    def _wait(self, wait_s: float, check: Check) -> bool:
        waiter = green.Event()
        start = self._waiters[waiter] = time.monotonic()
        try:
            while not waiter.is_set() and (left_s := max(start, self._last_release) + wait_s - time.monotonic()) > 0:
                check()
                waiter.wait(min(left_s, CHECK_S))
            return waiter.is_set()
        except BaseException:
            if waiter.is_set():
                self._release_slot()
            raise
        finally:
            self._waiters.pop(waiter, None)

    def _release_slot(self) -> None:
        # Hand the slot directly to the longest waiter. Otherwise the releasing greenlet could take it again before the
        # waiter runs, and a slow reader could hold all buffers forever.
        self._last_release = time.monotonic()
        if self._waiters:
            self._waiters.popitem(last=False)[0].set()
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

    def refuse_overload(self) -> None:
        """Raise Busy if the queue is so long that a new request should not join it."""
        if self._waiters and time.monotonic() - next(iter(self._waiters.values())) > OVERLOAD_S:
            raise errors.Busy(f"the node is overloaded: requests wait over {OVERLOAD_S:g} s for its buffers")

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

    def is_contended(self) -> bool:
        """See `Buffers.is_contended`."""
        return super().is_contended() or self._pool.is_contended()

    def release(self, view: memoryview) -> None:
        """See `Buffers.release`."""
        self._pool.release(view)
        self._release_slot()
