"""Reads HTTP/1.1 requests from a connection, and parses their heads (request line and headers) with httptools."""

import re
import socket
import ssl
import time
from collections.abc import Callable
from typing import NamedTuple

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from p2pfs.net.bulk_tls import Transport, fastest_transport
from p2pfs.net.framed_socket import RECORD_BYTES
from p2pfs.net.pacing.hold_timeout import CHECK_S, coalesced
from p2pfs.net.pacing.receiving import WAKE_BYTES, Inflow

HEAD_S = 20.0
"""The timeout for receiving the whole request head."""
GATHER_S = 0.5
"""How long a read of the body waits for all that was asked for. After that, WAKE_BYTES are enough."""
TLS_HELD_BYTES = 2 * RECORD_BYTES + 1024
"""OpenSSL may have taken this much from the socket: a decrypted record, and most of the next."""
MAX_HEAD_BYTES = 64 * 1024
MAX_TARGET_BYTES = 8192
MAX_FIELDS = 100
MAX_LINE_BYTES = 1024
"""The maximum length of a chunk-size or trailer line."""
READ_BYTES = 64 * 1024
_HEAD_END = re.compile(rb"\n\r?\n")
_NON_ASCII = re.compile(rb"[\x80-\xff]")
_HOST = re.compile(r"(?:\[[0-9A-Za-z:.%_~-]+\]|[0-9A-Za-z._~%!$&'()*+;=-]*)(?::[0-9]*)?")
"""RFC 3986, 3.2.2, without the comma that joins repeated fields."""
_ABSOLUTE = re.compile(r"https?://([^/?]+)/?(.*)", re.IGNORECASE)
_SEPARATORS = {"cookie": "; "}


class Head(NamedTuple):
    """The request line and headers of a request."""

    method: str
    target: str
    """The path and query as received, with non-ASCII bytes percent-encoded."""
    version: str
    """`1.1` or `1.0`."""
    wants_close: bool
    """Whether the client wants the connection closed after the response."""
    fields: dict[str, str]
    """The headers by lowercase name. Repeated headers are joined with commas (cookies with semicolons)."""


class TargetTooLong(ValueError):
    """The request target is longer than MAX_TARGET_BYTES."""


class _HeadCollector:
    """Collects the results of the httptools callbacks."""

    def __init__(self) -> None:
        self.target = b""
        self.fields: list[tuple[bytes, bytes]] = []

    def on_url(self, url: bytes) -> None:
        self.target += url

    def on_header(self, name: bytes, value: bytes) -> None:
        self.fields.append((name, value))


def parse_head(data: bytes) -> Head:
    """Parse a request head. Raises TargetTooLong, or ValueError if the head is malformed or ambiguous."""
    if not data.isascii():  # `curl` sends the path as typed, without percent-encoding
        line, newline, rest = data.partition(b"\n")
        data = _NON_ASCII.sub(lambda match: b"%%%02X" % match[0][0], line) + newline + rest
    collector = _HeadCollector()
    parser = HttpRequestParser(collector)
    try:
        parser.feed_data(data)
    except HttpParserUpgrade:
        pass  # a client that offers an upgrade to HTTP/2 also accepts HTTP/1.1
    except HttpParserError as error:
        raise ValueError(str(error)) from None
    method, version = parser.get_method().decode(), parser.get_http_version()
    if version not in ("1.0", "1.1") or method == "CONNECT":
        raise ValueError(f"only HTTP/1.1 is supported, not {method} in HTTP/{version}")
    if len(collector.target) > MAX_TARGET_BYTES:
        raise TargetTooLong(f"the URL has {len(collector.target)} bytes; the limit is {MAX_TARGET_BYTES}")
    if len(collector.fields) > MAX_FIELDS:
        raise ValueError(f"the header is too long: over {MAX_FIELDS} fields")
    fields: dict[str, str] = {}
    for raw_name, raw_value in collector.fields:
        name, value = raw_name.decode("latin-1").lower(), raw_value.decode("latin-1").strip(" \t")
        fields[name] = fields[name] + _SEPARATORS.get(name, ",") + value if name in fields else value
    if fields.get("transfer-encoding", "chunked").lower() != "chunked":
        raise ValueError("only the chunked Transfer-Encoding is supported")
    if version == "1.0" and "transfer-encoding" in fields:  # RFC 9112, 6.1
        raise ValueError("HTTP/1.0 has no Transfer-Encoding")
    if version == "1.1" and "host" not in fields:  # RFC 9112, 3.2
        raise ValueError("the header Host is missing")
    _check_host(fields.get("host", ""))
    target = collector.target.decode("latin-1")
    if not target.startswith("/"):
        target = "/" if (method, target) == ("OPTIONS", "*") else _origin_form(target, fields)
    options = fields.get("connection", "").lower().replace(",", " ").split()
    wants_close = "close" in options or (version == "1.0" and "keep-alive" not in options)
    return Head(method, target, version, wants_close, fields)


def _check_host(host: str) -> None:
    if not _HOST.fullmatch(host):
        raise ValueError("the header Host is repeated or invalid")


def _origin_form(target: str, fields: dict[str, str]) -> str:
    """Return the path and query of an absolute-form target. Its host replaces the Host header (RFC 9112, 3.2.2)."""
    match = _ABSOLUTE.fullmatch(target)
    if match is None:
        raise ValueError("the request's target is neither a path nor an http URL")
    _check_host(match[1])
    host = fields.get("host", "").lower()
    if match[1].lower() not in (host, f"{host}:80", f"{host}:443"):  # otherwise keep Host exactly as it was signed
        fields["host"] = match[1]
    return f"/{match[2]}"


