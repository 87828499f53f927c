"""What the HTTP doors count: their part of /metrics."""

from __future__ import annotations

import functools
from typing import Any

from prometheus_client import CollectorRegistry, Counter, Histogram, generate_latest

REGISTRY = CollectorRegistry()
REQUESTS = Counter(
    "p2pfs_http_requests", "HTTP requests answered, by room, method and status", ["room", "method", "status"],
    registry=REGISTRY,
)
SECONDS = Histogram(
    "p2pfs_http_seconds", "Until the first byte of an HTTP answer, by room", ["room"], registry=REGISTRY,
)
SENT = Counter("p2pfs_http_sent_bytes", "Bytes of HTTP answers that went out, by room", ["room"], registry=REGISTRY)
ROOM = "p2pfs.room"
"""Where WSGI's environment says in which room a request was answered."""
METHODS = {"GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS"}
# To find the one that is meant takes longer than to count.
_requests = functools.cache(REQUESTS.labels)
_seconds = functools.cache(SECONDS.labels)
_sent = functools.cache(SENT.labels)


def count(room: str, method: str, status: int, seconds: float) -> None:
    """One request that was answered."""
    _requests(room, method if method in METHODS else "other", status).inc()
    _seconds(room).observe(seconds)


def sent(environ: dict[str, Any], size: int) -> None:
    """All of an answer went out, or as much as somebody took."""
    _sent(environ.get(ROOM, "none")).inc(size)


def render() -> bytes:
    """All of them in Prometheus text format."""
    return generate_latest(REGISTRY)
