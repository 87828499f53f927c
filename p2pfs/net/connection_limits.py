"""Limits the number and rate of incoming connections, in total and per address. Authentication is left to TLS.

Unauthenticated connections never queue. When there are too many, the oldest is closed, so that slow clients cannot lock
others out: a legitimate handshake takes a few round trips, while an attacker's takes as long as it is allowed to.

An authenticated connection holds a slot and is never evicted. A client that finds no free slot gets an error. The
limits grow with the number of known members, and members always get slots for their probes, because a member that
cannot be probed would be declared dead. docs/LIMITS.md lists the numbers.
"""

from __future__ import annotations

import collections
import contextlib
import ipaddress
import logging
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple, TypeVar

from p2pfs import errors, metrics
from p2pfs.core.repair.rate_limit import RateLimit
from p2pfs.net.tls import Party

log = logging.getLogger(__name__)

S = TypeVar("S", bound=socket.socket)

MAX_UNAUTHENTICATED = 256
"""The limit on unauthenticated connections."""
MAX_UNAUTHENTICATED_PER_HOST = 64
"""The limit on unauthenticated connections per address. This many peers behind one NAT can connect at once."""
HANDSHAKES_PER_S = 20.0
"""New connections per second from one address. Any more are closed at once. A handshake costs about 3 ms of CPU."""
HANDSHAKE_BURST = 250
"""The burst of new connections allowed from one address. A node opens 7 to each peer, so 35 nodes behind one address
can start together.
"""
CONNECTIONS_PER_MEMBER = 36
"""The limit per member, or for all clients at one address. A healthy member uses 7, and a distant one up to 15."""
SLOTS_PER_MEMBER = 15
"""Slots per known member, in total and at its address, where that exceeds the configured limit. Each member also raises
its address's connection burst by this much.
"""
SLOTS_FOR_PROBES = 3
"""A known member gets this many connections even when no slot is free."""
SHARE_OF_ADDRESS = 2
"""One address may use at most 1/SHARE_OF_ADDRESS of `[node] max_connections`."""
HOSTS = 4096
"""The number of addresses that are tracked at once."""
MESSAGES_PER_S = 512 * 1024
"""Message bytes per second that are processed for one member, which costs a few percent of a core. Faster messages wait
in their connection. Blocks do not count, since a byte of JSON costs about a hundred times as much.
"""
MESSAGE_BURST_BYTES = 2 * 1024 * 1024
"""The burst allowance for messages, in bytes."""
REQUEST_BYTES = 4096
"""The fixed cost of a request in bytes, in addition to its body."""
LOG_S = 10.0
"""The shortest interval between log lines about one address."""
V6_NETWORK = 64
"""The IPv6 prefix length that one subscriber is assigned. All addresses within it count as one."""


class UnauthenticatedClient:
    """A connection that is not authenticated yet."""

    def __init__(self, sock: socket.socket, host: str) -> None:
        self.sock = sock
        self.host = host
        self._is_over = False

    def put_in(self, change: Callable[[socket.socket], S]) -> S:
        """Replace the plain socket with the TLS socket that `change` wraps around it."""
        self.sock = changed = change(self.sock)
        if self._is_over:  # `end` was called during the swap, when there was no socket to shut down
            self.end()
        return changed

    def end(self) -> None:
        """Shut the connection down, waking any task that is blocked on it."""
        self._is_over = True
        with contextlib.suppress(OSError):
            # Use the plain socket's method: see `Stream._shut`.
            socket.socket.shutdown(self.sock, socket.SHUT_RDWR)


class _Host:
    """Per-address state: its recent connections, and the rejections since the last log line."""

    __slots__ = ("begun", "logged_at", "refused", "seen_at")

    def __init__(self, now: float) -> None:
        self.begun = 0.0
        """Recent connections, as a leaky bucket."""
        self.seen_at = now
        self.refused = 0
        self.logged_at = -LOG_S