class RequestReader:
    """The buffered receiving side of a connection. Reads raise OSError on a timeout."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._is_tls = isinstance(sock, ssl.SSLSocket)
        self._buffer = bytearray()
        """Bytes that were received but not yet consumed."""
        self._transport: Transport | None = None
        self._inflow = Inflow(sock)
        self._is_slow = False
        self.on_idle: Callable[[], object] = bool
        """Is called periodically while a body is waited for."""

    def wait(self, seconds: float) -> bool:
        """Wait for data. Return False if the client closed the connection."""
        if not self._buffer:
            self._sock.settimeout(seconds)
            self._buffer += self._sock.recv(READ_BYTES)
        return bool(self._buffer)

    def read_head(self) -> Head:
        """Read the head of the next request. Raises the same errors as `parse_head`."""
        buffer, start, end = self._buffer, 0, 0.0
        while True:
            while buffer.startswith((b"\r", b"\n")):  # some clients send an extra CRLF after a body
                del buffer[:1]
            if (match := _HEAD_END.search(buffer, start)) is not None or len(buffer) > MAX_HEAD_BYTES:
                break
            start = max(0, len(buffer) - 2)
            end = end or time.monotonic() + HEAD_S
            if (left_s := end - time.monotonic()) <= 0:
                raise TimeoutError("timed out reading the request header")
            self._sock.settimeout(left_s)
            if not (chunk := self._sock.recv(READ_BYTES)):
                raise ConnectionError("the client disconnected while sending the header")
            buffer += chunk
        if match is None or match.end() > MAX_HEAD_BYTES:
            raise ValueError(f"the header is too long: over {MAX_HEAD_BYTES} bytes")
        data = bytes(buffer[: match.end()])
        del buffer[: match.end()]
        self._inflow.restart()
        return parse_head(data)

    def gather(self, promised: int, expected: int) -> int:
        """Let the kernel collect the next bytes of a body, and return at most how many can be read now.

        The client must send `promised` bytes before it gets a response, and has announced the `expected` ones.
        """
        held = len(self._buffer) + self._is_tls * TLS_HELD_BYTES
        if (due := expected - held) > RECORD_BYTES and self._inflow.queued_bytes() < due:
            self.on_idle()
            start, is_promised = time.monotonic(), promised - held > RECORD_BYTES
            if not is_promised:
                self._inflow.wait(due, GATHER_S)
            elif self._is_slow or not self._inflow.wait(due, GATHER_S):
                self.await_bytes(min(promised - held, WAKE_BYTES))
            self._is_slow = time.monotonic() - start >= GATHER_S
        return held + self._inflow.queued_bytes()

    def linger(self, size: int, seconds: float) -> None:
        """Let the kernel collect bytes that may never come."""
        self.on_idle()
        self._inflow.wait(min(size, WAKE_BYTES), seconds)

    def await_bytes(self, size: int) -> None:
        """Wait until the kernel has this many bytes, or the connection has ended."""
        self.on_idle()
        while not self._inflow.wait(size, coalesced(CHECK_S)):
            self.on_idle()

    def read_arrived(self, view: memoryview) -> int:
        """Read what has arrived. Raises BlockingIOError if that is nothing, and ConnectionError at EOF."""
        if not (buffered := self.take_buffered(len(view))):
            return self._receive(view)
        view[: len(buffered)] = buffered
        return len(buffered)

    def _receive(self, view: memoryview) -> int:
        self._sock.settimeout(0)  # gevent's socket then leaves the hub alone, so that any thread may use it
        try:
            count = self._sock.recv_into(view)
        except ssl.SSLWantReadError:
            raise BlockingIOError from None
        if not count:
            raise ConnectionError("the client disconnected while sending the body")
        if self._is_tls and len(view) - count > RECORD_BYTES:  # `recv_into` returns a single record
            self._transport = self._transport or fastest_transport(self._sock)
            count += self._transport.receive(view[count:], 0.0)
        self._inflow.count(count)
        return count

    def line(self) -> bytes:
        """Read a line without its CRLF, or raise like `read_arrived`.

        Raises ValueError if it is too long or ends in a bare LF (RFC 9112, 7.1).
        """
        while not (length := self._buffer.find(b"\n", 0, MAX_LINE_BYTES) + 1):
            if len(self._buffer) >= MAX_LINE_BYTES:
                raise ValueError("invalid chunked encoding")
            view = memoryview(bytearray(MAX_LINE_BYTES))
            self._buffer += view[: self._receive(view)]
        if not (line := self.take_buffered(length)).endswith(b"\r\n"):
            raise ValueError("a line of the chunked body does not end in CRLF")
        return line[:-2]

    @property
    def plain_fd(self) -> int | None:
        """The socket's descriptor, or None with TLS, whose state only this process has."""
        return None if self._is_tls else self._sock.fileno()

    def take_buffered(self, size: int) -> bytes:
        """Return up to `size` of the bytes that were already received."""
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    def send_continue(self) -> None:
        """Send the interim response to `Expect: 100-continue`."""
        self._sock.settimeout(HEAD_S)
        self._sock.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
