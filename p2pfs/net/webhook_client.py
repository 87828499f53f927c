"""Posts messages to one URL over a persistent connection. It follows no redirect and uses no proxy."""

import contextlib
import http.client
import io
import socket
import ssl
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast
from urllib.parse import urlsplit

from p2pfs import errors
from p2pfs.net import dns, pem
from p2pfs.version import VERSION

MAX_RESPONSE_BYTES = 64 * 1024
"""At most this much of a response is read. After a longer one, the connection is closed."""
JSON: Sequence[str] = ("Content-Type: application/json",)
BODY_S = 0.25
"""How long to wait for a response's body. It is read only so that the connection can be reused."""


def tls_context(ca_file: Path | None) -> ssl.SSLContext:
    """Return a context that trusts `ca_file`, or else the system's authorities. Reads files. Raises ConfigError."""
    try:
        return pem.trusting(ca_file)
    except OSError as error:
        raise errors.ConfigError(f"cannot use {ca_file} as a webhook's ca_file: {error.strerror}") from None


class NotAccepted(errors.Unreachable):
    """The receiver has responded, but not with 2xx."""


class _ResponseReader(io.RawIOBase):
    """Limits the bytes and the time of one response, which `http.client` would read for as long as they come."""

    def __init__(self, sock: socket.socket, timeout_s: float) -> None:
        self._sock = sock
        self._left_bytes = MAX_RESPONSE_BYTES
        self.deadline = time.monotonic() + timeout_s

    def makefile(self, mode: str) -> io.BufferedReader:
        """Stand in for the socket of an `HTTPResponse`."""
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if self._left_bytes <= 0:
            raise http.client.HTTPException("the response is too long")
        if (left_s := self.deadline - time.monotonic()) <= 0:
            raise TimeoutError
        self._sock.settimeout(left_s)
        count = self._sock.recv_into(buffer)
        self._left_bytes -= count
        return count


class WebhookClient:
    """A connection for one caller at a time. It opens when needed."""

    def __init__(
        self, url: str, token: str, context: ssl.SSLContext | None, timeout_s: float, headers: Sequence[str] = JSON
    ) -> None:
        """`context` is for an https URL. A token of two words names its own scheme. The timeout is for each step."""
        parts = urlsplit(url)
        self._address = parts.hostname or "", parts.port or (443 if context else 80)
        self._context = context
        self._timeout_s = timeout_s
        self._sock: socket.socket | None = None
        lines = [
            f"POST {parts.path or '/'}{'?' * bool(parts.query)}{parts.query} HTTP/1.1", f"Host: {parts.netloc}",
            *headers, f"User-Agent: p2pfs/{VERSION}",
            *([f"Authorization: {token if ' ' in token else f'Bearer {token}'}"] if token else []),
        ]
        self._head = "\r\n".join(lines).encode("ascii")

    def post(self, body: bytes) -> None:
        """Send a message. Raises Unreachable unless the status is 2xx; it quotes neither the URL nor the response."""
        try:
            is_reused = self._sock is not None
            try:
                status = self._request(body)
            except (ConnectionError, ssl.SSLEOFError):
                if not is_reused:
                    raise
                status = self._request(body)  # the server had closed the idle connection
        except OSError as error:
            reason = "timed out" if isinstance(error, TimeoutError) else error.strerror or "the connection was closed"
            raise errors.Unreachable(reason) from None
        except (http.client.HTTPException, ValueError):
            raise errors.Unreachable("its response is not valid HTTP") from None
        if status // 100 != 2:
            raise NotAccepted(f"status {status}" + "; redirects are not followed" * (status // 100 == 3))

    def _request(self, body: bytes) -> int:
        is_reusable = False
        try:
            sock = self._sock or self._connect()
            sock.settimeout(self._timeout_s)
            sock.sendall(b"%s\r\nContent-Length: %d\r\n\r\n%s" % (self._head, len(body), body))
            reader = _ResponseReader(sock, self._timeout_s)
            with http.client.HTTPResponse(cast(socket.socket, reader)) as response:
                response.begin()
                while response.status // 100 == 1:  # `http.client` skips only 100
                    response.headers = cast(Any, None)  # or `begin` does nothing
                    response.begin()
                if response.status // 100 == 2 and not response.will_close:
                    reader.deadline = time.monotonic() + BODY_S
                    with contextlib.suppress(OSError, http.client.HTTPException, ValueError):  # the status stands
                        response.read(MAX_RESPONSE_BYTES)
                        is_reusable = response.isclosed()
                return response.status
        finally:
            if not is_reusable:
                self.close()

    def _connect(self) -> socket.socket:
        self._sock = dns.connect(*self._address, self._timeout_s)
        self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._context is not None:
            self._sock.settimeout(self._timeout_s)
            self._sock = self._context.wrap_socket(self._sock, server_hostname=self._address[0])
        return self._sock

    def close(self) -> None:
        """Close the connection."""
        if self._sock is not None:
            self._sock.close()
            self._sock = None
