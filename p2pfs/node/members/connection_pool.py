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
from p2pfs.net.connection import Connection

T = TypeVar("T")

IDLE_S = 120.0
"""Connections that were idle for longer are not reused, because the peer closes them after 300 s."""


class ConnectionPool:
    """A bounded pool of connections to one member."""

    def __init__(self, open_one: Callable[[], Connection], most: int, size: Callable[[], int] | None = None) -> None:
        """`size` returns how many connections may currently be in use, up to `most`, which is the default."""
        self._open = open_one
        self._most = most
        self._size = size or (lambda: most)
        self._slots = green.Semaphore(most)
        self._withheld = 0
        """Number of slots held back because the pool's current size is below its maximum."""
        self._idle: collections.deque[tuple[float, Connection]] = collections.deque()
        self._busy: set[Connection] = set()
        self._retired = 0
        """Number of calls to `retire`. Connections from before the last call are not reused."""

    def use(self, use: Callable[[Connection, bool], T], wait_s: float, is_fresh: bool = False) -> T:
        """Call `use(connection, is_reused)` with exclusive use of a connection.

        `is_fresh` forces a new connection, for when the pooled ones turned out to be dead. Raises DeadlinePassed if
        none becomes free within `wait_s`.
        """
        self._follow()
        if not self._slots.acquire(timeout=wait_s):
            raise errors.DeadlinePassed(f"no connection became free within {wait_s:g} s")
        connection, retired = None, self._retired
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
                self._let_go(connection, retired == self._retired)
            self._leave()

    def _follow(self) -> None:
        """Withhold free slots, or release withheld ones, to match the pool's current size."""
        wanted = self._most - self._size()
        while self._withheld < wanted and self._slots.acquire(blocking=False):
            self._withheld += 1
        while self._withheld > wanted:
            self._withheld -= 1
            self._slots.release()

    def _leave(self) -> None:
        # A pool that is always busy shrinks here.
        if self._withheld < self._most - self._size():
            self._withheld += 1
        else:
            self._slots.release()

    def _let_go(self, connection: Connection, is_current: bool) -> None:
        self._busy.discard(connection)
        if not is_current or connection.is_broken or connection.is_answering:
            connection.close()
            return
        now = time.monotonic()
        self._idle.append((now, connection))
        while now - self._idle[0][0] >= IDLE_S:
            self._idle.popleft()[1].close()

    def _take(self) -> tuple[Connection, bool]:
        while self._idle:
            since, connection = self._idle.pop()
            if time.monotonic() - since < IDLE_S:
                return connection, True
            connection.close()
        return self._open(), False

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
        self._retired += 1
        self.close()

    def sever(self) -> None:
        """Close all connections, including those in use, whose users get Unreachable immediately."""
        self.close()
        for connection in list(self._busy):
            connection.close()
