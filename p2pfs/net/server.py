"""The server side: accepts connections and runs one task for each, which passes its requests to `net/dispatch.py`.

The caller injects how tasks are spawned: greenlets in the daemon, threads in tests. `net/connection_limits.py` limits
TCP connections. On the control socket, the accept loop acquires a slot before accepting, so excess clients wait in the
kernel's queue.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import ssl
import time
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from p2pfs import errors, metrics
from p2pfs.core.auth import rights
from p2pfs.core.auth.rights import Right
from p2pfs.core.protocol import wire
from p2pfs.net import listen, tls
from p2pfs.net.connection import Connection
from p2pfs.net.connection_limits import ConnectionLimiter, UnauthenticatedClient
from p2pfs.net.dispatch import Dispatcher, Handler
from p2pfs.net.session import Session
from p2pfs.net.stream import Limits, Stream
from p2pfs.net.tls import Party, Refusal

__all__ = ["Server", "Session"]

log = logging.getLogger(__name__)

CONTROL_SLOTS = 128
"""The limit on control socket connections. It is separate, so that an operator can connect when peers fill the node."""
ACCEPT_PAUSE_S = 0.1
MAX_ACCEPT_PAUSE_S = 5.0
REFUSING_S = 0.002
"""After spending this long on rejecting connections, the accept loop sleeps for twice as long. A flood thus costs at
most a third of a core. Rejecting more slowly would fill the accept queue, where legitimate peers wait too.
"""
DRAIN_STEP_S = 0.05


class Slots(Protocol):
    """A semaphore that suits the server's kind of task."""

    def acquire(self) -> Any:
        """Take a slot, waiting until one is free."""

    def release(self) -> Any:
        """Return a slot."""


Spawn = Callable[..., Any]
Context = Callable[[], ssl.SSLContext]


class _Door(NamedTuple):
    """A listening socket and its configuration."""

    listener: socket.socket
    context: Context | None
    """None for the control socket."""
    path: str = ""


