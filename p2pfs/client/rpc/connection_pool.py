"""The client's pool of connections to its node, and the choice of that node. Each serves one request at a time."""

import contextlib
import functools
import os
import threading
import time
from collections.abc import Iterator
from typing import NamedTuple
lazy import logging
lazy import ssl

from p2pfs import errors
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.known_roots import KnownRoots
from p2pfs.client.rpc.routes import NodeLost, Route
from p2pfs.cluster.features import Feature, explain_unknown_verb
from p2pfs.net.client_connection import Connection, connect, split_address
from p2pfs.net.timeouts import TimeLimits
from p2pfs.protocol import wire
from p2pfs.protocol.hello import HELLO, Greeting, Hello
lazy from p2pfs.access.verbs import LIMIT
lazy from p2pfs.catalog.verbs import CUT_OFF
lazy from p2pfs.client.rpc import known_nodes
lazy from p2pfs.client.rpc.failure_detection import Watchdog, first_to_answer
lazy from p2pfs.client.rpc.known_nodes import KnownNodes
lazy from p2pfs.client.rpc.offline_reads import OfflineReads
lazy from p2pfs.net.bulk_tls import BodyThreads
lazy from p2pfs.net.tls import client_context_from_dir
lazy from p2pfs.protocol.limits import Limit

CONNECT_TIMEOUT_S = 10.0
PROGRESS_TIMEOUT_S = 20.0
"""TLS shows progress only for a whole record, which takes 17 s at 1 KB/s."""
MAX_IDLE_S = 240.0
"""Connections idle for longer are not reused, because the node closes them after 300 s."""
MAX_UNPROVEN_S = 1.0
"""A request that cannot be repeated takes no connection that was idle for longer: its node may be gone by now."""
RETRY_DELAY_S = 0.25
"""Delay between attempts to connect to a node that is rejecting connections (docs/internals/LIMITS.md)."""
MAX_TLS_AGE_S = 60.0
"""Maximum age for reusing a TLS connection, so that long-running programs reauthenticate with current certificates."""
MAX_IDLE = 4
"""Maximum number of idle connections."""
CUT_OFF_S = 30.0
"""For so long, a client does not return to a node that has said that it is cut off."""
MAX_CUT_OFF = 4
"""If more nodes say so, it is the client that is on the wrong side."""
SOCKET_NAME = "control.sock"
SYSTEM_SOCKET = "/run/p2pfs/control.sock"


def default_address() -> str:
    """Return $P2PFS_NODE, else the control socket in the user's data directory, else that of a running system service.

    Only the service socket's directory is checked, because everyone can see it. A user without access therefore gets
    the socket too, and then a permission error.
    """
    given = os.environ.get("P2PFS_NODE", "").strip()
    if given:
        return given
    base = os.environ.get("XDG_DATA_HOME", "")
    data_home = base if os.path.isabs(base) else os.path.expanduser("~/.local/share")  # same rule as in the node
    user_socket = os.path.join(data_home, "p2pfs", SOCKET_NAME)
    if not os.path.exists(user_socket) and os.path.isdir(os.path.dirname(SYSTEM_SOCKET)):
        return SYSTEM_SOCKET
    return user_socket


def is_socket_path(address: str) -> bool:
    """Return True for the path of a control socket, False for one or several HOST:PORT."""
    ports = (it.rpartition(":")[2] for it in _split(address) if ":" in it)
    return "/" in address or not any(map(str.isdigit, ports))


@functools.lru_cache(8)
def _release_in(hello: bytes) -> str:
    return wire.decode_body(Hello, hello).release


def _split(addresses: str) -> list[str]:
    return addresses.replace(",", " ").split()


def _is_connection_failure(error: BaseException | None) -> bool:
    """Return whether the error may mean that the node is gone. One that is `Unready` has said so itself."""
    kinds = errors.Unreachable, errors.DeadlinePassed, errors.Interrupted
    return isinstance(error, kinds) and not isinstance(error, errors.Unready)


