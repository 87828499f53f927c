"""The server side: accepts connections, and on each reads requests, authorizes them and calls their handlers.

The caller injects how tasks are spawned: greenlets in the daemon, threads in tests. `net/connection_limits.py` limits
TCP connections. Those of the control socket are shared fairly among processes, so that an operator is always admitted.
"""

import contextlib
import logging
import os
import resource
import socket
import ssl
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from p2pfs import errors, metrics
from p2pfs.base.fair_share import FairShare
from p2pfs.net import connection_limits, listen, tls
from p2pfs.net.bulk_tls import BodyThreads
from p2pfs.net.client_connection import Connection
from p2pfs.net.connection_limits import ConnectionLimiter, UnauthenticatedClient
from p2pfs.net.framed_socket import Stream
from p2pfs.net.handler_session import Handler, Session
from p2pfs.net.timeouts import TimeLimits
from p2pfs.net.tls import PeerFilter, PeerIdentity
from p2pfs.protocol import rights, wire
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import AnyVerb
from p2pfs.protocol.wire import Line

RESPONSE_WEIGHT = 1 / 4
"""Like `Verb.weight`, for a byte of the response."""

__all__ = ["Server", "Session"]

log = logging.getLogger(__name__)

CONTROL_SLOTS = 16384
"""The limit on control socket connections. It is separate, so that an operator can connect when peers fill the node."""
MIN_CONTROL_SLOTS = 144
FILES_PER_CONTROL_SLOT = 4
"""A transfer has its connection, an HTTP client's socket and up to two spool files."""
MAX_REJECTING = 64
"""Beyond this many connections that are being told BUSY, further ones are just closed."""
ACCEPT_PAUSE_S = 0.1
MAX_ACCEPT_PAUSE_S = 5.0
REJECT_BUDGET_S = 0.002
"""After spending this long on rejecting connections, the accept loop sleeps for twice as long. A flood thus costs at
most a third of a core. Rejecting more slowly would fill the accept queue, where legitimate peers wait too.
"""
DRAIN_STEP_S = 0.05

Spawn = Callable[..., Any]
Context = Callable[[], ssl.SSLContext]


class Dispatcher:
    """Dispatches the requests of all connections."""

    def __init__(
        self, handlers: Mapping[str, Handler], limited_handlers: Mapping[str, Handler], limiter: ConnectionLimiter,
        limits: TimeLimits,
    ) -> None:
        """Both map verb names to handlers."""
        self._handlers = handlers
        self._limited_handlers = limited_handlers
        self._limiter = limiter
        self._limits = limits

    def serve_one(self, session: Session, stream: Stream) -> bool:
        """Serve one request. Return False if the client closed the connection or it is out of sync."""
        verb, outcome = "?", "OK"
        session.begin()
        started = 0.0
        try:
            text = stream.read_line(self._limits.idle_s)
            if not text:
                return False
            session.is_busy, started = True, time.monotonic()
            line = wire.parse_request(text)
            verb = line.verb.name
            session.traffic = metrics.traffic(session.peer.kind, verb)
            session.unread_bytes = line.length
            self._handle(session, line, self._authorized_handler(session.peer, line.verb))
            if not session.has_replied:
                raise RuntimeError(f"the handler of {verb} sent no response")
            return not (session.unread_bytes or session.owed_bytes)
        except errors.P2pfsError as error:
            outcome = error.token
            return self._send_error(session, stream, error, verb)
        except Exception as error:
            outcome = errors.InternalError.token
            log.exception("%s from %s failed", verb, stream.peer_name)
            failure = errors.InternalError(f"{verb} failed: {error!r}; see the node's log")
            return self._send_error(session, stream, failure, verb)
        finally:
            if session.is_busy:
                session.is_busy = False
                metrics.requests(verb, outcome).inc()
                session.traffic.observe(time.monotonic() - started)

    def _send_error(self, session: Session, stream: Stream, error: errors.P2pfsError, verb: str) -> bool:
        """Send an ERR line. Return False if the connection cannot continue afterwards."""
        log.debug("%s from %s: %s: %s", verb, stream.peer_name, error.token, error)
        if session.has_replied or session.owed_bytes or stream.is_gone:
            return False
        if isinstance(error, errors.DeadlinePassed) and not session.is_busy:
            return False  # an idle connection, or an incomplete line
        stream.close_descriptors()  # or the next request would take them for its own
        stream.send(wire.format_error(error))
        if error.is_fatal or wire.VERBS[verb].streams_in:
            stream.linger()
            return False
        stream.skip(session.unread_bytes)
        return True

    def _handle(self, session: Session, line: Line, handler: Handler) -> None:
        """Call the request's handler, after a delay if the member has exceeded its message rate."""
        peer, (kind, factor) = session.peer, line.verb.budget
        weight = line.verb.weight if peer.kind == "member" else 0.0
        size = connection_limits.REQUEST_COST_BYTES + weight * line.length
        if weight and (wait_s := self._limiter.charge(peer, kind, size / factor)) > 0:
            time.sleep(wait_s)
        handler(session, line)
        if weight:
            self._limiter.charge(peer, kind, RESPONSE_WEIGHT * session.sent_bytes / factor)

    def _authorized_handler(self, peer: PeerIdentity, verb: AnyVerb) -> Handler:
        # TLS checked the expiry only during the handshake, and a busy connection can stay open indefinitely.
        if time.time() > peer.expires:
            raise errors.IdentityRefused("the certificate has expired since the connection began")
        if (reason := rights.denial_reason(verb.needs, peer.rights)) is None:
            return self._handlers[verb.name]
        if peer.limit and (reason := rights.denial_reason(verb.needs, peer.rights | rights.ROLES["admin"])) is None:
            if verb.name in self._limited_handlers:
                return self._limited_handlers[verb.name]
            raise errors.Forbidden(f"this needs a certificate with a role; with yours, you may only {peer.limit}")
        raise errors.Forbidden(f"{verb.name} {reason}")


