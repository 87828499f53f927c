"""A plain HTTP client for the gateway."""

from __future__ import annotations

import http.client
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
