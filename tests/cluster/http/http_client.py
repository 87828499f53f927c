"""A plain HTTP client for the gateway."""

import http.client
import socket
from typing import NamedTuple
from urllib.parse import urlsplit


class HttpResponse(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes


def http_request(url: str, method: str = "GET", body: bytes | None = None, **headers: str) -> HttpResponse:
    """Send one request. `_` in a header name stands for `-`."""
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=30)
    target = parts.path + (f"?{parts.query}" if parts.query else "")
    connection.request(method, target, body, {name.replace("_", "-"): value for name, value in headers.items()})
    response = connection.getresponse()
    result = HttpResponse(response.status, response.headers, response.read())
    connection.close()
    return result


def connect_slowly(port: int) -> http.client.HTTPConnection:
    """Connect with so small a buffer that a response stays with the gateway until it is read."""
    connection = http.client.HTTPConnection("127.0.0.1", port)
    connection.sock = socket.socket()
    connection.sock.settimeout(60)
    connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.sock.connect(("127.0.0.1", port))
    return connection
