"""Buffer pools that bound the memory for blocks in flight. Every buffer has the size of the largest block.

Code must take a buffer before it holds a block, and waits if none is free. Three separate pools prevent deadlocks, and
keep slow clients from stalling other work (docs/internals/RUNTIME.md):

- `own` is for work at this node's own pace, which may wait for peers while it holds a buffer.
- `serve` is for requests from peers, which only ever wait for the local disk.
- `paced` is for clients' streams, which give their buffers back when the client pauses (`p2pfs/net/pacing/`).

The audit, the scrub, branches and the blocks that a run has missed have a few buffers of their own. A reader waits for
buffers only while it holds none. A hedged request is skipped if no buffer is free. A buffer must not be returned while
a greenlet or thread may still read it.
"""

import contextlib
import mmap
import time
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from p2pfs import errors, green
from p2pfs.base.buffer_reuse import Spares
from p2pfs.disks.blocks import direct_io
from p2pfs.protocol import wire

SMALL = wire.MAX_SMALL
"""Blocks up to this size need no pool buffer. They are ordinary bytes, limited by a `Budget`."""
CHECK_S = 1.0
OVERLOAD_S = 10.0
"""While a caller has been waiting for a buffer for this long, `refuse_overload` turns new requests away."""


Check = Callable[[], None]


@dataclass(eq=False)
class _Waiter:
    """A caller in the queue. Only the first collects slots, so no two wait for each other's."""

    missing: int
    since: float
    done: green.Event = field(default_factory=green.Event)


