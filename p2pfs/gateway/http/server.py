"""The gateways' HTTP/1.1 WSGI server, with one greenlet per connection.

Body timeouts apply to inactivity, not to total duration, and a rejected request never desynchronizes the connection.

gevent.pywsgi takes twice as long for a small response and needs patches in seven places. An ASGI server would add a
second runtime.
"""

import contextlib
import functools
import itertools
import logging
import re
import socket
import ssl
import struct
import sys
import time
from collections.abc import Callable, Iterable
from ipaddress import ip_address
from typing import Any
from urllib.parse import quote, unquote_to_bytes
from wsgiref.types import WSGIEnvironment

from werkzeug.http import http_date

from p2pfs import errors, green
from p2pfs.base.fair_share import FairShare
from p2pfs.gateway.http import memory_admission, metrics
from p2pfs.gateway.http.access_log import ACCESS_LOG
from p2pfs.gateway.http.body import SMALL_BYTES, Body
from p2pfs.gateway.http.parser import READ_BYTES, Head, RequestReader, TargetTooLong
from p2pfs.gateway.http.proxies import TLS_VERSION, Proxies
from p2pfs.gateway.http.streaming import RangeBody, send
from p2pfs.gateway.http.threads_and_buffers import SPOOL
from p2pfs.net.connection_limits import host_key
from p2pfs.net.pacing import sending
from p2pfs.net.pacing.hold_timeout import HoldTimeout
from p2pfs.net.pacing.sending import PacedSender
from p2pfs.net.pacing.spool import Backlog
from p2pfs.net.socket_sink import SocketSink, limit_unsent
from p2pfs.net.tls_sockets import isolated
from p2pfs.shares import share_links

log = logging.getLogger(__name__)

IDLE_S = 75.0
"""The keep-alive timeout, until the first byte of the next request."""
HANDSHAKE_S = 10.0
GRACE_S = 10.0
"""How long in-flight requests may run on when the node stops."""
MAX_REQUESTS = 4096
"""The number of requests in progress, which the clients' addresses share fairly. Further ones get 503."""
MAX_CONNECTIONS = 8192
"""At this number, the connection that has waited longest for a request is closed."""
KEEPALIVE = {socket.TCP_KEEPIDLE: 60, socket.TCP_KEEPINTVL: 10, socket.TCP_KEEPCNT: 6}
"""TCP's probes find a client that has vanished long before its pause would count as a stall."""
REFUSAL = "p2pfs.refusal"
"""The WSGI environ key for the error with which the request has to be refused. See `refuse_overload`."""
LINGER_S = 2.0
"""How long incoming data is discarded before closing, so that the client can still read the response."""
ACCEPT_PAUSE_S = 0.1
"""The pause after accept() fails, for example because file descriptors have run out."""
FIELDS = "p2pfs.fields"
"""The WSGI environ key for all request headers. The standard keys omit headers with an underscore in their name."""
_ERROR_TEMPLATE = "HTTP/1.1 {}\r\nContent-Type: text/plain\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{}\n"
_ONLY_HTTPS = "This port serves only HTTPS: put https:// before its address."
_TLS_HANDSHAKE = b"\x16"
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_IPV4_MAPPED = re.compile(r"^::ffff:(?=\d+\.)")  # how a listener on [::] sees clients with IPv4
_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")

Headers = list[tuple[str, str]]
Application = Callable[[WSGIEnvironment, Callable[..., Any]], Iterable[bytes]]
_party = functools.lru_cache(1024)(host_key)


def refuse_overload(environ: WSGIEnvironment) -> None:
    """Raise Busy if the client has its share of requests. An application calls this first, and responds with 503.

    If its body fails before the first byte, the application is called again, and this raises Unready.
    """
    if REFUSAL in environ:
        raise environ.pop(REFUSAL)


