"""Limits the number and rate of incoming connections, in total and per address. Authentication is left to TLS.

Unauthenticated connections never queue. When there are too many, the oldest is closed, so that slow clients cannot lock
others out: a legitimate handshake takes a few round trips, while an attacker's takes as long as it is allowed to.

An authenticated connection holds a slot and is never evicted. A client that finds no free slot gets an error. The
limits grow with the number of known members, and members always get slots for their probes, because a member that
cannot be probed would be declared dead. docs/internals/LIMITS.md lists the numbers.
"""

import collections
import contextlib
import ipaddress
import logging
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from p2pfs import errors, metrics
from p2pfs.base.rate_limit import RateLimit
from p2pfs.net.tls import PeerIdentity

log = logging.getLogger(__name__)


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
ADDRESS_SHARE_DIVISOR = 2
"""One address may use at most 1/ADDRESS_SHARE_DIVISOR of `[node] max_connections`."""
MAX_TRACKED_HOSTS = 4096
"""The number of addresses that are tracked at once."""
MESSAGE_BYTES_PER_S = 512 * 1024
"""Message bytes per second that are processed for one member, which costs a few percent of a core. Faster messages wait
in their connection. Blocks do not count, since a byte of JSON costs about a hundred times as much.
"""
MESSAGE_BURST_BYTES = 2 * 1024 * 1024
"""The burst allowance for messages, in bytes."""
REQUEST_COST_BYTES = 4096
"""The fixed cost of a request in bytes, in addition to its body."""
LOG_INTERVAL_S = 10.0
"""The shortest interval between log lines about one address."""
V6_PREFIX_BITS = 64
"""The IPv6 prefix length that one subscriber is assigned. All addresses within it count as one."""


class UnauthenticatedClient:
    """A connection that is not authenticated yet."""

    def __init__(self, sock: socket.socket, host: str) -> None:
        self.sock = sock
        self.host = host
        self._is_shut = False

    def wrap_socket[S: socket.socket](self, wrap: Callable[[socket.socket], S]) -> S:
        """Replace the plain socket with the TLS socket that `wrap` wraps around it."""
        self.sock = wrapped = wrap(self.sock)
        if self._is_shut:  # `shutdown` was called during the swap, when there was no socket to shut down
            self.shutdown()
        return wrapped

    def shutdown(self) -> None:
        """Shut the connection down, waking any task that is blocked on it."""
        self._is_shut = True
        with contextlib.suppress(OSError):
            # Use the plain socket's method: see `Stream._shut`.
            socket.socket.shutdown(self.sock, socket.SHUT_RDWR)


class _HostState:
    """Per-address state: its recent connections, and the rejections since the last log line."""

    __slots__ = ("begun", "logged_at", "refused", "seen_at")

    def __init__(self, now: float) -> None:
        self.begun = 0.0
        """Recent connections, as a leaky bucket."""
        self.seen_at = now
        self.refused = 0
        self.logged_at = -LOG_INTERVAL_S