class Buffers:
    """A pool, or one client's or peer's share of it. Buffers are handed out in FIFO order."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._available = limit
        self._waiters: dict[_Waiter, None] = {}
        self._last_release = 0.0
        """When a buffer was last released, on the monotonic clock."""

    def acquire_many(self, count: int, wait_s: float = 60.0, check: Check = lambda: None) -> list[memoryview]:
        """Take up to `limit` buffers, each to be returned with `release`. Raises Busy if none moves for `wait_s`.

        `check` is called periodically during the wait, and may raise.
        """
        raise NotImplementedError

    def release(self, view: memoryview, is_reusable: bool = True) -> None:
        """Return a buffer. The caller must not use it, or any slice of it, afterwards, if it `is_reusable`."""
        raise NotImplementedError

    def is_contended(self) -> bool:
        """Return whether a caller is waiting for a buffer."""
        return bool(self._waiters)

    def acquire(self, wait_s: float = 60.0, check: Check = lambda: None) -> memoryview:
        """Like `acquire_many`, for one."""
        return self.acquire_many(1, wait_s, check)[0]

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

    def raise_limit(self, limit: int) -> None:
        """Allow more buffers."""
        added, self.limit = limit - self.limit, limit
        self._add_slots(added)

    def _acquire_slots(self, count: int, wait_s: float, check: Check) -> bool:
        """Acquire slots, waiting for them if necessary. Returns False on timeout."""
        if self._available >= count:  # which is 0 while others wait
            self._available -= count
            return True
        return wait_s > 0 and self._wait(count, wait_s, check)

    def _wait(self, count: int, wait_s: float, check: Check) -> bool:
        waiter, self._available = _Waiter(count - self._available, time.monotonic()), 0
        self._waiters[waiter] = None
        is_served = False
        try:
            while waiter.missing and (left_s := max(waiter.since, self._last_release) + wait_s - time.monotonic()) > 0:
                check()
                waiter.done.wait(min(left_s, CHECK_S))
            is_served = not waiter.missing
            return is_served
        finally:
            self._waiters.pop(waiter, None)
            if not is_served:
                self._add_slots(count - waiter.missing)

    def _release_slot(self) -> None:
        self._last_release = time.monotonic()
        self._add_slots(1)

    def _add_slots(self, count: int) -> None:
        # Hand each slot directly to the longest waiter. Otherwise the releasing greenlet could take it again before the
        # waiter runs, and a slow reader could hold all buffers forever.
        for _ in range(count):
            if (waiter := next(iter(self._waiters), None)) is None:
                self._available += 1
                continue
            waiter.missing -= 1
            if not waiter.missing:
                del self._waiters[waiter]
                waiter.done.set()


class BufferPool(Buffers):
    """At most `limit` buffers of 2 MiB, each allocated on first use, and freed when it is no longer needed."""

    def __init__(self, name: str, total_bytes: int) -> None:
        super().__init__(max(2, total_bytes // wire.MAX_BLOCK))
        self.name = name
        self._extra = 0
        self._free = Spares[mmap.mmap]()
        self._shares: weakref.WeakValueDictionary[str, PoolShare] = weakref.WeakValueDictionary()

    def grow(self, extra: int) -> None:
        """Allow `extra` more buffers than the pool was created with. It never shrinks."""
        added = max(0, extra - self._extra)
        self._extra += added
        self.raise_limit(self.limit + added)
        for share in list(self._shares.values()):
            share.raise_limit(self.limit // 2)

    def share_for(self, client_key: str | None) -> Buffers:
        """Return one client's or peer's share: at most half the pool over all its connections. None is unlimited."""
        if client_key is None:
            return self
        share = self._shares.get(client_key)
        if share is None:
            share = self._shares[client_key] = PoolShare(self, self.limit // 2)
        return share

    def acquire_many(self, count: int, wait_s: float = 60.0, check: Check = lambda: None) -> list[memoryview]:
        """See `Buffers.acquire_many`."""
        if not self._acquire_slots(count, wait_s, check):
            raise errors.Busy(f"all {self.limit} {self.name} buffers were in use for {wait_s:g} s; see [node] buffers")
        try:
            # Direct I/O needs huge pages. With `[storage] disks`, only runs use it here, and a lone block fills half.
            return [self._take(is_huge=count > 1 or not self._extra) for _ in range(count)]
        except errors.Busy:
            self._add_slots(count)
            raise

    def _take(self, is_huge: bool) -> memoryview:
        try:
            return direct_io.buffer_in(free) if (free := self._free.take()) else direct_io.new_buffer(is_huge)
        except OSError as error:
            raise errors.Busy(f"no memory for one of {self.limit} {self.name} buffers: {error.strerror}") from error

    def refuse_overload(self) -> None:
        """Raise Busy if the queue is so long that a new request should not join it."""
        if self._waiters and time.monotonic() - next(iter(self._waiters)).since > OVERLOAD_S:
            raise errors.Busy(f"the node is overloaded: requests wait over {OVERLOAD_S:g} s for its buffers")

    def release(self, view: memoryview, is_reusable: bool = True) -> None:
        """See `Buffers.release`."""
        buffer = view.obj
        view.release()
        if is_reusable:
            self._free.add(buffer)  # type: ignore[arg-type]
        self._release_slot()

    @property
    def in_use(self) -> int:
        """The number of buffers currently held."""
        return self.limit - self._available


class PoolShare(Buffers):
    """One client's or peer's share of a pool. A caller at its limit waits until it has returned a buffer."""

    def __init__(self, pool: BufferPool, limit: int) -> None:
        super().__init__(limit)
        self._pool = pool

    def acquire_many(self, count: int, wait_s: float = 60.0, check: Check = lambda: None) -> list[memoryview]:
        """See `Buffers.acquire_many`."""
        deadline = time.monotonic() + wait_s
        if not self._acquire_slots(count, wait_s, check):
            raise errors.Busy(f"all {self._pool.name} buffers allowed for one client were in use for {wait_s:g} s")
        try:  # the share's queue may have been moving, so the pool's gets some time in any case
            return self._pool.acquire_many(count, max(min(wait_s, CHECK_S), deadline - time.monotonic()), check)
        except BaseException:
            self._add_slots(count)
            raise

    def is_contended(self) -> bool:
        """See `Buffers.is_contended`."""
        return super().is_contended() or self._pool.is_contended()

    def release(self, view: memoryview, is_reusable: bool = True) -> None:
        """See `Buffers.release`."""
        self._pool.release(view, is_reusable)
        self._release_slot()
