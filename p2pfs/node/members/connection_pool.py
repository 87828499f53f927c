"""Pools a few persistent connections of one kind to one member.

One greenlet uses a connection at a time. A connection is closed and never reused after any exception other than an
ordinary error response from the peer, or if its response was not read to the end.
"""

from __future__ import annotations

import collections
import time
from collections.abc import Callable
from typing import TypeVar

from p2pfs import errors, green
from p2pfs.net.client_connection import Connection

T = TypeVar("T")

MAX_IDLE_S = 120.0
"""Connections that were idle for longer are not reused, because the peer closes them after 300 s."""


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

    def use(self, use: Callable[[Connection, bool], T], wait_s: float, is_fresh: bool = False) -> T:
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
