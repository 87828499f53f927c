"""Limits the speed of all repair on a node: to `[repair] rate` while any member serves clients, else to `idle_rate`."""

import collections
import math
import time
from collections.abc import Callable

from p2pfs import green
from p2pfs.base.rate_limit import RateLimit
from p2pfs.config import Config
from p2pfs.config.options import RepairSection
from p2pfs.content.blocks_in_flight import spare_bytes

DEFAULT_RATE, DEFAULT_IDLE_RATE = RepairSection().rate, 1024**3
BURST_S = 0.25
WORKERS = 3
"""Concurrent repairs of each kind: enough to keep the network busy, few enough to leave capacity for clients."""
MAX_WORKERS = 48
RATE_PER_WORKER = 16 * 1024 * 1024
"""With `[storage] disks`, a higher rate gets more workers: a hard disk is fast only if many blocks share each sync."""
BYTES_PER_WORKER = 8 * 1024 * 1024
"""About what the rebuild of a stripe holds."""
MEMORY_S = 5.0
BUSY_SHARE = 0.05
"""A node is busy if clients' requests have been running for more than this share of about the last MEMORY_S."""
MIN_WINDOW_S, MAX_WINDOW_S = 10.0, 900.0


class RepairPace:
    """The rate limit that fetches, rebuilds, moves and conversions share."""

    def __init__(self, config: Callable[[], Config], are_peers_busy: Callable[[], bool]) -> None:
        self._config = config
        self._are_peers_busy = are_peers_busy
        self.clients = ClientLoad()
        self._limit = RateLimit(rate := config().repair.rate, int(rate * BURST_S))
        self._most_workers = min(MAX_WORKERS, spare_bytes(config()) // BYTES_PER_WORKER)

    @property
    def are_clients_busy(self) -> bool:
        """Whether any member serves clients."""
        return self.clients.is_busy(time.monotonic()) or self._are_peers_busy()

    @property
    def rate(self) -> int:
        """The present limit, in bytes per second."""
        repair = (config := self._config()).repair
        # Someone may be working at a part-time member.
        if config.node.always_on == "no" or self.are_clients_busy:
            return repair.rate
        # A `rate` that someone has chosen may be there to spare a link.
        return max(repair.rate, repair.idle_rate or DEFAULT_IDLE_RATE * (repair.rate == DEFAULT_RATE))

    @property
    def workers(self) -> int:
        """How many repairs of one kind should run at once."""
        wanted = self.rate // RATE_PER_WORKER if self._config().storage.disks else 0
        return max(WORKERS, min(self._most_workers, wanted))

    def count(self, moved_bytes: int) -> None:
        """Count bytes that were moved."""
        self._limit.set_rate(self.rate)
        self._limit.burst = int(self._config().repair.rate * BURST_S)
        self._limit.reserve(time.monotonic(), moved_bytes)

    def throttle(self, moved_bytes: int = 0) -> None:
        """Like `count`, and then wait until more may be moved."""
        self.count(moved_bytes)
        while (wait_s := self._limit.reserve(time.monotonic(), 0)) > 0:
            green.sleep(wait_s)


class ExtraWorkers:
    """Greenlets that join the WORKERS of a queue for as long as it has work."""

    def __init__(self, group: green.Group, work: Callable[[], bool], wanted: Callable[[], int]) -> None:
        """`work` does one item, and returns False if there was none. `wanted` returns how many workers to have."""
        self._group, self._work, self._wanted = group, work, wanted
        self._count = WORKERS

    def add(self) -> None:
        """Start one more, if it is wanted. Call this for each item that is begun."""
        if self._count < self._wanted():
            self._group.spawn("extra", self._run)
            self._count += 1

    def _run(self) -> None:
        try:
            while self._count <= self._wanted() and self._work():
                green.sleep(0)
        finally:
            self._count -= 1


# --- pace ----------------------------------------------------------------------------------------------
# Decides whether clients leave a node idle, and estimates when repair will end. Times are on any monotonic clock.

class ClientLoad:
    """A moving average of the time in which any request runs."""

    def __init__(self) -> None:
        self._running, self._share, self._updated_at = 0, 0.0, -math.inf

    def count(self, now: float, requests: int) -> None:
        """Record that requests have begun, or with a negative number that they have ended."""
        kept = math.exp((self._updated_at - now) / MEMORY_S)
        self._share = kept * self._share + (1 - kept) * bool(self._running)
        self._running, self._updated_at = self._running + requests, now

    def is_busy(self, now: float) -> bool:
        """Return whether repair should hold back."""
        self.count(now, 0)
        return self._share > BUSY_SHARE


class Countdown:
    """Extrapolates an amount of work that is sampled regularly. Bytes and a rate would be far off for small blocks."""

    def __init__(self) -> None:
        self._samples: collections.deque[tuple[float, int]] = collections.deque()
        """Times, and how much had been done by then."""
        self._left = self._done = 0

    def note(self, now: float, left: int, done: int | None = None) -> None:
        """Record how much is left. The time before the first progress does not count.

        Without the total that is `done`, only a fall shows progress, and newly found work hides it.
        """
        self._done = self._done + max(0, self._left - left) if done is None else done
        samples, self._left = self._samples, left
        if not left or (samples and self._done == samples[0][1]):
            samples.clear()
        samples.append((now, self._done))
        while samples[0][0] < now - MAX_WINDOW_S:
            samples.popleft()

    def left_s(self, left: int) -> float | None:
        """Return the time that this much will take at the recent speed, or None if that is not known."""
        if not left:
            return 0.0
        if not self._samples:
            return None
        (begin, first), (end, last) = self._samples[0], self._samples[-1]
        return left * (end - begin) / (last - first) if end - begin >= MIN_WINDOW_S and last > first else None