class ClientTimeouts(TimeLimits):
    """The protocol's timeouts, capped by the deadline of the operation that is using the connection."""

    deadline = Deadline(None)
    bytes_per_s = 900.0  # leaves room for the overhead of TLS at 1 KB/s

    @property
    def control_answer_s(self) -> float:
        """Timeout for the first byte of the response to a control verb."""
        return self.deadline.wait_s()

    @property
    def bulk_answer_s(self) -> float:
        """Timeout for the first byte of the response to any other verb."""
        return self.deadline.wait_s()

    @property
    def part_s(self) -> float:
        """Timeout for the first byte of the next part."""
        return self.deadline.wait_s()

    @property
    def line_s(self) -> float:
        """Timeout for the rest of a line that has begun."""
        return self.deadline.wait_s(PROGRESS_TIMEOUT_S)

    @property
    def progress_s(self) -> float:
        """Timeout for any progress on a body."""
        return self.deadline.wait_s(PROGRESS_TIMEOUT_S)

    @property
    def send_stall_s(self) -> float:
        """Timeout for the node to accept some of the data being sent."""
        return self.deadline.wait_s(PROGRESS_TIMEOUT_S)

    def whole_body_s(self, length: int) -> float:
        """Return the timeout for a whole body of this length."""
        return self.deadline.wait_s(super().whole_body_s(length))


class PooledConnection(NamedTuple):
    """A pooled connection and its timeouts."""

    connection: Connection
    address: str
    timeouts: ClientTimeouts
    opened_s: float
    idle_since_s: float
    """When the connection became idle."""
    pid: int
    """PID of the process that opened it. A forked child must not shut down its parent's connection."""

    def close(self) -> None:
        """Close the connection if this process opened it. Otherwise only drop the descriptor."""
        if self.pid == os.getpid():
            self.connection.close()
        else:
            self.connection.drop()


class _Abort:
    """Ends the waits of some requests, from another thread."""

    def __init__(self) -> None:
        self._is_set = threading.Event()
        self._in_use: set[Connection] = set()
        self._lock = threading.Lock()

    def set(self) -> None:
        with self._lock:
            self._is_set.set()
            for connection in self._in_use:
                connection.shutdown()

    def check(self, wait_s: float = 0) -> None:
        if self._is_set.wait(wait_s):
            raise errors.Unreachable("the request was abandoned")

    @contextlib.contextmanager
    def watching(self, connection: Connection) -> Iterator[None]:
        with self._lock:
            self.check()
            self._in_use.add(connection)
        try:
            yield
        finally:
            with self._lock:  # otherwise `set` could hit the connection's next user
                self._in_use.discard(connection)