class HttpServer:
    """Serves a WSGI application on a listening socket."""

    def __init__(self, listener: socket.socket, application: Application, tls: ssl.SSLContext | None = None) -> None:
        self.application = application
        self.idle: dict[socket.socket, None] = {}
        """The connections that have no request in flight, oldest first."""
        self.requests = FairShare(MAX_REQUESTS)
        self.is_draining = False
        self.accept_error = ""
        """Why the last attempt to accept a connection failed, if it did."""
        self.changes = green.Signal()
        """Notified after each attempt to accept a connection."""
        self.proxies = Proxies()
        self._listener = listener
        self.tls = tls
        """It may be replaced, for the connections that follow."""
        self.is_plain_on_loopback = False
        """Whether programs on this machine may do without TLS, as health checks and proxies do."""
        self._group = green.Group("http")
        self._slots = green.Semaphore(MAX_CONNECTIONS)
        limit_unsent(listener)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in KEEPALIVE.items():
            listener.setsockopt(socket.IPPROTO_TCP, option, value)
        host, port = listener.getsockname()[:2]
        self.environ = {
            "SERVER_NAME": host, "SERVER_PORT": str(port), "SCRIPT_NAME": "", "wsgi.version": (1, 0),
            "wsgi.errors": sys.stderr,
            "wsgi.multithread": False, "wsgi.multiprocess": False, "wsgi.run_once": False,
            "wsgi.input_terminated": True,
        }
        """The WSGI environ entries that are the same for every request."""

    @property
    def has_connections(self) -> bool:
        """Whether any client is connected."""
        return self._slots.counter < MAX_CONNECTIONS

    def start(self) -> None:
        """Start accepting connections in the background."""
        self._accepting = self._group.supervise("accept", self._accept)

    def _accept(self) -> None:
        while True:
            try:
                self.accept_error = ""
                sock, address = self._listener.accept()
            except OSError as error:
                self.accept_error = error.strerror or str(error)
                log.warning("cannot accept a connection: %s", error)
                self._close_idle(1)
                self.changes.notify()
                green.sleep(ACCEPT_PAUSE_S)
                continue
            self.changes.notify()
            while self._slots.locked():
                self._close_idle(1)
                self._slots.wait(ACCEPT_PAUSE_S)
            self._slots.acquire()
            self._group.spawn("connection", self._serve, sock, address)
            green.sleep(0)  # give existing connections priority over new ones

    def _close_idle(self, count: int) -> None:
        for sock in list(itertools.islice(self.idle, count)):
            del self.idle[sock]
            with contextlib.suppress(OSError):
                socket.socket.shutdown(sock, socket.SHUT_RDWR)  # SSLSocket's own would drop TLS under its reader

    def _begins_tls(self, sock: socket.socket) -> bool:
        """The simulator overrides this."""
        return sock.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE

    def _serve(self, sock: socket.socket, address: Any) -> None:
        try:
            tls_version = ""
            if self.tls is not None:
                sock.settimeout(HANDSHAKE_S)
                if self._begins_tls(sock):
                    sock = self.tls.wrap_socket(sock, server_side=True)
                    tls_version = (sock.version() or "").removeprefix("TLSv")
                elif not (self.is_plain_on_loopback and ip_address(_IPV4_MAPPED.sub("", address[0])).is_loopback):
                    return HttpConnection(self, sock, address).refuse("400 Bad Request", _ONLY_HTTPS)
            HttpConnection(self, sock, address, tls_version).run()
        except OSError as error:
            log.debug("%s disconnected: %s", address, error)
        finally:
            sock.close()
            self._slots.release()

    def drain(self) -> None:
        """Stop accepting connections and wait up to GRACE_S for in-flight requests."""
        self.is_draining = True
        self._accepting.kill()
        self._listener.close()
        self._close_idle(len(self.idle))
        self._group.join(GRACE_S)
        self._group.close()


