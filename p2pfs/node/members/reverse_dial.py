"""A member behind NAT or a firewall dials the others, and nobody dials it: it lends them connections to ask it by.

Who cannot be dialled keeps one connection more than is in use open to each member that says so. On it, it asks LEND;
the answer comes when that member has a question, and from then on the two have changed places.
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

LEND_S = 30.0
"""How long an offer stands; then it is made again."""
LENT_MOST = 32
"""Connections that one member has of us at most: as many as its lanes are wide."""
DIAL_S = 600.0
"""How often who borrows tries whether it can dial by now."""
LOOK_S = 1.0
RETRY_S = 30.0
"""After a connection that could not be made, or a member that knows no LEND."""


class _Offer:
    def __init__(self) -> None:
        self.is_taken = green.Event()
        self.is_ready = green.Event()
        self.connection: _Borrowed | None = None


class _Borrowed(Connection):
    """Tells when it is over: until then whoever lends it waits."""

    def __init__(self, stream: Stream) -> None:
        super().__init__(stream)
        self.is_over = green.Event()

    def close(self) -> None:
        """See `Connection.close`."""
        super().close()
        self.is_over.set()


class ReverseConnections:
    """Connections that one member lends to this node."""

    def __init__(self) -> None:
        self._offers: collections.deque[_Offer] = collections.deque()
        self._more = green.Event()
        self._offered_at = -math.inf
        self._dialled_at = 0.0

    @property
    def is_usual(self) -> bool:
        """It lends us some: that is how it is reached."""
        return time.monotonic() < self._offered_at + 2 * LEND_S

    def has_to_dial(self) -> bool:
        """Try it the usual way? Where that does not go it takes seconds, so that it is done now and then only."""
        now = time.monotonic()
        if self.is_usual and now < self._dialled_at + DIAL_S:
            return False
        self._dialled_at = now
        return True

    def dialled(self) -> None:
        """It goes without."""
        self._offered_at = -math.inf

    def offer(self, turn: Callable[[], Stream], wait_s: float = LEND_S) -> bool:
        """Lend a connection; false when nobody wanted it. Returns when it is over. `turn` makes it ours to ask by."""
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
        """One to ask by. Raises Unreachable."""
        end = time.monotonic() + wait_s
        while not self._offers:
            self._more.clear()
            if not self._more.wait(max(0.0, end - time.monotonic())):
                raise errors.Unreachable(f"it cannot be dialled, and lent no connection within {wait_s:g} s")
        mine = self._offers.popleft()
        mine.is_taken.set()
        mine.is_ready.wait()
        if mine.connection is None:
            raise errors.Unreachable("the connection that it lent was closed")
        return mine.connection


class ReverseDialer:
    """What this node lends to those that cannot dial it."""

    def __init__(
        self, wanted: Callable[[], list[Member]], dial: Callable[[Member], Connection],
        serve: Callable[[Connection], None],
    ) -> None:
        """`wanted`: by whom; `serve` answers on a connection until it is over."""
        self._wanted = wanted
        self._dial = dial
        self._serve = serve
        self._group = green.Group("lending")
        self._lent: collections.Counter[str] = collections.Counter()
        self._offering: set[str] = set()
        self._not_before: dict[str, float] = {}

    def start(self) -> None:
        """Begin to look who wants any."""
        self._group.loop("look", self._look)

    def stop(self) -> None:
        """Take all back."""
        self._group.close()

    def _look(self) -> float:
        for member in self._wanted():
            is_due = time.monotonic() >= self._not_before.get(member.id, 0.0)
            if member.id not in self._offering and self._lent[member.id] < LENT_MOST and is_due:
                self._offering.add(member.id)
                self._group.spawn(f"lend-{member.name}", self._lend, member)
        return LOOK_S

    def _lend(self, member: Member) -> None:
        try:
            connection = self._dial(member)
            try:
                while not wire.parse_json(connection.request("LEND", first_byte_s=2 * LEND_S), dict).get("is_taken"):
                    if member.id not in {it.id for it in self._wanted()}:
                        connection.close()
                        return
            except BaseException:
                connection.close()
                raise
        except errors.P2pfsError as error:
            log.debug("%s cannot be lent a connection: %s", member.name, error)
            self._not_before[member.id] = time.monotonic() + RETRY_S
            return
        finally:
            self._offering.discard(member.id)
        self._lent[member.id] += 1
        self._look()  # the next one has to be there before it is wanted
        try:
            self._serve(connection)
        finally:
            self._lent[member.id] -= 1