class Pool:
    """Connections to one node at a time, opened on demand. Thread-safe and fork-safe.

    With TLS, it turns to another node if this one fails, and stays there (docs/internals/FAILOVER.md).
    """

    def __init__(self, address: str, tls_dir: str | None, failover: bool = True, is_offline: bool = False) -> None:
        """Raises UsageError for HOST:PORT without a certificate directory, or for a list with anything else."""
        self.is_local = is_socket_path(address)
        named = [address] if self.is_local else _split(address)
        for one in named if len(named) > 1 else ():
            split_address(one)
        self._first = self._current = named[0]
        self.max_idle = MAX_IDLE
        self.threads: BodyThreads | None = None
        self.limit: Limit | None = None
        """What a gateway limits its connections to."""
        self.roots = KnownRoots()
        self._tls_dir = tls_dir
        if not self.is_local and tls_dir is None:
            raise errors.UsageError(
                f"{address}: HOST:PORT requires TLS; name the certificate directory with --tls-dir, "
                "$P2PFS_TLS_DIR, or tls_dir in client.ini"
            )
        self._known: KnownNodes | None = None
        if failover and tls_dir is not None and not self.is_local:
            self._known = known_nodes.KnownNodes(named, tls_dir)
        self._last_hello = b""
        self._offline = OfflineReads() if is_offline else None
        self._cut_off_at: dict[str, float] = {}
        """When each node last said that it lacks the pins of other members."""
        self._handshake_s: dict[str, float] = {}
        self._is_closed = False
        self._reset()

    @property
    def address(self) -> str:
        """That of the node in use."""
        return self._current

    @property
    def has_others(self) -> bool:
        """Whether there is a node to turn to."""
        return self._known is not None and len(self._known.addresses) > 1

    def _reset(self) -> None:
        self._instance = os.urandom(8).hex()
        self._idle: list[PooledConnection] = []
        self._lock = threading.Lock()
        self._pid = os.getpid()
        self._watchdog: Watchdog | None = None

    def _reset_after_fork(self) -> None:
        # A child shares its parent's idle connections, and the two would read each other's responses. Drop them without
        # shutting them down for the parent. Replace the lock too, which a parent thread may have held.
        if self._pid != os.getpid():
            idle = self._idle
            self._reset()
            for pooled in idle:
                pooled.close()

    def connection(
        self, deadline: Deadline, route: Route = Route.FIRST
    ) -> contextlib.AbstractContextManager[Connection]:
        """Borrow a connection for one request. It is reused afterwards, unless a failure left it out of sync.

        Raises NodeLost if the node fails meanwhile, and the route allows another one that answers.
        """
        return self._borrow(deadline, route, _Abort())

    def node_has(self, feature: Feature, deadline: Deadline) -> bool:
        """Return whether the node that was last connected to has a feature. It connects if that has not happened."""
        if not self._last_hello:
            self._release(self._open(deadline, Route.REPEATABLE, _Abort()))
        return feature.is_in(_release_in(self._last_hello))

    @contextlib.contextmanager
    def _borrow(self, deadline: Deadline, route: Route, abort: _Abort) -> Iterator[Connection]:
        pooled = self._acquire(route) or self._open(deadline, route, abort)
        pooled.timeouts.deadline = deadline
        try:
            with abort.watching(pooled.connection), self._watching(pooled, route):
                if self._offline is not None:
                    self._offline.announce(pooled.connection)
                yield pooled.connection
        except errors.P2pfsError as error:
            if error.is_fatal or pooled.connection.is_broken:
                pooled.close()
            else:
                self._release(pooled)
            if isinstance(error, errors.DeadlinePassed):
                deadline.wait_s()  # Raises instead if the whole operation has timed out.
            if isinstance(error, errors.UnknownVerb):
                raise explain_unknown_verb(error) from None
            is_in_doubt = route is not Route.FIRST and _is_connection_failure(error)
            if is_in_doubt and self._is_lost(pooled.address, deadline, abort):
                raise NodeLost(f"the node at {pooled.address} has failed ({error})") from None
            is_cut_off = route is Route.REPEATABLE and isinstance(error, errors.Unavailable) and CUT_OFF in str(error)
            if is_cut_off and self._leave(pooled.address, deadline, abort):
                raise NodeLost(f"the node at {pooled.address} is cut off ({error})") from None
            raise
        except BaseException:
            # After Ctrl-C, or if the caller stopped reading, the state of the connection is unknown.
            pooled.close()
            raise
        self._release(pooled)

    def _watching(self, pooled: PooledConnection, route: Route) -> contextlib.AbstractContextManager[None]:
        """A request that cannot be repeated gains nothing by leaving a silent node, which may yet answer."""
        if route is not Route.REPEATABLE or not self.has_others:
            return contextlib.nullcontext()
        self._watchdog = self._watchdog or Watchdog(lambda address: self._is_lost(address, Deadline(None), _Abort()))
        return self._watchdog.watching(pooled.connection, pooled.address)

    def _is_lost(self, address: str, deadline: Deadline, abort: _Abort) -> bool:
        """Return whether another node is in use, after a new connection has shown which one answers."""
        if address == self._current and self.has_others:
            with contextlib.suppress(errors.P2pfsError):  # with nowhere to go, the request's own error or wait counts
                self._release(self._open(deadline, Route.REPEATABLE, abort))
        return address != self._current

    def _leave(self, address: str, deadline: Deadline, abort: _Abort) -> bool:
        """Turn from a node that is cut off to one that has not said so lately. Return whether there is one."""
        def check(failures: dict[str, Exception]) -> None:
            abort.check()
            deadline.wait_s()

        now = time.monotonic()
        self._cut_off_at[address] = now
        cut_off = {other for other, at in list(self._cut_off_at.items()) if now - at < CUT_OFF_S}
        others = [other for other in self._known.addresses if other not in cut_off] if self._known else []
        if not others or len(cut_off) > MAX_CUT_OFF:
            return False
        losers = _Abort()
        try:
            pooled = first_to_answer(
                others, lambda other: self._open_at(other, deadline, losers, is_patient=False), check, 0.0
            )
        except errors.P2pfsError:
            return False
        finally:
            losers.set()
        self._turn(address, pooled, f"the node at {address} is cut off")
        self._release(pooled)
        return True

    def _acquire(self, route: Route) -> PooledConnection | None:
        self._reset_after_fork()
        max_idle_s = MAX_UNPROVEN_S if route is Route.ONCE and self.has_others else MAX_IDLE_S
        while True:
            with self._lock:
                if self._is_closed:
                    raise errors.UsageError("the client is closed")
                if not self._idle or (route is Route.FIRST and self._current != self._first):
                    return None
                pooled = self._idle.pop()
            if self._is_fresh(pooled, max_idle_s) and not pooled.connection.can_read():
                return pooled  # a readable idle connection is closed or has unsolicited data
            pooled.close()

    def _is_fresh(self, pooled: PooledConnection, max_idle_s: float) -> bool:
        now = time.monotonic()
        return now - pooled.idle_since_s < max_idle_s and (self.is_local or now - pooled.opened_s < MAX_TLS_AGE_S)

    def _release(self, pooled: PooledConnection) -> None:
        if not pooled.connection.is_broken and pooled.pid == self._pid == os.getpid():
            with self._lock:
                if not self._is_closed and len(self._idle) < self.max_idle and pooled.address == self._current:
                    self._idle.append(pooled._replace(idle_since_s=time.monotonic()))
                    return
        pooled.close()

    def _open(self, deadline: Deadline, route: Route, abort: _Abort) -> PooledConnection:
        if self._known is None or not self.has_others:
            return self._open_at(self._first if route is Route.FIRST else self._current, deadline, abort)
        if route is Route.FIRST:
            try:
                return self._open_at(self._first, deadline, abort)
            except (errors.Unreachable, errors.DeadlinePassed) as error:
                error.add_note("this request is for one node, so no other was tried; choose one with --node")
                raise
        current, losers = self._current, _Abort()

        def check(failures: dict[str, Exception]) -> None:
            abort.check()
            deadline.wait_s()
            # A node that says no is not lost. But its address may have passed to a stranger.
            error = failures.get(current)
            if error is not None and not (_is_connection_failure(error) or isinstance(error, errors.IdentityRefused)):
                raise error

        try:
            pooled = first_to_answer(
                list(dict.fromkeys([current, *self._known.addresses])),
                lambda address: self._open_at(address, deadline, losers, is_patient=address == current), check,
                self._handshake_s.get(current, 0.0),
            )
        finally:
            losers.set()
        if pooled.address != current:
            self._turn(current, pooled, f"no node answers at {current}")
        return pooled

    def _turn(self, lost: str, to: PooledConnection, reason: str) -> None:
        with self._lock:
            if self._current != lost:  # another thread was first
                return
            self._current, idle, self._idle = to.address, self._idle, []
        for pooled in idle:
            pooled.close()
        logging.getLogger("p2pfs.client").warning("p2pfs: %s; going on at %s", reason, to.address)

    def _open_at(self, address: str, deadline: Deadline, abort: _Abort, is_patient: bool = True) -> PooledConnection:
        timeouts, begin = ClientTimeouts(), time.monotonic()
        timeouts.deadline = deadline
        try:
            connection = self._connect(address, timeouts, abort, is_patient)
        except errors.Unreachable as error:
            raise errors.Unreachable(f"no node answers at {address} ({error}); {self._advice(error)}") from None
        try:
            connection.reset_on_close()
            with abort.watching(connection):
                greeting = Greeting(wire.VERSION, "client", self._instance, int(time.time() * 1000))
                self._last_hello = connection.request(HELLO.name, *greeting)
                connection.on_root = self.roots.add
                if self.limit is not None:
                    connection.call(LIMIT, self.limit)
                if self._known is not None:
                    self._known.refresh(address, connection)
        except BaseException:
            connection.close()
            raise
        if connection.is_broken:  # by the refresh, which is no longer due
            connection.close()
            return self._open_at(address, deadline, abort, is_patient)
        now = time.monotonic()
        self._handshake_s[address] = now - begin
        return PooledConnection(connection, address, timeouts, now, now, os.getpid())

    def _advice(self, error: errors.Unreachable) -> str:
        if isinstance(error.__cause__, PermissionError):
            return "this user may not open it: join the group that it belongs to (ls -l), or run as the node's user"
        if not self.is_local:
            return "check that it runs and can be reached, or name several nodes: P2PFS_NODE=HOST:PORT,HOST:PORT"
        if "/" not in self.address:
            return "a control socket is named by its path, and a node on another machine is HOST:PORT"
        return "start one with `p2pfs-node -c FILE`, or name another with P2PFS_NODE=HOST:PORT and P2PFS_TLS_DIR"

    def _connect(self, address: str, timeouts: ClientTimeouts, abort: _Abort, is_patient: bool) -> Connection:
        """Connect, retrying if rejected: a node limits new connections per address and second, and has a queue."""
        deadline = timeouts.deadline
        end = time.monotonic() + deadline.remaining_s()
        expected_id = None if self._known is None else self._known.expected_id(address)
        while True:
            try:
                wait_s = deadline.wait_s(CONNECT_TIMEOUT_S)
                return connect(address, self._tls(), wait_s, expected_id, timeouts, threads=self.threads)
            except errors.TurnedAway:
                pause_s = deadline.wait_s(RETRY_DELAY_S)
                if time.monotonic() > end or not is_patient:
                    raise
                abort.check(pause_s)

    def _tls(self) -> ssl.SSLContext | None:
        if self._tls_dir is None or self.is_local:
            return None
        # Import late, because importing `ssl` takes longer than a local command. Build a context for each connection,
        # because the certificate may have been replaced.
        return client_context_from_dir(self._tls_dir)

    def close(self) -> None:
        """Close the idle connections; those in use are closed when their request ends."""
        self._reset_after_fork()
        with self._lock:
            self._is_closed = True
            idle, self._idle = self._idle, []
        for pooled in idle:
            pooled.close()


class AbortablePool(Pool):
    """A view of another pool whose in-flight requests can be aborted. It has no connections of its own."""

    def __init__(self, pool: Pool) -> None:
        super().__init__(pool.address, pool._tls_dir, failover=False)
        self._pool, self.roots = pool, pool.roots
        self._abort = _Abort()

    @property
    def address(self) -> str:
        """See `Pool.address`."""
        return self._pool.address

    @property
    def has_others(self) -> bool:
        """See `Pool.has_others`."""
        return self._pool.has_others

    def connection(
        self, deadline: Deadline, route: Route = Route.FIRST
    ) -> contextlib.AbstractContextManager[Connection]:
        """Borrow a connection from the underlying pool. Raises Unreachable after `abort`."""
        return self._pool._borrow(deadline, route, self._abort)

    def abort(self) -> None:
        """Have the threads get Unreachable that wait for a response, or to connect once more."""
        self._abort.set()
