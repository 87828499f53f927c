"""The client's pool of connections to its node. Each connection serves one request at a time."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from p2pfs import errors
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.cluster.features import explain_unknown_verb
from p2pfs.net.client_connection import Connection, connect
from p2pfs.net.framed_socket import TimeLimits
from p2pfs.protocol import wire

if TYPE_CHECKING:
    import ssl

    from p2pfs.net.bulk_tls import BodyThreads

CONNECT_TIMEOUT_S = 10.0
PROGRESS_TIMEOUT_S = 20.0
"""TLS shows progress only for a whole record, which takes 17 s at 1 KB/s."""
MAX_IDLE_S = 240.0
"""Connections idle for longer are not reused, because the node closes them after 300 s."""
RETRY_DELAY_S = 0.25
"""Delay between attempts to connect to a node that is rejecting connections (docs/internals/LIMITS.md)."""
MAX_TLS_AGE_S = 60.0
"""Maximum age for reusing a TLS connection, so that long-running programs reauthenticate with current certificates."""
MAX_IDLE = 4
"""Maximum number of idle connections."""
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
    """Return True for the path of a control socket, False for HOST:PORT."""
    if "/" in address:
        return True
    _, colon, port = address.rpartition(":")
    return not (colon and port.isdigit())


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


class Pool:
    """Connections to one node, opened on demand. Thread-safe and fork-safe."""

    def __init__(self, address: str, tls_dir: str | None) -> None:
        """Raises UsageError for HOST:PORT without a certificate directory."""
        self.address = address
        self.is_local = is_socket_path(address)
        self.max_idle = MAX_IDLE
        self.threads: BodyThreads | None = None
        self._tls_dir = tls_dir
        if not self.is_local and tls_dir is None:
            raise errors.UsageError(
                f"{address}: HOST:PORT requires TLS; name the certificate directory with --tls-dir, "
                "$P2PFS_TLS_DIR, or tls_dir in client.ini"
            )
        self._is_closed = False
        self._reset()

    def _reset(self) -> None:
        self._instance = os.urandom(8).hex()
        self._idle: list[PooledConnection] = []
        self._lock = threading.Lock()
        self._pid = os.getpid()

    def _reset_after_fork(self) -> None:
        # A child shares its parent's idle connections, and the two would read each other's responses. Drop them without
        # shutting them down for the parent. Replace the lock too, which a parent thread may have held.
        if self._pid != os.getpid():
            idle = self._idle
            self._reset()
            for pooled in idle:
                pooled.close()

    @contextlib.contextmanager
    def connection(self, deadline: Deadline) -> Iterator[Connection]:
        """Borrow a connection for one request. It is reused afterwards, unless a failure left it out of sync."""
        pooled = self._acquire() or self._open(deadline)
        pooled.timeouts.deadline = deadline
        try:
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
            raise
        except BaseException:
            # After Ctrl-C, or if the caller stopped reading, the state of the connection is unknown.
            pooled.close()
            raise
        self._release(pooled)

    def _acquire(self) -> PooledConnection | None:
        self._reset_after_fork()
        while True:
            with self._lock:
                if self._is_closed:
                    raise errors.UsageError("the client is closed")
                if not self._idle:
                    return None
                pooled = self._idle.pop()
            if self._is_fresh(pooled) and not pooled.connection.can_read():
                return pooled  # a readable idle connection is closed or has unsolicited data
            pooled.close()

    def _is_fresh(self, pooled: PooledConnection) -> bool:
        now = time.monotonic()
        return now - pooled.idle_since_s < MAX_IDLE_S and (self.is_local or now - pooled.opened_s < MAX_TLS_AGE_S)

    def _release(self, pooled: PooledConnection) -> None:
        if not pooled.connection.is_broken and pooled.pid == self._pid == os.getpid():
            with self._lock:
                if not self._is_closed and len(self._idle) < self.max_idle:
                    self._idle.append(pooled._replace(idle_since_s=time.monotonic()))
                    return
        pooled.close()

    def _open(self, deadline: Deadline) -> PooledConnection:
        timeouts = ClientTimeouts()
        timeouts.deadline = deadline
        try:
            connection = self._connect(deadline, timeouts)
        except errors.Unreachable as error:
            raise errors.Unreachable(f"no node answers at {self.address} ({error}); {self._advice(error)}") from None
        try:
            connection.request("HELLO", wire.VERSION, "client", self._instance, int(time.time() * 1000))
        except BaseException:
            connection.close()
            raise
        now = time.monotonic()
        return PooledConnection(connection, timeouts, now, now, os.getpid())

    def _advice(self, error: errors.Unreachable) -> str:
        if isinstance(error.__cause__, PermissionError):
            return "this user may not open it: join the group that it belongs to (ls -l), or run as the node's user"
        if self.is_local and "/" not in self.address:
            return "a control socket is named by its path, and a node on another machine is HOST:PORT"
        return "start one with `p2pfs-node -c FILE` (see --help), or give its address with --node or P2PFS_NODE"

    def _connect(self, deadline: Deadline, timeouts: ClientTimeouts) -> Connection:
        """Connect, retrying if rejected: a node limits new connections per address and second, and has a queue."""
        end = time.monotonic() + deadline.remaining_s()
        while True:
            try:
                wait_s = deadline.wait_s(CONNECT_TIMEOUT_S)
                return connect(self.address, self._tls(), wait_s, None, timeouts, threads=self.threads)
            except errors.TurnedAway:
                pause_s = deadline.wait_s(RETRY_DELAY_S)
                if time.monotonic() > end:
                    raise
                time.sleep(pause_s)

    def _tls(self) -> ssl.SSLContext | None:
        if self._tls_dir is None or self.is_local:
            return None
        # Import late, because importing `ssl` takes longer than a local command. Build a context for each connection,
        # because the certificate may have been replaced.
        from p2pfs.net.tls import client_context_from_dir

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
        super().__init__(pool.address, pool._tls_dir)
        self._pool = pool
        self._in_use: set[Connection] = set()
        self._is_aborted = False

    @contextlib.contextmanager
    def connection(self, deadline: Deadline) -> Iterator[Connection]:
        """Borrow a connection from the underlying pool. Raises Unreachable after `abort`."""
        with self._pool.connection(deadline) as connection:
            with self._lock:
                if self._is_aborted:
                    raise errors.Unreachable("the request was abandoned")
                self._in_use.add(connection)
            try:
                yield connection
            finally:
                with self._lock:  # otherwise `abort` could hit the connection's next user
                    self._in_use.discard(connection)

    def abort(self) -> None:
        """Abort all in-flight requests, so that the waiting threads get Unreachable immediately."""
        with self._lock:
            self._is_aborted = True
            for connection in self._in_use:
                connection.shutdown()
