"""Bounds the memory for items that wait for the cluster. A holder must not wait for a client."""

import collections
import sys

from p2pfs import green


class Budget:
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

    def has_room(self, size: int) -> bool:
        """Return whether `acquire` would not wait."""
        return not self._waiters and bool(self._count) and size <= self._size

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