class ConnectionLimiter:
    """Enforces the connection limits. Safe for threads and greenlets, since its lock is never held across a wait."""

    def __init__(self, max_slots: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._max_slots = max_slots
        self._clock = clock
        self._guard = threading.Lock()
        self._unauthenticated: dict[UnauthenticatedClient, None] = {}  # oldest first
        self._hosts: collections.OrderedDict[str, _Host] = collections.OrderedDict()
        self._seats: collections.Counter[str] = collections.Counter()
        self._paces: collections.OrderedDict[str, RateLimit] = collections.OrderedDict()
        self._members: frozenset[str] = frozenset()
        self._members_at: collections.Counter[str] = collections.Counter()

    def know(self, members: Mapping[str, Iterable[str]]) -> None:
        """Set the current members, as a mapping from id to addresses."""
        at = collections.Counter(
            host for addresses in members.values()
            for host in {host_of(address.rpartition(":")[0].strip("[]")) for address in addresses}
        )
        with self._guard:
            self._members, self._members_at = frozenset(members), at

    # --- unauthenticated connections -----------------------------------------------------------------

    def admit(self, sock: socket.socket, address: str) -> UnauthenticatedClient | None:
        """Register a new connection from an IP address. None means it exceeds the rate and must be closed."""
        stranger = UnauthenticatedClient(sock, host_of(address))
        with self._guard:
            is_too_fast = not self._may_begin(stranger.host)
            late = None if is_too_fast else self._too_many(stranger.host)
            if late is not None:
                del self._unauthenticated[late]
            if not is_too_fast:
                self._unauthenticated[stranger] = None
        if late is not None:
            late.end()
            self.refuse("crowd", late.host, "evicted as the oldest unauthenticated connection")
        if is_too_fast:
            self.refuse("rate", address, f"it opens over {HANDSHAKES_PER_S:g} connections a second")
            return None
        return stranger

    def _may_begin(self, host: str) -> bool:
        known, now, friends = self._host(host), self._clock(), self._members_at[host]
        known.begun = max(0.0, known.begun - (now - known.seen_at) * (HANDSHAKES_PER_S + friends))
        known.seen_at = now
        if known.begun + 1 > HANDSHAKE_BURST + SLOTS_PER_MEMBER * friends:
            return False
        known.begun += 1
        return True

    def _host(self, host: str) -> _Host:
        known = self._hosts.get(host)
        if known is None:
            known = self._hosts[host] = _Host(self._clock())
            if len(self._hosts) > HOSTS:
                self._hosts.popitem(last=False)
        self._hosts.move_to_end(host)
        return known

    def _too_many(self, host: str) -> UnauthenticatedClient | None:
        """Return the connection to evict for a new one from this address, if any."""
        of_host = [stranger for stranger in self._unauthenticated if stranger.host == host]
        if len(of_host) >= MAX_UNAUTHENTICATED_PER_HOST + self._members_at[host]:
            return of_host[0]
        return (
            next(iter(self._unauthenticated))
            if len(self._unauthenticated) >= MAX_UNAUTHENTICATED + len(self._members)
            else None
        )

    def forget(self, stranger: UnauthenticatedClient) -> None:
        """Stop tracking a connection that has been authenticated or rejected."""
        with self._guard:
            self._unauthenticated.pop(stranger, None)

    # --- slots ---------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def seat(self, party: Party) -> Iterator[None]:
        """Hold a slot while an authenticated connection is served. Raises Busy if none is free."""
        host = party.address.rpartition(":")[0]
        with self._guard:
            seats = max(self._max_slots, SLOTS_PER_MEMBER * len(self._members))
            friends = self._members_at[host_of(host.strip("[]"))]
            rooms = [
                _Room("full", "this node", seats),
                _Room("address", host, max(1, seats // SHARE_OF_ADDRESS, SLOTS_PER_MEMBER * friends)),
                *(_Room("member", whose, CONNECTIONS_PER_MEMBER) for whose in _names(party, host)),
            ]
            is_probe = party.id in self._members and self._seats[who(party)] < SLOTS_FOR_PROBES
            full = next((room for room in rooms if self._seats[room.whose] >= room.most and not is_probe), None)
            if full is None:
                self._seats.update(room.whose for room in rooms)
        if full is not None:
            why = f"{full.whose} has {full.most} connections, which is its limit; see [node] max_connections"
            self.refuse(full.kind, host.strip("[]"), why)
            raise errors.Busy(why)
        try:
            yield
        finally:
            with self._guard:
                for room in rooms:
                    self._seats[room.whose] -= 1
                    if not self._seats[room.whose]:
                        del self._seats[room.whose]

    def charge(self, party: Party, kind: str, size: float) -> float:
        """Charge a message of `size` bytes and return the seconds it must wait. Each kind has its own rate limit."""
        whose, now = f"{kind} of {who(party)}", self._clock()
        with self._guard:
            pace = self._paces.get(whose)
            if pace is None:
                pace = self._paces[whose] = RateLimit(MESSAGES_PER_S, MESSAGE_BURST_BYTES)
                if len(self._paces) > HOSTS:
                    self._paces.popitem(last=False)
            self._paces.move_to_end(whose)
            return pace.reserve(now, int(size))

    # --- reporting -----------------------------------------------------------------------------------

    def refuse(self, kind: str, address: str, why: str) -> None:
        """Count a rejected connection. Log the first from each address, then at most one line per LOG_S."""
        metrics.CONNECTIONS_REFUSED.labels(kind).inc()
        with self._guard:
            known, now = self._host(host_of(address)), self._clock()
            known.refused += 1
            if now - known.logged_at < LOG_S:
                return
            count, known.refused, known.logged_at = known.refused, 0, now
        more = f" ({count} since the last such line)" if count > 1 else ""
        log.warning("closed a connection from %s: %s%s", address, why, more)


class _Room(NamedTuple):
    """A slot limit and the key that it applies to."""

    kind: str
    whose: str
    most: int


def who(party: Party) -> str:
    """Return the key for a peer's resource limits: one per member, or one for all clients at an address."""
    if party.kind == "member":
        return f"member {party.id}"
    return f"a client in {host_of(party.address.rpartition(':')[0].strip('[]'))}"


def _names(party: Party, host: str) -> list[str]:
    """Return the keys for a peer's slot limits: the member, or the client's address and its id within its network.

    There is no limit for all clients of a network together, since it may be a large office.
    """
    if party.kind == "member":
        return [who(party)]
    return [f"a client at {host}", f"the client {party.id} in {host_of(host.strip('[]'))}"]


def host_of(address: str) -> str:
    """Return the unit for per-address limits: an IPv4 address, or the network of an IPv6 address."""
    try:
        parsed = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return address
    if parsed.version == 4:
        return str(parsed)
    if parsed.ipv4_mapped is not None:
        return str(parsed.ipv4_mapped)
    return str(ipaddress.ip_network((parsed, V6_NETWORK), strict=False))
