"""Makes a member behind NAT or a firewall reachable: it dials the others, which then send requests to it.

A node that cannot be dialed keeps one spare connection open to each member that reports so, and sends REVERSE on it.
The member responds when it needs the connection, and from then on client and server have swapped roles.
"""

import collections
import logging
import math
import time
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.verbs import REVERSE
from p2pfs.net.client_connection import Connection
from p2pfs.net.framed_socket import Stream
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

OFFER_TIMEOUT_S = 30.0
"""How long an offered connection waits to be taken before the offer is repeated."""
MAX_REVERSE = 32
"""Maximum number of reverse connections to one member; enough to fill its connection pools."""
REDIAL_S = 600.0
"""How often a node that uses reverse connections retries dialing directly."""
POLL_S = 1.0
RETRY_S = 30.0
"""Delay after a failed connection."""


class _Offer:
    def __init__(self) -> None:
        self.is_taken = green.Event()
        self.is_ready = green.Event()
        self.connection: _ReverseConnection | None = None


class _ReverseConnection(Connection):
    """A reverse connection that signals when it is closed, which the REVERSE handler waits for."""

    def __init__(self, stream: Stream) -> None:
        super().__init__(stream)
        self.closed_event = green.Event()

    def close(self) -> None:
        """Close the connection and wake the REVERSE handler."""
        super().close()
        self.closed_event.set()


class ReverseConnections:
    """The reverse connections that one member offers to this node."""

    def __init__(self) -> None:
        self._offers: collections.deque[_Offer] = collections.deque()
        self._new_offer = green.Event()
        self._offered_at = -math.inf
        self._dialed_at = 0.0

    @property
    def is_active(self) -> bool:
        """Whether the member has offered connections recently, so that this is the usual way to reach it."""
        return time.monotonic() < self._offered_at + 2 * OFFER_TIMEOUT_S

    def should_dial(self) -> bool:
        """Report whether to dial directly. With reverse connections that is rare, because a failure takes seconds."""
        now = time.monotonic()
        if self.is_active and now < self._dialed_at + REDIAL_S:
            return False
        self._dialed_at = now
        return True

    def record_dial(self) -> None:
        """Record that a direct dial succeeded, so that reverse connections are no longer needed."""
        self._offered_at = -math.inf

    def offer(self, swap_roles: Callable[[], Stream], wait_s: float = OFFER_TIMEOUT_S) -> bool:
        """Offer a connection and block until it is closed. Returns False if it was not taken within `wait_s`.

        `swap_roles` swaps the roles, so that this node can send requests on it.
        """
        entry = _Offer()
        self._offers.append(entry)
        self._offered_at = time.monotonic()
        self._new_offer.set()
        entry.is_taken.wait(wait_s)
        if entry in self._offers:
            self._offers.remove(entry)
            return False
        try:
            entry.connection = _ReverseConnection(swap_roles())
        finally:
            entry.is_ready.set()
        entry.connection.closed_event.wait()
        return True

    def take(self, wait_s: float) -> Connection:
        """Take an offered connection for sending requests. Raises Unreachable."""
        end = time.monotonic() + wait_s
        while not self._offers:
            self._new_offer.clear()
            if not self._new_offer.wait(max(0.0, end - time.monotonic())):
                raise errors.Unreachable(f"it cannot be dialled, and opened no reverse connection within {wait_s:g} s")
        entry = self._offers.popleft()
        entry.is_taken.set()
        entry.is_ready.wait()
        if entry.connection is None:
            raise errors.Unreachable("its reverse connection was closed")
        return entry.connection


class ReverseDialer(Worker):
    """Offers connections to the members that cannot dial this node."""

    def __init__(
        self, targets: Callable[[], list[Member]], dial: Callable[[Member], Connection],
        serve: Callable[[Connection], None], targets_changed: green.Signal,
    ) -> None:
        """`targets` returns the members that need connections. `serve` handles requests on one until it is closed."""
        super().__init__("reverse-dial")
        self._targets = targets
        self._dial = dial
        self._serve = serve
        self._serving: collections.Counter[str] = collections.Counter()
        self._offering: set[str] = set()
        self._not_before: dict[str, tuple[int, float]] = {}
        """The incarnation in which a member could not be dialed, and until when not to try. A restart ends the wait."""
        self._add_loop("poll", self._poll, wakes_on=[targets_changed])

    def _poll(self) -> green.Pause:
        for member in (targets := self._targets()):
            incarnation, not_before = self._not_before.get(member.id, (0, 0.0))
            is_due = time.monotonic() >= not_before or member.incarnation != incarnation
            if member.id not in self._offering and self._serving[member.id] < MAX_REVERSE and is_due:
                self._offering.add(member.id)
                self._group.spawn(f"dial-{member.name}", self._offer_to, member)
        return POLL_S if targets else green.Idle(POLL_S)

    def _offer_to(self, member: Member) -> None:
        try:
            connection = self._dial(member)
            try:
                while not connection.call(REVERSE, None, first_byte_s=2 * OFFER_TIMEOUT_S).is_taken:
                    if member.id not in {it.id for it in self._targets()}:
                        connection.close()
                        return
            except BaseException:
                connection.close()
                raise
        except errors.P2pfsError as error:
            log.debug("cannot open a reverse connection to %s: %s", member.name, error)
            self._not_before[member.id] = member.incarnation, time.monotonic() + RETRY_S
            return
        finally:
            self._offering.discard(member.id)
        self._serving[member.id] += 1
        self._poll()  # the next spare connection must be ready before it is needed
        try:
            self._serve(connection)
        finally:
            self._serving[member.id] -= 1
