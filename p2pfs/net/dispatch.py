"""Reads each request from a connection, authorizes it, calls its verb's handler and sends any error response."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping

from p2pfs import errors, metrics
from p2pfs.core.auth import rights
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net import connection_limits
from p2pfs.net.connection_limits import ConnectionLimiter
from p2pfs.net.framed_socket import Stream, TimeLimits
from p2pfs.net.handler_session import Session

log = logging.getLogger(__name__)

MESSAGE_WEIGHTS = {"HAVE": 1 / 3, "LOCATE": 1 / 3, "DISCARD": 1.0, "PIN": 2.0}
"""The relative cost of a message byte, charged against `connection_limits.MESSAGE_BYTES_PER_S`. Other control verbs
have weight 1, and all remaining verbs 0.
"""
RESPONSE_WEIGHT = 1 / 4
"""The weight of a response byte."""
PROBES = ("HELLO", "PING", "PINGREQ", "MEMBERS")
"""These messages have their own rate limit, because a member that answers a probe late is declared dead."""
RAFT = ("KEEP", "LEARN", "ENTER", "NEWEST")
RAFT_FACTOR = 64
"""These have their own rate limit, this many times as high, because every request for an object waits for them."""

Handler = Callable[[Session, Line], None]


class Dispatcher:
    """Dispatches the requests of all connections."""

    def __init__(self, handlers: Mapping[str, Handler], limiter: ConnectionLimiter, limits: TimeLimits) -> None:
        """`handlers` maps verb names to handlers."""
        self._handlers = handlers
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
            _check_caller(session, line)
            self._handle(session, line)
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
        stream.send(wire.format_error(error))
        if error.is_fatal or wire.VERBS[verb].streams_in:
            stream.linger()
            return False
        stream.skip(session.unread_bytes)
        return True

    def _handle(self, session: Session, line: Line) -> None:
        """Call the request's handler, after a delay if the member has exceeded its message rate."""
        peer, name = session.peer, line.verb.name
        weight = MESSAGE_WEIGHTS.get(name, float(line.verb.is_control)) if peer.kind == "member" else 0.0
        kind, factor = ("raft", RAFT_FACTOR) if name in RAFT else ("probes" if name in PROBES else "messages", 1)
        size = connection_limits.REQUEST_COST_BYTES + weight * line.length
        if weight and (wait_s := self._limiter.charge(peer, kind, size / factor)) > 0:
            time.sleep(wait_s)
        self._handlers[name](session, line)
        if weight:
            self._limiter.charge(peer, kind, RESPONSE_WEIGHT * session.sent_bytes / factor)


def _check_caller(session: Session, line: Line) -> None:
    # TLS checked the expiry only during the handshake, and a busy connection can stay open indefinitely.
    if time.time() > session.peer.expires:
        raise errors.IdentityRefused("the certificate has expired since the connection began")
    reason = rights.denial_reason(line.verb.needs, session.peer.rights)
    if reason is not None:
        raise errors.Forbidden(f"{line.verb.name} {reason}")