class Server:
    """Owns the listeners and the connections accepted from them."""

    def __init__(
        self, spawn: Spawn, semaphore: Callable[[int], Slots], limits: Limits | None = None, max_connections: int = 512,
        refusal: Refusal = lambda party: None, supervise: Spawn | None = None,
    ) -> None:
        """`spawn(name, fn, *args)` starts a task, and `semaphore(count)` creates a semaphore for such tasks.

        `supervise` is like `spawn` but restarts a task that fails. It runs the accept loops. `refusal` is called before
        each request, because access can be withdrawn from an open connection. See `retire`.
        """
        self._spawn = spawn
        self._supervise = supervise or spawn
        self._limits = limits or Limits()
        self._refusal = refusal
        self._control_slots = semaphore(CONTROL_SLOTS)
        self._limiter = ConnectionLimiter(max_connections)
        self.know_members = self._limiter.know
        self._doors: list[_Door] = []
        self._sessions: dict[Session, Stream] = {}
        self.handlers: dict[str, Handler] = {}
        """The handlers, by verb."""
        self._dispatcher = Dispatcher(self.handlers, self._limiter, self._limits)
        self._is_draining = False
        self._control_role: Callable[[], str] = lambda: "read"

    # --- listening -----------------------------------------------------------------------------------

    def listen_tcp(self, address: str, context: Context) -> str:
        """Bind HOST:PORT and return the address with its actual port. Raises UsageError, Refused, Unready.

        `context` is called for each connection, so that a renewed certificate takes effect immediately.
        """
        listener, bound = listen.listen_tcp(address)
        self._doors.append(_Door(listener, context))
        return bound

    def listen_unix(self, path: str, mode: int, role: Callable[[], str] = lambda: "admin") -> None:
        """Bind the control socket with a file mode, replacing a stale socket file. Raises Refused.

        `role` returns the role of the users that the mode admits. Root and the node's own user have all rights.
        """
        self._control_role = role
        listener = listen.listen_unix(path, mode)
        self._doors.append(_Door(listener, None, path))

    def start(self, handlers: dict[str, Handler]) -> None:
        """Register the handlers and start accepting connections."""
        self.handlers.update(handlers)
        for door in self._doors:
            if door.context is None:
                self._supervise("accept-control", self._accept_control, door)
            else:
                self._supervise("accept-tcp", self._accept_tcp, door, door.context)

    def _accept_control(self, door: _Door) -> None:
        while not self._is_draining:
            self._control_slots.acquire()
            accepted = self._accept(door)
            if accepted is None:
                self._control_slots.release()
                return
            self._spawn("control", self._control, accepted[0])

    def _accept_tcp(self, door: _Door, context: Context) -> None:
        refused_s = 0.0
        while not self._is_draining and (accepted := self._accept(door)) is not None:
            begin = time.monotonic()
            if self._let_in(context, *accepted):
                continue
            refused_s += time.monotonic() - begin
            if refused_s > REFUSING_S:
                time.sleep(2 * refused_s)
                refused_s = 0.0

    def _let_in(self, context: Context, sock: socket.socket, address: Any) -> bool:
        """Admit a connection, or close it and return False. Never raises: a node that stops accepting looks alive."""
        try:
            stranger = self._limiter.admit(sock, address[0])
        except Exception:
            metrics.GREENLET_FAILURES.inc()
            log.exception("a connection from %s could not be accepted", address[0])
            stranger = None
        if stranger is None:
            sock.close()
            return False
        self._spawn("connection", self._connection, context, stranger, address)
        return True

    def _accept(self, door: _Door) -> tuple[socket.socket, Any] | None:
        """Accept the next connection, or return None when draining."""
        pause_s = ACCEPT_PAUSE_S
        while True:
            try:
                return door.listener.accept()
            except OSError as error:
                if self._is_draining:
                    return None
                # Running out of descriptors or memory is temporary, so back off instead of spinning.
                log.warning("cannot accept a connection: %s; trying again in %g s", error, pause_s)
                time.sleep(pause_s)
                pause_s = min(2 * pause_s, MAX_ACCEPT_PAUSE_S)

    # --- one connection ------------------------------------------------------------------------------

    def _control(self, sock: socket.socket) -> None:
        try:
            uid = listen.peer_uid(sock)
            is_own = uid in (0, os.geteuid())
            role = "admin" if is_own else self._control_role()
            party = Party(
                None, "local", f"the control socket, user {uid}", rights.ROLES[role] | Right.LOCAL,
                "" if is_own else role,
            )
            stream = Stream(sock, "a client at the control socket", self._timeouts(party), takes_descriptors=True)
            self._serve(stream, party)
        finally:
            self._control_slots.release()

    def _timeouts(self, party: Party) -> Limits:
        """Return the peer's timeouts. A user's reader may pause (`cat | less`); a member that does is unhealthy."""
        return self._limits if party.kind == "member" else self._limits._replace(taking_s=self._limits.idle_s)

    def _connection(self, context: Context, stranger: UnauthenticatedClient, address: Any) -> None:
        try:
            try:
                secure, party = self._authenticate(context, stranger, address)
            finally:
                self._limiter.forget(stranger)
            stream = Stream(secure, f"{party.kind} {party.id} at {party.address}", self._timeouts(party))
            try:
                self._check_welcome(party, address[0])
                with self._limiter.seat(party):
                    self._serve(stream, party)
            except (errors.Busy, errors.IdentityRefused) as error:
                self._turn_away(stream, error)
        except errors.IdentityRefused as error:
            self._limiter.refuse("handshake", address[0], str(error))
        except OSError as error:
            log.debug("%s disconnected before it was served: %s", address, error)
        finally:
            stranger.sock.close()

    def _authenticate(
        self, context: Context, stranger: UnauthenticatedClient, address: Any
    ) -> tuple[ssl.SSLSocket, Party]:
        secure = stranger.put_in(lambda plain: tls.prepare(plain, context()))
        tls.accept(secure, f"{address[0]}:{address[1]}", self._limits.handshake_s)
        return secure, tls.party_of(secure)

    def _check_welcome(self, party: Party, host: str) -> None:
        if (why := self._refusal(party)) is not None:
            self._limiter.refuse("unwelcome", host, why)
            raise errors.IdentityRefused(why)

    def _why_not(self, party: Party) -> str | None:
        """Return why a connected peer may make no more requests, or None if it may."""
        if party.kind == "local" and party.issuer not in ("", self._control_role()):
            return "users of the control socket now have a different role"
        return self._refusal(party)

    @staticmethod
    def _turn_away(stream: Stream, error: errors.P2pfsError) -> None:
        """Send the error and close the connection."""
        with contextlib.suppress(errors.P2pfsError):
            stream.send(wire.format_error(error))
        stream.linger()
        stream.close()

    def _serve(self, stream: Stream, party: Party) -> None:
        session = Session(stream, party)
        self._sessions[session] = stream
        metrics.CONNECTIONS.inc()
        try:
            while not self._is_draining and self._why_not(party) is None:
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
        stream, secure = connection.parts
        assert secure is not None, "members must use TLS"
        party = tls.party_of(secure)
        stream.limits = self._timeouts(party)
        self._serve(stream, party)

    # --- shutdown ------------------------------------------------------------------------------------

    def retire(self, at_once: bool = False) -> int:
        """End the connections that a change to `refusal` or the local role no longer allows, and return their count.

        Idle connections are closed now. Busy ones finish their current request first, unless `at_once` is set.
        """
        count = 0
        for session, stream in list(self._sessions.items()):
            if (why := self._why_not(session.party)) is not None:
                log.info("%s is no longer served: %s", stream.peer_name, why)
                count += 1
                if at_once or not session.is_busy:
                    stream.close()
        return count

    def drain(self, grace_s: float) -> None:
        """Stop accepting, close idle connections, give running requests `grace_s` to finish, then close the rest.

        Reverse-dialled connections stay open until the end, because running requests may need them.
        """
        self._stop_accepting()
        end = time.monotonic() + grace_s
        while time.monotonic() < end:
            waited_for = [(session, stream) for session, stream in list(self._sessions.items()) if not session.is_lent]
            if not waited_for:
                break
            for session, stream in waited_for:
                if not session.is_busy:
                    stream.close()
            time.sleep(DRAIN_STEP_S)
        self.close()

    def _stop_accepting(self) -> None:
        self._is_draining = True
        doors, self._doors = self._doors, []
        for door in doors:
            # Only shutdown wakes a thread that is blocked in accept.
            with contextlib.suppress(OSError):
                door.listener.shutdown(socket.SHUT_RDWR)
            door.listener.close()
            if door.path:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(door.path)

    def close(self) -> None:
        """Close all listeners and connections immediately."""
        self._stop_accepting()
        for stream in list(self._sessions.values()):
            stream.close()
