"""A short-lived cache of the node's responses that coalesces concurrent requests for the same key."""

import collections
import contextlib
import time
from collections.abc import Callable, Iterator

from p2pfs import green

MAX_STALE_S = 10.0
"""The maximum time for which removed content is still served."""
FETCH_WAIT_S = 10.0
"""How long a caller waits for another caller's fetch before fetching the value itself."""


def now_s() -> float:
    """Return the time on a clock that cannot be set, and that goes on while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class TtlCache[T]:
    """A cache with per-entry expiry and a weight limit. The oldest entries are evicted first."""

    def __init__(self, max_weight: int) -> None:
        """`max_weight` limits the sum of the weights passed to `put`."""
        self._max_weight = max_weight
        self._weight = 0
        self._entries: collections.OrderedDict[str, tuple[float, int, T]] = collections.OrderedDict()
        self._in_flight: dict[str, green.Event] = {}

    def get(self, key: str) -> T | None:
        """Return the cached value, or None if it is missing or expired."""
        expires, _, value = self._entries.get(key, (0.0, 0, None))
        return value if now_s() < expires else None

    @contextlib.contextmanager
    def fetching(self, key: str) -> Iterator[None]:
        """Mark a key as being fetched during the `with` block, so that `get_or_wait` waits for it."""
        done = self._in_flight[key] = green.Event()
        try:
            yield
        finally:
            done.set()
            if self._in_flight.get(key) is done:
                del self._in_flight[key]

    def get_or_wait(self, key: str) -> T | None:
        """Like `get`, but wait for a fetch in progress. This prevents a stampede when a popular entry has expired."""
        value = self.get(key)
        if value is None and key in self._in_flight:
            self._in_flight[key].wait(FETCH_WAIT_S)
            value = self.get(key)
        return value

    def get_or_fetch(self, key: str, fetch: Callable[[], T], ttl_s: float) -> T:
        """Like `get_or_wait`, but on a miss cache and return what `fetch` returns. An error is not cached.

        The time counts from the start of the fetch, so a slow response does not extend it.
        """
        if (value := self.get_or_wait(key)) is None:
            with self.fetching(key):
                expires_s, value = now_s() + ttl_s, fetch()
                self.put_until(key, value, expires_s)
        return value

    def put(self, key: str, value: T, weight: int = 1, ttl_s: float = MAX_STALE_S) -> None:
        """Cache a value for `ttl_s` seconds from now."""
        self.put_until(key, value, now_s() + ttl_s, weight)

    def put_until(self, key: str, value: T, expires_s: float, weight: int = 1) -> None:
        """Cache a value until this time of `now_s`."""
        self._evict(key)
        self._entries[key] = expires_s, weight, value
        self._weight += weight
        while self._weight > self._max_weight:
            self._evict(next(iter(self._entries)))

    def _evict(self, key: str) -> None:
        _, weight, _ = self._entries.pop(key, (0.0, 0, None))
        self._weight -= weight
