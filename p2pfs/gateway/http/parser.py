"""Reads HTTP/1.1 requests from a connection: the head (request line and headers, parsed by httptools) and the body."""

from __future__ import annotations

import contextlib
import re
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from p2pfs.gateway.http.threads import hash_pool
from p2pfs.net.bulk_tls import Transport, native_transport, python_transport
from p2pfs.net.framed_socket import RECORD_BYTES, THREAD_BYTES
from p2pfs.pacing.hold_timeout import CHECK_S
from p2pfs.pacing.receiving import WAKE_BYTES, Inflow

HEAD_S = 20.0
"""The timeout for receiving the whole request head."""
GATHER_S = 0.05
"""How long a read of the body waits for all that was asked for. After that, WAKE_BYTES are enough."""
TLS_HELD_BYTES = 2 * RECORD_BYTES + 1024
"""OpenSSL may have taken this much from the socket: a decrypted record, and most of the next."""
MAX_HEAD_BYTES = 64 * 1024
MAX_TARGET_BYTES = 8192
MAX_FIELDS = 100
MAX_LINE_BYTES = 1024
"""The maximum length of a chunk-size or trailer line."""
READ_BYTES = 64 * 1024
MAX_DRAIN_BYTES = 64 * 1024
"""Up to this much of an unread body is drained to keep the connection alive. With more, the connection is closed."""
_HEAD_END = re.compile(rb"\n\r?\n")
_NON_ASCII = re.compile(rb"[\x80-\xff]")
_CHUNK = re.compile(rb"0*([0-9a-fA-F]{1,15})[ \t]*(?:;[\t -~\x80-\xff]*)?")
_TRAILER = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]+:[\t -~\x80-\xff]*")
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
        self._buffer = bytearray()
        """Bytes that were received but not yet consumed."""
        self._transport: Transport | None = None
        self._inflow = Inflow(sock)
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

    def read(self, size: int) -> bytes:
        """Read up to `size` bytes, all of which the client has promised. Raises ConnectionError at EOF."""
        if buffer := self._buffer:
            chunk = bytes(buffer[:size])
            del buffer[:size]
            return chunk
        due = size if self.plain_fd is not None else size - TLS_HELD_BYTES
        if due > RECORD_BYTES and self._inflow.queued_bytes() < due and not self._inflow.wait(due, GATHER_S):
            self._await_bytes(min(due, WAKE_BYTES))
        while not (chunk := self._receive(size)):
            self._await_bytes(1)
        self._inflow.count(len(chunk))
        return chunk

    def _await_bytes(self, size: int) -> None:
        self.on_idle()
        while not self._inflow.wait(size, CHECK_S):
            self.on_idle()

    def _receive(self, size: int) -> bytes:
        """Return what has arrived, which may be nothing."""
        self._sock.settimeout(0)
        try:
            chunk = self._sock.recv(size)
        except (BlockingIOError, ssl.SSLWantReadError):
            return b""
        if not chunk:
            raise ConnectionError("the client disconnected while sending the body")
        return chunk if len(chunk) == size or self.plain_fd is not None else self._with_more_records(chunk, size)

    def _with_more_records(self, first: bytes, size: int) -> bytes:
        """Add the other TLS records that have arrived. `recv` returns only one, of at most 16 KiB."""
        if not (queued := self._inflow.queued_bytes()):
            return first
        self._transport = self._transport or native_transport(self._sock) or python_transport(self._sock)
        with memoryview(bytearray(min(size - len(first), 2 * queued))) as view:
            receive = self._transport.receive
            return first + view[: hash_pool().run(receive, view, 0.0) if queued >= THREAD_BYTES else receive(view, 0.0)]

    def line(self) -> bytes:
        """Read a line without its CRLF. Raises ValueError if it is too long or ends in a bare LF (RFC 9112, 7.1)."""
        line = b""
        while not line.endswith(b"\n"):
            stop = self._buffer.find(b"\n") + 1
            line += self.read(stop or max(1, len(self._buffer)))
            if len(line) > MAX_LINE_BYTES:
                raise ValueError("invalid chunked encoding")
        if not line.endswith(b"\r\n"):
            raise ValueError("a line of the chunked body does not end in CRLF")
        return line[:-2]

    @property
    def plain_fd(self) -> int | None:
        """The socket's descriptor, or None with TLS, whose state only this process has."""
        return None if isinstance(self._sock, ssl.SSLSocket) else self._sock.fileno()

    def take_buffered(self, size: int) -> bytes:
        """Return up to `size` of the bytes that were already received."""
        return self.read(size) if self._buffer else b""

    def send_continue(self) -> None:
        """Send the interim response to `Expect: 100-continue`."""
        self._sock.settimeout(HEAD_S)
        self._sock.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")


