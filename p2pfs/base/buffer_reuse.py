"""Keeps buffers for reuse while they are in demand, since a new mapping costs more than filling it."""

import collections
import contextlib
import threading
import weakref
from typing import Any

RELEASE_S = 30.0
"""The interval for `release_unused`."""


class Spares[T]:
    """Up to `most` buffers that nothing uses. Thread-safe."""

    def __init__(self, most: int | None = None) -> None:
        self._buffers: collections.deque[T] = collections.deque(maxlen=most)
        self._fewest = 0
        """The least that it has held since the last release. A race can only make one more buffer be mapped anew."""
        with _lock:
            _all.add(self)

    def take(self) -> T | None:
        """Return the buffer that was used last, if there is one."""
        try:
            buffer = self._buffers.pop()
        except IndexError:
            return None
        self._fewest = min(self._fewest, len(self._buffers))
        return buffer

    def add(self, buffer: T) -> None:
        """Keep a buffer."""
        self._buffers.append(buffer)

    def _release(self) -> int:
        unused = self._fewest
        with contextlib.suppress(IndexError):  # another thread has just taken the rest
            for _ in range(unused):
                self._buffers.popleft()
        self._fewest = len(self._buffers)
        return unused


_all: weakref.WeakSet[Spares[Any]] = weakref.WeakSet()
_lock = threading.Lock()


def release_unused() -> int:
    """Free this process's spare buffers that were not needed since the last call, and return their number."""
    with _lock:
        return sum(it._release() for it in list(_all))