def control_slots(max_connections: int) -> int:
    """Return the number of control socket connections for which this process may open enough files."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[0] - 2 * max_connections
    return min(CONTROL_SLOTS, max(MIN_CONTROL_SLOTS, files // FILES_PER_CONTROL_SLOT))


class _Endpoint(NamedTuple):
    """A listening socket and its configuration."""

    listener: socket.socket
    context: Context | None
    """None for the control socket."""
    path: str = ""


class Server:
    """Owns the listeners and the connections accepted from them."""

    def __init__(
        self, spawn: Spawn, limits: TimeLimits | None = None,
        max_connections: int = 512, peer_filter: PeerFilter = lambda peer: None, supervise: Spawn | None = None,
        threads: BodyThreads | None = None,
    ) -> None:
        """`spawn(name, fn, *args)` starts a task.

        `supervise` is like `spawn` but restarts a task that fails. It runs the accept loops. `peer_filter` is called
        before each request, because access can be withdrawn from an open connection. See `close_disallowed`.
        """
        self._spawn = spawn
        self._threads = threads
        self._supervise = supervise or spawn
        self._limits = limits or TimeLimits()
        self._peer_filter = peer_filter
        self._control_slots = FairShare(control_slots(max_connections))
        self._control_lock = threading.Lock()
        self._rejecting: set[Stream] = set()
        self._limiter = ConnectionLimiter(max_connections)
        self.set_members = self._limiter.set_members
        self._endpoints: list[_Endpoint] = []
        self._sessions: dict[Session, Stream] = {}
        self.handlers: dict[str, Handler] = {}
        """The handlers, by verb."""
        self.limited_handlers: dict[str, Handler] = {}
        """Those for a limited caller who lacks the rights of a verb. Any other verb is refused."""
        self._dispatcher = Dispatcher(self.handlers, self.limited_handlers, self._limiter, self._limits)
        self._is_draining = False
        self._control_role: Callable[[], str] = lambda: "read"
        self.accept_error = ""
        """Why the last attempt to accept a connection failed, if it did."""

    # --- listening -----------------------------------------------------------------------------------

    def listen_tcp(self, address: str, context: Context, same_host: str = "") -> str:
        """Bind HOST:PORT and return the address with its actual port. Raises UsageError, Refused, Unready.

        `context` is called for each connection, so that a renewed certificate takes effect immediately.
        `same_host` is as for `listen.listen_tcp`.
        """
        listener, bound = listen.listen_tcp(address, same_host=same_host)
        self._endpoints.append(_Endpoint(listener, context))
        return bound

    def listen_unix(self, path: str, mode: int, role: Callable[[], str] = lambda: "admin") -> None:
        """Bind the control socket with a file mode, replacing a stale socket file. Raises Refused.

        `role` returns the role of the users that the mode admits. Root and the node's own user have all rights.
        """
        self._control_role = role
        listener = listen.listen_unix(path, mode)
        self._endpoints.append(_Endpoint(listener, None, path))

    def has_lost_address(self) -> bool:
        """Return whether this machine no longer has the address of a TCP listener."""
        return any(listen.has_lost_address(it.listener) for it in self._endpoints if it.context)

    def start(self, handlers: dict[str, Handler]) -> None:
        """Register the handlers and start accepting connections."""
        self.handlers.update(handlers)
        for endpoint in self._endpoints:
            if endpoint.context is None:
                self._supervise("accept-control", self._accept_control, endpoint)
            else:
                self._supervise("accept-tcp", self._accept_tcp, endpoint, endpoint.context)

    def _accept_control(self, endpoint: _Endpoint) -> None:
        while not self._is_draining and (accepted := self._accept(endpoint)) is not None:
            sock, pid = accepted[0], listen.peer_pid(accepted[0])
            with self._control_lock:
                is_admitted = self._control_slots.try_acquire(pid)
            if is_admitted:
                self._spawn("control", self._serve_control, sock, pid)
                continue
            reason = f"process {pid} has its share of the control socket's connections"
            self._limiter.record_rejection("control", "the control socket", reason)
            if len(self._rejecting) < MAX_REJECTING:
                self._rejecting.add(stream := Stream(sock, f"process {pid}", self._limits))
                self._spawn("control", self._reject, stream, errors.Busy(reason))
            else:
                sock.close()
            time.sleep(0)

    def _accept_tcp(self, endpoint: _Endpoint, context: Context) -> None:
        rejecting_s = 0.0
        while not self._is_draining and (accepted := self._accept(endpoint)) is not None:
            started = time.monotonic()
            if self._admit(context, *accepted):
                continue
            rejecting_s += time.monotonic() - started
            if rejecting_s > REJECT_BUDGET_S:
                time.sleep(2 * rejecting_s)
                rejecting_s = 0.0

    def _admit(self, context: Context, sock: socket.socket, address: Any) -> bool:
        """Admit a connection, or close it and return False. Never raises: a node that stops accepting looks alive."""
        try:
            client = self._limiter.admit(sock, address[0])
        except Exception:
            metrics.GREENLET_FAILURES.inc()
            log.exception("a connection from %s could not be accepted", address[0])
            client = None
        if client is None:
            sock.close()
            return False
        self._spawn("connection", self._serve_tcp, context, client, address)
        return True

    def _accept(self, endpoint: _Endpoint) -> tuple[socket.socket, Any] | None:
        """Accept the next connection, or return None when draining."""
        pause_s = ACCEPT_PAUSE_S
        while True:
            try:
                self.accept_error = ""
                return endpoint.listener.accept()
            except OSError as error:
                if self._is_draining:
                    return None
                # Running out of descriptors or memory is temporary, so back off instead of spinning.
                log.warning("cannot accept a connection: %s; trying again in %g s", error, pause_s)
                self.accept_error = error.strerror or str(error)
                time.sleep(pause_s)
                pause_s = min(2 * pause_s, MAX_ACCEPT_PAUSE_S)

    # --- one connection ------------------------------------------------------------------------------

    def _serve_control(self, sock: socket.socket, pid: int) -> None:
        try:
            uid = listen.peer_uid(sock)
            is_own = uid in (0, os.geteuid())
            role = "admin" if is_own else self._control_role()
            peer = PeerIdentity(
                None, "local", f"the control socket, user {uid}", rights.ROLES[role] | Right.LOCAL,
                "" if is_own else role, uid=uid,
            )
            name = "a client at the control socket"
            self._serve(Stream(sock, name, self._timeouts(peer), takes_descriptors=True, threads=self._threads), peer)
        finally:
            with self._control_lock:
                self._control_slots.release(pid)

    def _timeouts(self, peer: PeerIdentity) -> TimeLimits:
        """Return the peer's timeouts. A user's reader may pause (`cat | less`); a member that does is unhealthy."""
        return self._limits if peer.kind == "member" else self._limits._replace(send_stall_s=self._limits.idle_s)

    def _serve_tcp(self, context: Context, client: UnauthenticatedClient, address: Any) -> None:
        try:
            try:
                tls_sock, peer = self._authenticate(context, client, address)
            finally:
                self._limiter.forget(client)
            name = f"{peer.kind} {peer.id} at {peer.address}"
            stream = Stream(tls_sock, name, self._timeouts(peer), threads=self._threads)
            try:
                self._check_allowed(peer, address[0])
                with self._limiter.slot(peer):
                    self._serve(stream, peer)
            except (errors.Busy, errors.IdentityRefused) as error:
                self._reject(stream, error)
        except errors.IdentityRefused as error:
            self._limiter.record_rejection("handshake", address[0], str(error))
        except OSError as error:
            log.debug("%s disconnected before it was served: %s", address, error)
        finally:
            client.sock.close()

    def _authenticate(
        self, context: Context, client: UnauthenticatedClient, address: Any
    ) -> tuple[ssl.SSLSocket, PeerIdentity]:
        tls_sock = client.wrap_socket(lambda plain: tls.prepare(plain, context()))
        tls.accept(tls_sock, f"{address[0]}:{address[1]}", self._limits.handshake_s)
        return tls_sock, tls.identify_peer(tls_sock)

    def _check_allowed(self, peer: PeerIdentity, host: str) -> None:
        if (reason := self._peer_filter(peer)) is not None:
            self._limiter.record_rejection("unwelcome", host, reason)
            raise errors.IdentityRefused(reason)

    def _denial_reason(self, peer: PeerIdentity) -> str | None:
        """Return why a connected peer may make no more requests, or None if it may."""
        if peer.kind == "local" and peer.issuer not in ("", self._control_role()):
            return "users of the control socket now have a different role"
        return self._peer_filter(peer)

    def _reject(self, stream: Stream, error: errors.P2pfsError) -> None:
        """Send the error and close the connection."""
        with contextlib.suppress(errors.P2pfsError):
            stream.send(wire.format_error(error))
        stream.linger()
        stream.close()
        self._rejecting.discard(stream)

    def _serve(self, stream: Stream, peer: PeerIdentity) -> None:
        session = Session(stream, peer)
        self._sessions[session] = stream
        metrics.CONNECTIONS.inc()
        try:
            while not self._is_draining and self._denial_reason(peer) is None:
                if not self._dispatcher.serve_one(session, stream):
                    break
        except errors.P2pfsError as error:
            log.debug("the connection ended: %s", error)
        finally:
            metrics.CONNECTIONS.dec()
            del self._sessions[session]
            stream.close()

    def serve_dialled(self, connection: Connection) -> None:
        """Serve requests on a connection that this node dialled (reverse dial). Raises IdentityRefused."""
        stream, tls_sock = connection.parts
        assert tls_sock is not None, "members must use TLS"
        peer = tls.identify_peer(tls_sock)
        stream.limits = self._timeouts(peer)
        self._serve(stream, peer)

    # --- shutdown ------------------------------------------------------------------------------------

    def close_disallowed(self, force: bool = False) -> int:
        """End the connections that a change to `peer_filter` or the local role no longer allows, and return their
        count.

        Idle connections are closed now. Busy ones finish their current request first, unless `force` is set.
        """
        count = 0
        for session, stream in list(self._sessions.items()):
            if (reason := self._denial_reason(session.peer)) is not None:
                log.info("%s was disconnected: %s", stream.peer_name, reason)
                count += 1
                if force or not session.is_busy:
                    stream.close()
        return count

    def drain(self, grace_s: float) -> None:
        """Stop accepting, close idle connections, give running requests `grace_s` to finish, then close the rest.

        Reverse-dialled connections stay open until the end, because running requests may need them.
        """
        self._stop_accepting()
        deadline = time.monotonic() + grace_s
        while time.monotonic() < deadline:
            pending = [(session, stream) for session, stream in list(self._sessions.items()) if not session.is_reversed]
            if not pending:
                break
            for session, stream in pending:
                if not session.is_busy:
                    stream.close()
            time.sleep(DRAIN_STEP_S)
        self.close()

    def _stop_accepting(self) -> None:
        self._is_draining = True
        endpoints, self._endpoints = self._endpoints, []
        for endpoint in endpoints:
            # Only shutdown wakes a thread that is blocked in accept.
            with contextlib.suppress(OSError):
                endpoint.listener.shutdown(socket.SHUT_RDWR)
            endpoint.listener.close()
            if endpoint.path:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(endpoint.path)

    def close(self) -> None:
        """Close all listeners and connections immediately."""
        self._stop_accepting()
        for stream in list(self._sessions.values()):
            stream.close()