class RawBody(NamedTuple):
    """A body of `size` bytes, which begins with `head` and continues on a socket."""

    head: bytes
    fd: int
    size: int


class Body:
    """A request body, used as `wsgi.input`."""

    def __init__(self, reader: RequestReader, head: Head) -> None:
        self._reader = reader
        self._is_chunked = "transfer-encoding" in head.fields
        self._remaining = int(head.fields.get("content-length") or 0)
        """The bytes remaining in the body, or in the current chunk."""
        self.received = 0
        """The bytes read so far. Of a handover that failed, only those count that had arrived before it."""
        self.is_eof = not self._is_chunked and not self._remaining
        # HTTP/1.0 has no interim responses (RFC 9110, 10.1.1).
        self._expects_continue = head.version == "1.1" and head.fields.get("expect", "").lower() == "100-continue"
        self._is_abandoned = False
        if self.is_eof:  # botocore 1.43 misreads its next response unless it gets 100 Continue for an empty body, too
            self._send_continue()

    def _send_continue(self) -> None:
        if self._expects_continue:
            self._expects_continue = False
            self._reader.send_continue()

    def read(self, size: int = -1) -> bytes:
        """Read up to `size` bytes, or everything if `size` is negative. Returns b"" at the end of the body.

        Raises OSError for a truncated body and ValueError for malformed chunked encoding.
        """
        if size < 0:
            return b"".join(iter(lambda: self.read(READ_BYTES), b""))
        if self.is_eof or not size:
            return b""
        self._send_continue()
        if not self._remaining and not self._begin_chunk():
            return b""
        chunk = self._reader.read(min(size, self._remaining))
        self._remaining -= len(chunk)
        self.received += len(chunk)
        if not self._remaining:
            if not self._is_chunked:
                self.is_eof = True
            elif self._reader.line():
                raise ValueError("a chunk of the body exceeds its declared size")
        return chunk

    @contextlib.contextmanager
    def calling_while_idle(self, on_idle: Callable[[], object]) -> Iterator[None]:
        """In the `with` block, a read that waits for the client calls `on_idle` periodically."""
        def call() -> None:
            self._is_abandoned = True  # if it raises, the read ends at an unknown position
            on_idle()
            self._is_abandoned = False

        self._reader.on_idle = call
        try:
            yield
        finally:
            self._reader.on_idle = bool

    @property
    def can_hand_over(self) -> bool:
        """Whether another process can read the rest of the body from the socket."""
        return not self.is_eof and not self._is_chunked and self._reader.plain_fd is not None

    @contextlib.contextmanager
    def handed_over(self) -> Iterator[RawBody]:
        """Yield the rest of the body. The `with` block must have it read completely, or raise."""
        fd = self._reader.plain_fd
        assert fd is not None
        self._is_abandoned = True
        self._send_continue()
        head = self._reader.take_buffered(self._remaining)
        self.received += len(head)
        yield RawBody(head, fd, self._remaining)
        self.received += self._remaining - len(head)
        self._remaining, self.is_eof, self._is_abandoned = 0, True, False

    def _begin_chunk(self) -> int:
        match = _CHUNK.fullmatch(self._reader.line())
        if match is None:
            raise ValueError("invalid chunked encoding")
        self._remaining = int(match[1], 16)
        if not self._remaining:
            for _ in range(MAX_FIELDS + 1):
                if not (line := self._reader.line()):
                    break
                if not _TRAILER.fullmatch(line):
                    raise ValueError("invalid trailer field after the last chunk")
            else:
                raise ValueError(f"over {MAX_FIELDS} trailer fields")
            self.is_eof = True
        return self._remaining

    @property
    def can_drain(self) -> bool:
        """Whether the unread remainder is small enough to drain."""
        if self._is_abandoned or self._expects_continue or self._is_chunked:
            return self.is_eof and not self._is_abandoned
        return self._remaining <= MAX_DRAIN_BYTES

    def abandon(self) -> None:
        """Record that a read was interrupted. The end of the body is then unknown, so the connection must be closed."""
        self._is_abandoned = True
