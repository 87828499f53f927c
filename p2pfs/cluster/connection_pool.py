"""Pools a few persistent connections to one member, and sizes the window of blocks in flight to it.

One greenlet uses a connection at a time. A connection is closed and never reused after any exception other than an
ordinary error response from the peer, or if its response was not read to the end.

Each connection sends one block and waits for the response. On a high-latency link a block takes two round trips: one
for the response, and about one more because TCP adapts to this very pattern (docs/internals/RUNTIME.md). The window is
the number of connections that fill 1 Gbit/s at that pace, with a minimum that keeps disks and cores busy on a LAN.
There, eight connections store no faster than four.

A link may have both high latency and low bandwidth. Blocks would then only queue and time out, so each fast block opens
the window by one, and a slow one resets it to the minimum.

`SO_SNDBUF` would not help, because it disables the kernel's autotuning. Pipelining would fill the pauses, but an
aborted request would take the following ones with it. Pipelining and more buffers would be needed for 10 Gbit/s over 50
ms.
"""

import collections
import math
import time
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.net.client_connection import Connection

MAX_IDLE_S = 120.0
"""Connections that were idle for longer are not reused, because the peer closes them after 300 s."""
MIN_WINDOW = 4
MAX_WINDOW = 12
"""With the other connection pools, this is half of a member's limit (`net/connection_limits.CONNECTIONS_PER_MEMBER`).
"""
LINE_RATE = 125e6
BLOCK_BYTES = 1024 * 1024
ROUND_TRIPS = 2
"""Round trips per block."""
FAST_BLOCK_S = 1.0
"""A block that takes less than this, excluding round trips, was not queued. This is far below the request timeouts."""
RTT_SAMPLES = 8
"""Number of round-trip samples. The minimum is used, since longer ones reflect load rather than distance."""


class ConnectionPool:
    """A bounded pool of connections to one member."""

    def __init__(self, connect: Callable[[], Connection], max_size: int, size: Callable[[], int] | None = None) -> None:
        """`size` returns how many connections may currently be in use, up to `max_size`, which is the default."""
        self._connect = connect
        self._max_size = max_size
        self._size = size or (lambda: max_size)
        self._slots = green.Semaphore(max_size)
        self._withheld = 0
        """Number of slots held back because the pool's current size is below its maximum."""
        self._idle: collections.deque[tuple[float, Connection]] = collections.deque()
        self._busy: set[Connection] = set()
        self._generation = 0
        """Number of calls to `retire`. Connections from before the last call are not reused."""

    def use[T](self, use: Callable[[Connection, bool], T], wait_s: float, is_fresh: bool = False) -> T:
        """Call `use(connection, is_reused)` with exclusive use of a connection.

        `is_fresh` forces a new connection, for when the pooled ones turned out to be dead. Raises DeadlinePassed if
        none becomes free within `wait_s`.
        """
        self._resize()
        if not self._slots.acquire(timeout=wait_s):
            raise errors.DeadlinePassed(f"no connection became free within {wait_s:g} s")
        connection, generation = None, self._generation
        try:
            if is_fresh:
                self.close()  # only now: others may have returned theirs while we waited for a slot
            connection, is_reused = self._take()
            self._busy.add(connection)
            return use(connection, is_reused)
        except BaseException as error:
            if connection is not None and not isinstance(error, errors.P2pfsError):
                connection.is_broken = True  # interrupted in mid-request
            raise
        finally:
            if connection is not None:
                self._put_back(connection, generation == self._generation)
            self._release_slot()

    def _resize(self) -> None:
        """Withhold free slots, or release withheld ones, to match the pool's current size."""
        excess = self._max_size - self._size()
        while self._withheld < excess and self._slots.acquire(blocking=False):
            self._withheld += 1
        while self._withheld > excess:
            self._withheld -= 1
            self._slots.release()

    def _release_slot(self) -> None:
        # A pool that is always busy shrinks here.
        if self._withheld < self._max_size - self._size():
            self._withheld += 1
        else:
            self._slots.release()

    def _put_back(self, connection: Connection, is_current: bool) -> None:
        self._busy.discard(connection)
        if not is_current or connection.is_broken or connection.is_streaming:
            connection.close()
            return
        now = time.monotonic()
        self._idle.append((now, connection))
        while now - self._idle[0][0] >= MAX_IDLE_S:
            self._idle.popleft()[1].close()

    def _take(self) -> tuple[Connection, bool]:
        while self._idle:
            since, connection = self._idle.pop()
            if time.monotonic() - since < MAX_IDLE_S:
                return connection, True
            connection.close()
        return self._connect(), False

    @property
    def is_open(self) -> bool:
        """Whether any connection is open, idle or in use."""
        return bool(self._idle or self._busy)

    def close(self) -> None:
        """Close the idle connections. Those in use are left to their users."""
        while self._idle:
            self._idle.pop()[1].close()

    def retire(self) -> None:
        """Never reuse a connection that is open or being opened now. Calls in progress run to completion."""
        self._generation += 1
        self.close()

    def abort(self) -> None:
        """Close all connections, including those in use, whose users get Unreachable immediately."""
        self.close()
        for connection in list(self._busy):
            connection.close()


class PeerWindow:
    """The window of blocks in flight to one peer, which grows with the round-trip time."""

    def __init__(self) -> None:
        self._round_trips_s: collections.deque[float] = collections.deque(maxlen=RTT_SAMPLES)
        self._limit = MIN_WINDOW

    def record_rtt(self, round_trip_s: float) -> None:
        """Record the round-trip time of a small request."""
        self._round_trips_s.append(round_trip_s)

    def record_block(self, seconds: float) -> None:
        """Record the time from sending a block to its response, excluding the wait for a connection."""
        is_fast = seconds < FAST_BLOCK_S + self._latency_s
        self._limit = min(MAX_WINDOW, self._limit + 1) if is_fast else MIN_WINDOW

    @property
    def _latency_s(self) -> float:
        return ROUND_TRIPS * min(self._round_trips_s, default=0.0)

    @property
    def size(self) -> int:
        """The number of concurrent blocks, from MIN_WINDOW to MAX_WINDOW; MIN_WINDOW until there are measurements."""
        return max(MIN_WINDOW, min(self._limit, math.ceil(self._latency_s * LINE_RATE / BLOCK_BYTES)))

    def size_for(self, disks: int) -> int:
        """Return the window to a peer with this many `[storage] disks`, whose syncs need many blocks at any latency."""
        return self._limit if disks else self.size