class HttpConnection:
    """Handles the requests of one connection in sequence, until either side closes it."""

    def __init__(self, server: HttpServer, sock: socket.socket, address: Any, tls_version: str = "") -> None:
        self._server = server
        self._sock = sock
        self._reader = RequestReader(sock)
        self._client = _IPV4_MAPPED.sub("", address[0]) if address else ""
        self._tls_version = tls_version
        self._is_cut_off = False
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def run(self) -> None:
        """Serve requests until the connection ends. Raises OSError."""
        with contextlib.suppress(TimeoutError):
            while self._while_idle(self._reader.wait, IDLE_S) and self._handle_request():
                pass
        # The kernel soon gives up on a slow reader of a closed socket.
        if not self._is_cut_off and SocketSink(self._sock).unsent_bytes():
            self._while_idle(self._linger, sending.STALL_S)

    def refuse(self, status: str, reason: str) -> None:
        """Send an error as the last response. Raises OSError."""
        send(self._sock, _ERROR_TEMPLATE.format(status, len(reason) + 1, reason).encode("ascii", "replace"))
        self._linger(LINGER_S)

    def _while_idle(self, wait: Callable[[float], object], seconds: float) -> bool:
        idle = self._server.idle
        idle[self._sock] = None
        try:
            return not self._server.is_draining and bool(wait(seconds))
        finally:
            idle.pop(self._sock, None)

    def _handle_request(self) -> bool:
        """Handle one request. Return False if the connection must be closed."""
        started = time.monotonic()
        try:
            head = self._reader.read_head()
            body = Body(self._reader, head)
        except OSError:
            ACCESS_LOG.record(self._server.environ, self._client, started, aborted=True)
            raise
        except ValueError as error:
            log.debug("%s sent a malformed request: %s", self._client, share_links.redacted(str(error)))
            status = "414 URI Too Long" if isinstance(error, TargetTooLong) else "400 Bad Request"
            ACCESS_LOG.record(
                self._server.environ, self._client, started, status=int(status[:3]), error="MalformedRequest"
            )
            self.refuse(status, str(error))
            return False
        environ = self._environ(head, body)
        writer = ResponseWriter(self._sock, head, body, functools.partial(memory_admission.release, environ))
        party = _party(environ["REMOTE_ADDR"] or self._client)
        if is_refused := not self._server.requests.try_acquire(party):
            environ[REFUSAL] = errors.Busy("too many requests are in progress, and this address has its share of them")
            writer.must_close = True
        try:
            self._respond(environ, writer, started)
        except BaseException as error:
            writer.fail(error)
            self._is_cut_off = writer.is_cut_off
            if not isinstance(error, Exception):
                raise
        finally:
            memory_admission.end(environ)
            if not is_refused:
                self._server.requests.release(party)
            metrics.record_sent(environ, writer.sent)
            if outcome := environ.get(metrics.S3_KEY):
                metrics.record_s3(outcome, body.received, writer.body_bytes, writer.is_cut_off)
            log.debug("%s: %s", self._client, writer)
            if ACCESS_LOG.is_on:
                ACCESS_LOG.record(
                    environ, self._client, started, bytes_in=body.received, status=writer.status_code,
                    bytes_out=writer.body_bytes, aborted=writer.is_cut_off or None,
                )
        if not writer.must_close:
            if body.is_eof:
                return True
            with contextlib.suppress(ValueError):
                body.read()
                return True
        if not body.can_drain:
            self._linger(LINGER_S)
        return False

    def _respond(self, environ: WSGIEnvironment, writer: ResponseWriter, started: float) -> None:
        try:
            writer.write(self._call_application(environ, writer, started))
        except errors.P2pfsError as error:
            if not writer.is_pending:
                raise
            log.warning("%s: the content cannot be read: %s", writer, error)  # it may name blocks and members
            environ[REFUSAL] = errors.Unavailable("the content cannot be read at the moment; try again later")
            writer.write(self._call_application(environ, writer, started))

    def _call_application(self, environ: WSGIEnvironment, writer: ResponseWriter, started: float) -> Iterable[bytes]:
        result = self._server.application(environ, writer.start)
        if ACCESS_LOG.is_on:
            ACCESS_LOG.record_other_lines(environ, self._client, started, writer.status_code)
        return result

    def _environ(self, head: Head, body: Body) -> WSGIEnvironment:
        """Build the WSGI environ, adding the raw request target (RAW_URI) and the headers by their real names (FIELDS).
        """
        path, _, query = head.target.partition("?")
        environ = {
            **self._server.environ, "REQUEST_METHOD": head.method, "SERVER_PROTOCOL": f"HTTP/{head.version}",
            "PATH_INFO": unquote_to_bytes(path).decode("latin-1") if "%" in path else path, "QUERY_STRING": query,
            "RAW_URI": head.target, FIELDS: head.fields, "wsgi.input": body, TLS_VERSION: self._tls_version,
            "wsgi.url_scheme": "https" if self._tls_version else "http",
            **self._server.proxies.origin(self._client, head.fields),
        }
        for name, value in head.fields.items():
            if key := _wsgi_key(name):
                environ[key] = value
        return environ

    def _linger(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        with contextlib.suppress(OSError, ValueError):
            self._sock.shutdown(socket.SHUT_WR)
            while (left_s := deadline - time.monotonic()) > 0:
                self._sock.settimeout(left_s)
                if not self._sock.recv(READ_BYTES):
                    return


class ResponseWriter:
    """Writes the response to one request."""

    def __init__(self, sock: socket.socket, head: Head, body: Body, end_turn: Callable[[], object] = bool) -> None:
        """`end_turn` is called before any long wait for the client, but after a document has left the memory."""
        self._end_turn = end_turn
        self._sock = sock
        self._head = head
        self._body = body
        self._pending_head = b""
        """The status line and headers, until they are sent."""
        self._has_body = self._is_chunked = self._has_started = False
        self._status = self._length = ""
        self.must_close = head.wants_close
        self.sent = 0
        """The number of bytes sent so far."""
        self.head_bytes = 0
        self.is_cut_off = False

    def start(self, status: str, headers: Headers, exc_info: Any = None) -> None:
        """Prepare the status line and headers. This is WSGI's `start_response`."""
        names, values = zip(*headers, strict=True) if headers else ((), ())
        template, positions = _header_template(names)
        if not ((text := "".join(values)).isascii() and text.isprintable()):
            values = tuple(map(_field_value, values))
        self._status, self._is_chunked = status, False
        self._length = values[positions["content-length"]] if "content-length" in positions else ""
        self._has_body = self._head.method != "HEAD" and not status.startswith(("1", "204", "304"))
        lines = [f"HTTP/1.1 {status}{template % values}"]
        if "date" not in positions:
            lines.append(f"Date: {_date(int(time.time()))}")
        if self._has_body and not self._length:
            self._is_chunked = self._head.version == "1.1"
            self.must_close |= not self._is_chunked
            lines += ["Transfer-Encoding: chunked"] * self._is_chunked
        if not self._body.can_drain:  # too much is left to drain, so the client has to reconnect
            self.must_close = True
        if self.must_close or self._head.version == "1.0":
            lines.append(f"Connection: {'close' if self.must_close else 'keep-alive'}")
        self._pending_head = "\r\n".join([*lines, "\r\n"]).encode("latin-1")

    @property
    def is_pending(self) -> bool:
        """Whether there is a response of which nothing was sent, so that another can replace it."""
        return bool(self._status) and not self._has_started

    @property
    def body_bytes(self) -> int:
        """How much of the body was sent."""
        return max(0, self.sent - self.head_bytes)

    def write(self, result: Iterable[bytes]) -> None:
        """Send the application's response. Raises OSError, Busy and whatever the application raises."""
        rest = self._write_or_begin(result)
        del result  # or a document would stay in memory beside its backlog
        if rest:
            sender = PacedSender(SocketSink(self._sock), SPOOL)
            with contextlib.closing(Backlog(SPOOL)) as backlog:
                backlog.append(rest)
                del rest
                self._end_turn()
                try:
                    sender.drain(backlog)
                finally:
                    self.sent += sender.sent

    def _write_or_begin(self, result: Iterable[bytes]) -> memoryview | None:
        """Send the response, but return the rest of a large document if the client is slow."""
        try:
            if isinstance(result, RangeBody) and self._has_body:
                self._end_turn()
                result.head, size = self._pending_head, len(self._pending_head)
                try:
                    result.send_to(self._sock)
                finally:
                    if not result.head:
                        self._pending_head, self._has_started, self.head_bytes = b"", True, size
                        self.sent += size + result.sent
                return None
            return self._write_chunks(result if self._has_body else ())
        finally:
            if (close := getattr(result, "close", None)) is not None:
                close()

    def _write_chunks(self, chunks: Iterable[bytes]) -> memoryview | None:
        for chunk in chunks:
            if len(chunk) > SMALL_BYTES and self._length == str(len(chunk)):
                return self._send_while_fast(chunk)
            if chunk:
                self._send(b"%x\r\n%b\r\n" % (len(chunk), chunk) if self._is_chunked else chunk)
        if self._is_chunked or self._pending_head:
            self._send(b"0\r\n\r\n" if self._is_chunked else b"")
        return None

    def _send_while_fast(self, document: bytes) -> memoryview:
        """Return what is left when the client has been waited for a moment in all. That may include the headers."""
        head, self._pending_head = self._pending_head, b""
        self._has_started = True
        self.head_bytes += len(head)
        sink, hold, rest = SocketSink(self._sock), HoldTimeout(), memoryview(head + document)
        while True:
            self.sent += (count := sink.offer(rest))
            if not (rest := rest[count:]) or not hold.wait(sink.await_room, is_contended=bool):
                return rest

    def _send(self, data: bytes) -> None:
        """Send data. Pending headers go out in the same write."""
        self._end_turn()
        head, self._pending_head = self._pending_head, b""
        self._has_started = True  # a send that fails may still have sent a part
        send(self._sock, head + data if head else data)
        self.sent += len(head) + len(data)
        self.head_bytes += len(head)

    @property
    def status_code(self) -> int:
        """The status of the response, or 0 if there is none yet."""
        return int(self._status[:3] or 0)

    def __str__(self) -> str:
        """Describe the request for the log, without a share link's secret, or the query, which may contain a token."""
        path = share_links.redacted(self._head.target.partition("?")[0])[:200]
        return f"{self._head.method} {path} {self._status} {self.sent} bytes"

    def fail(self, error: BaseException) -> None:
        """Respond with an error, or reset the connection if the response has begun, so that it cannot look complete."""
        self.must_close = True
        if self._has_started:
            self.is_cut_off = True
            if isinstance(error, OSError | errors.P2pfsError | green.GreenletExit):
                log.info("%s: a response was cut off: %s", self, error)
            else:
                log.error("%s failed", self, exc_info=error)
            with contextlib.suppress(OSError):
                self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # close with RST
        else:
            if isinstance(error, green.GreenletExit):
                log.info("%s: ended by the shutdown", self)
                self.start("503 Service Unavailable", [("Content-Length", "0")])
            else:
                log.error("%s failed", self, exc_info=error)
                self.start("500 Internal Server Error", [("Content-Length", "0")])
            with contextlib.suppress(OSError):
                self._send(b"")


@functools.lru_cache(64)  # most responses have the same header names
def _header_template(names: tuple[str, ...]) -> tuple[str, dict[str, int]]:
    """Return a format string for the header lines, each after a CRLF, and the position of each lowercase name."""
    template = "".join(f"\r\n{_field_name(name).replace('%', '%%')}: %s" for name in names)
    return template, {name.lower(): position for position, name in enumerate(names)}


def _field_name(name: str) -> str:
    """Escape a header name from the application so that it is a valid token (RFC 9110, 5.1)."""
    return name if _NAME.fullmatch(name) else quote(name, safe="", errors="replace") or "-"


def _field_value(value: str) -> str:
    """Control characters become spaces (RFC 9110, 5.5). Text that Latin-1 cannot encode is sent as UTF-8."""
    value = _CONTROL.sub(" ", value)
    return value if max(value, default="") <= "\xff" else value.encode("utf-8", "replace").decode("latin-1")


@functools.lru_cache(256)
def _wsgi_key(name: str) -> str:
    """Return a header's WSGI key, or an empty string if an underscore in its name would make the key ambiguous."""
    key = name.upper().replace("-", "_")
    return "" if "_" in name else key if name in ("content-type", "content-length") else f"HTTP_{key}"


@functools.lru_cache(4)
def _date(at_s: int) -> str:
    return http_date(at_s)


def tls_context() -> ssl.SSLContext:
    """Return a server TLS context. The caller still has to load the certificate."""
    return isolated(ssl.create_default_context(ssl.Purpose.CLIENT_AUTH))
