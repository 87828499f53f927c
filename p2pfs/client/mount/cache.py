"""A thread-safe cache that drops what was used least recently, and lets threads share a fetch."""

from __future__ import annotations

import collections
import contextlib
import math
import threading
import time
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


class Cache(Generic[K, V]):
    """Values must not be None."""

    def __init__(self, capacity: int, weigh: Callable[[V], int], ttl_s: float = math.inf, min_entries: int = 1) -> None:
        """`min_entries` are kept even if they weigh more than `capacity`."""
        self._capacity, self._weigh, self._ttl_s, self._min_entries = capacity, weigh, ttl_s, min_entries
        self._weight = 0
        self._entries: collections.OrderedDict[K, tuple[V, float]] = collections.OrderedDict()
        self._claims: dict[K, object] = {}
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)

    def get(self, key: K) -> V | None:
        """Return a value, or None."""
        with self._lock:
            entry = self._entries.get(key)
            if entry is None or entry[1] < time.monotonic():
                return None
            self._entries.move_to_end(key)
            return entry[0]

    def put(self, key: K, value: V) -> None:
        """Keep a value."""
        with self._lock:
            if old := self._entries.pop(key, None):
                self._weight -= self._weigh(old[0])
            self._entries[key] = value, time.monotonic() + self._ttl_s
            self._weight += self._weigh(value)
            while self._weight > self._capacity and len(self._entries) > self._min_entries:
                self._weight -= self._weigh(self._entries.popitem(last=False)[1][0])
            self._changed.notify_all()

    def get_or_fetch(self, key: K, fetch: Callable[[], V]) -> V:
        """Return a value. If another thread is fetching it, wait for that attempt, which has a deadline.

        It waits for no further one: if the waiting threads took turns, their deadlines would add up.
        """
        with self._lock:
            claim = self._claims.get(key)
            while (value := self.get(key)) is None and claim is not None and self._claims.get(key) is claim:
                self._changed.wait()
            if value is not None:
                return value
        with self.claiming([key]):
            self.put(key, value := fetch())
            return value

    @contextlib.contextmanager
    def claiming(self, keys: Iterable[K]) -> Iterator[set[K]]:
        """Yield the keys that are neither cached nor being fetched. Other threads wait for them during the block."""
        with self._lock:
            claimed = {it for it in keys if it not in self._claims and self.get(it) is None}
            self._claims |= dict.fromkeys(claimed, object())
        try:
            yield claimed
        finally:
            with self._lock:
                for key in claimed:
                    del self._claims[key]
                self._changed.notify_all()