class ConnectionLimiter:
    """Enforces the connection limits. Safe for threads and greenlets, since its lock is never held across a wait."""

    def __init__(self, max_slots: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._max_slots = max_slots
        self._clock = clock
        self._lock = threading.Lock()
        self._unauthenticated: dict[UnauthenticatedClient, None] = {}  # oldest first
        self._hosts: collections.OrderedDict[str, _HostState] = collections.OrderedDict()
        self._slots: collections.Counter[str] = collections.Counter()
        self._rate_limits: collections.OrderedDict[str, RateLimit] = collections.OrderedDict()
        self._members: frozenset[str] = frozenset()
        self._members_at: collections.Counter[str] = collections.Counter()

    def set_members(self, members: Mapping[str, Iterable[str]]) -> None:
        """Set the current members, as a mapping from id to addresses."""
        counts = collections.Counter(
            host for addresses in members.values()
            for host in {host_key(address.rpartition(":")[0].strip("[]")) for address in addresses}
        )
        with self._lock:
            self._members, self._members_at = frozenset(members), counts

    # --- unauthenticated connections -----------------------------------------------------------------

    def admit(self, sock: socket.socket, address: str) -> UnauthenticatedClient | None:
        """Register a new connection from an IP address. None means it exceeds the rate and must be closed."""
        client = UnauthenticatedClient(sock, host_key(address))
        with self._lock:
            is_too_fast = not self._may_begin(client.host)
            evicted = None if is_too_fast else self._pick_eviction(client.host)
            if evicted is not None:
                del self._unauthenticated[evicted]
            if not is_too_fast:
                self._unauthenticated[client] = None
        if evicted is not None:
            evicted.shutdown()
            self.record_rejection("crowd", evicted.host, "evicted as the oldest unauthenticated connection")
        if is_too_fast:
            self.record_rejection("rate", address, f"it opens over {HANDSHAKES_PER_S:g} connections a second")
            return None
        return client

    def _may_begin(self, host: str) -> bool:
        state, now, members_at = self._host(host), self._clock(), self._members_at[host]
        state.begun = max(0.0, state.begun - (now - state.seen_at) * (HANDSHAKES_PER_S + members_at))
        state.seen_at = now
        if state.begun + 1 > HANDSHAKE_BURST + SLOTS_PER_MEMBER * members_at:
            return False
        state.begun += 1
        return True

    def _host(self, host: str) -> _HostState:
        state = self._hosts.get(host)
        if state is None:
            state = self._hosts[host] = _HostState(self._clock())
            if len(self._hosts) > MAX_TRACKED_HOSTS:
                self._hosts.popitem(last=False)
        self._hosts.move_to_end(host)
        return state

    def _pick_eviction(self, host: str) -> UnauthenticatedClient | None:
        """Return the connection to evict for a new one from this address, if any."""
        from_host = [client for client in self._unauthenticated if client.host == host]
        if len(from_host) >= MAX_UNAUTHENTICATED_PER_HOST + self._members_at[host]:
            return from_host[0]
        return (
            next(iter(self._unauthenticated))
            if len(self._unauthenticated) >= MAX_UNAUTHENTICATED + len(self._members)
            else None
        )

    def forget(self, client: UnauthenticatedClient) -> None:
        """Stop tracking a connection that has been authenticated or rejected."""
        with self._lock:
            self._unauthenticated.pop(client, None)

    # --- slots ---------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def slot(self, peer: PeerIdentity) -> Iterator[None]:
        """Hold a slot while an authenticated connection is served. Raises Busy if none is free."""
        host = peer.address.rpartition(":")[0]
        with self._lock:
            max_slots = max(self._max_slots, SLOTS_PER_MEMBER * len(self._members))
            members_at = self._members_at[host_key(host.strip("[]"))]
            quotas = [
                _SlotQuota("full", "this node", max_slots),
                _SlotQuota("address", host, max(1, max_slots // ADDRESS_SHARE_DIVISOR, SLOTS_PER_MEMBER * members_at)),
                *(_SlotQuota("member", key, CONNECTIONS_PER_MEMBER) for key in _slot_keys(peer, host)),
            ]
            is_probe = peer.id in self._members and self._slots[quota_key(peer)] < SLOTS_FOR_PROBES
            full = next((quota for quota in quotas if self._slots[quota.key] >= quota.limit and not is_probe), None)
            if full is None:
                self._slots.update(quota.key for quota in quotas)
        if full is not None:
            reason = f"{full.key} has {full.limit} connections, which is its limit; see [node] max_connections"
            self.record_rejection(full.kind, host.strip("[]"), reason)
            raise errors.Busy(reason)
        try:
            yield
        finally:
            with self._lock:
                for quota in quotas:
                    self._slots[quota.key] -= 1
                    if not self._slots[quota.key]:
                        del self._slots[quota.key]

    def charge(self, peer: PeerIdentity, kind: str, size: float) -> float:
        """Charge a message of `size` bytes and return the seconds it must wait. Each kind has its own rate limit."""
        key, now = f"{kind} of {quota_key(peer)}", self._clock()
        with self._lock:
            rate_limit = self._rate_limits.get(key)
            if rate_limit is None:
                rate_limit = self._rate_limits[key] = RateLimit(MESSAGE_BYTES_PER_S, MESSAGE_BURST_BYTES)
                if len(self._rate_limits) > MAX_TRACKED_HOSTS:
                    self._rate_limits.popitem(last=False)
            self._rate_limits.move_to_end(key)
            return rate_limit.reserve(now, int(size))

    # --- reporting -----------------------------------------------------------------------------------

    def record_rejection(self, kind: str, address: str, reason: str) -> None:
        """Count a rejected connection. Log the first from each address, then at most one line per LOG_INTERVAL_S."""
        metrics.CONNECTIONS_REFUSED.labels(kind).inc()
        with self._lock:
            state, now = self._host(host_key(address)), self._clock()
            state.refused += 1
            if now - state.logged_at < LOG_INTERVAL_S:
                return
            count, state.refused, state.logged_at = state.refused, 0, now
        suffix = f" ({count} since the last such line)" if count > 1 else ""
        log.warning("closed a connection from %s: %s%s", address, reason, suffix)


class _SlotQuota(NamedTuple):
    """A slot limit and the key that it applies to."""

    kind: str
    key: str
    limit: int


def quota_key(peer: PeerIdentity) -> str:
    """Return the key for a peer's resource limits: one per member, or one for all clients at an address."""
    if peer.kind == "member":
        return f"member {peer.id}"
    return f"a client in {host_key(peer.address.rpartition(':')[0].strip('[]'))}"


def _slot_keys(peer: PeerIdentity, host: str) -> list[str]:
    """Return the keys for a peer's slot limits: the member, or the client's address and its id within its network.

    There is no limit for all clients of a network together, since it may be a large office.
    """
    if peer.kind == "member":
        return [quota_key(peer)]
    return [f"a client at {host}", f"the client {peer.id} in {host_key(host.strip('[]'))}"]


def host_key(address: str) -> str:
    """Return the unit for per-address limits: an IPv4 address, or the network of an IPv6 address."""
    try:
        parsed = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return address
    if isinstance(parsed, ipaddress.IPv4Address):
        return str(parsed)
    if parsed.ipv4_mapped is not None:
        return str(parsed.ipv4_mapped)
    return str(ipaddress.ip_network((parsed, V6_PREFIX_BITS), strict=False))
