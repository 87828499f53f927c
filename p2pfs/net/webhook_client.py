"""Posts JSON to one URL over a persistent connection. It follows no redirect and uses no proxy."""

from __future__ import annotations

import http.client
import ssl
from pathlib import Path
from urllib.parse import urlsplit

from p2pfs import errors
from p2pfs.version import VERSION

MAX_RESPONSE_BYTES = 64 * 1024
"""Of a longer response body, the rest is not read, and the connection is closed."""


def tls_context(ca_file: Path | None) -> ssl.SSLContext:
    """Return a context that trusts `ca_file`, or else the system's authorities. Reads files. Raises ConfigError."""
    try:
        return ssl.create_default_context(cafile=ca_file)
    except OSError as error:
        raise errors.ConfigError(f"cannot use {ca_file} as a webhook's ca_file: {error.strerror}") from None


class WebhookClient:
    """A connection for one caller at a time. It opens when needed."""

    def __init__(self, url: str, token: str, context: ssl.SSLContext | None, timeout_s: float) -> None:
        """`context` is for an https URL. A token of two words names its own scheme. The timeout is for each wait."""
        parts = urlsplit(url)
        host = parts.hostname or ""
        self._connection = (
            http.client.HTTPSConnection(host, parts.port or 443, timeout=timeout_s, context=context)
            if parts.scheme == "https" else http.client.HTTPConnection(host, parts.port or 80, timeout=timeout_s)
        )
        self._path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        self._headers = {"Content-Type": "application/json", "User-Agent": f"p2pfs/{VERSION}"}
        if token:
            self._headers["Authorization"] = token if " " in token else f"Bearer {token}"

    def post(self, body: bytes) -> None:
        """Send a message. Raises Unreachable unless the status is 2xx; it quotes neither the URL nor the response."""
        try:
            is_reused = self._connection.sock is not None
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
            raise errors.Unreachable(f"status {status}" + "; redirects are not followed" * (status // 100 == 3))

    def _request(self, body: bytes) -> int:
        is_reusable = False
        try:
            self._connection.request("POST", self._path, body, self._headers)
            with self._connection.getresponse() as response:
                if response.length is None or response.length <= MAX_RESPONSE_BYTES:
                    response.read(MAX_RESPONSE_BYTES)
                is_reusable = response.isclosed()
                return response.status
        finally:
            if not is_reusable:
                self.close()

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()
