"""Makes a member behind NAT or a firewall reachable: it dials the others, which then send requests to it.

A node that cannot be dialed keeps one spare connection open to each member that reports so, and sends LEND on it. The
member responds when it needs the connection, and from then on client and server have swapped roles.
"""

from __future__ import annotations

import collections
import logging
import math
import time
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.core.protocol import wire
from p2pfs.core.swim.member import Member
from p2pfs.net.connection import Connection
from p2pfs.net.stream import Stream

log = logging.getLogger(__name__)

OFFER_S = 30.0
"""How long an offered connection waits to be taken before the offer is repeated."""
MAX_REVERSE = 32
"""Maximum number of reverse connections to one member; enough to fill its connection pools."""
DIAL_S = 600.0
"""How often a node that uses reverse connections retries dialing directly."""
LOOK_S = 1.0
RETRY_S = 30.0
"""Delay after a failed connection, or after a member did not know LEND."""


class _Offer:
    def __init__(self) -> None:
        self.is_taken = green.Event()
        self.is_ready = green.Event()
        self.connection: _Borrowed | None = None


class _Borrowed(Connection):
    """A reverse connection that signals when it is closed, which the LEND handler waits for."""

    def __init__(self, stream: Stream) -> None:
        super().__init__(stream)
        self.is_over = green.Event()

    def close(self) -> None:
        """Close the connection and wake the LEND handler."""
        super().close()
        self.is_over.set()


class ReverseConnections:
    """The reverse connections that one member offers to this node."""

    def __init__(self) -> None:
        self._offers: collections.deque[_Offer] = collections.deque()
        self._more = green.Event()
        self._offered_at = -math.inf
        self._dialled_at = 0.0

    @property
    def is_usual(self) -> bool:
        """Whether the member has offered connections recently, so that this is the usual way to reach it."""
        return time.monotonic() < self._offered_at + 2 * OFFER_S

    def has_to_dial(self) -> bool:
        """Report whether to dial directly. With reverse connections that is rare, because a failure takes seconds."""
        now = time.monotonic()
        if self.is_usual and now < self._dialled_at + DIAL_S:
            return False
        self._dialled_at = now
        return True

    def dialled(self) -> None:
        """Record that a direct dial succeeded, so that reverse connections are no longer needed."""
        self._offered_at = -math.inf

    def offer(self, turn: Callable[[], Stream], wait_s: float = OFFER_S) -> bool:
        """Offer a connection and block until it is closed. Returns False if it was not taken within `wait_s`.

        `turn` swaps the roles, so that this node can send requests on it.
        """
        mine = _Offer()
        self._offers.append(mine)
        self._offered_at = time.monotonic()
        self._more.set()
        mine.is_taken.wait(wait_s)
        if mine in self._offers:
            self._offers.remove(mine)
            return False
        try:
            mine.connection = _Borrowed(turn())
        finally:
            mine.is_ready.set()
        mine.connection.is_over.wait()
        return True

    def take(self, wait_s: float) -> Connection:
        """Take an offered connection for sending requests. Raises Unreachable."""
        end = time.monotonic() + wait_s
        while not self._offers:
            self._more.clear()
            if not self._more.wait(max(0.0, end - time.monotonic())):
                raise errors.Unreachable(f"it cannot be dialled, and opened no reverse connection within {wait_s:g} s")
        mine = self._offers.popleft()
        mine.is_taken.set()
        mine.is_ready.wait()
        if mine.connection is None:
            raise errors.Unreachable("its reverse connection was closed")
        return mine.connection


class ReverseDialer:
    """Offers connections to the members that cannot dial this node."""

    def __init__(
        self, wanted: Callable[[], list[Member]], dial: Callable[[Member], Connection],
        serve: Callable[[Connection], None],
    ) -> None:
        """`wanted` returns the members that need connections. `serve` handles requests on one until it is closed."""
        self._wanted = wanted
        self._dial = dial
        self._serve = serve
        self._group = green.Group("lending")
        self._lent: collections.Counter[str] = collections.Counter()
        self._offering: set[str] = set()
        self._not_before: dict[str, float] = {}

    def start(self) -> None:
        """Start polling for members that need connections."""
        self._group.loop("look", self._look)

    def stop(self) -> None:
        """Stop, and withdraw all offered connections."""
        self._group.close()

    def _look(self) -> float:
        for member in self._wanted():
            is_due = time.monotonic() >= self._not_before.get(member.id, 0.0)
            if member.id not in self._offering and self._lent[member.id] < MAX_REVERSE and is_due:
                self._offering.add(member.id)
                self._group.spawn(f"lend-{member.name}", self._lend, member)
        return LOOK_S

    def _lend(self, member: Member) -> None:
        try:
            connection = self._dial(member)
            try:
                while not wire.parse_json(connection.request("LEND", first_byte_s=2 * OFFER_S), dict).get("is_taken"):
                    if member.id not in {it.id for it in self._wanted()}:
                        connection.close()
                        return
            except BaseException:
                connection.close()
                raise
        except errors.P2pfsError as error:
            log.debug("cannot open a reverse connection to %s: %s", member.name, error)
            self._not_before[member.id] = time.monotonic() + RETRY_S
            return
        finally:
            self._offering.discard(member.id)
        self._lent[member.id] += 1
        self._look()  # the next spare connection must be ready before it is needed
        try:
            self._serve(connection)
        finally:
            self._lent[member.id] -= 1
