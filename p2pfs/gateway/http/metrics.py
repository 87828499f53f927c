"""The Prometheus metrics of the HTTP server. The `room` label is the name of the route.

Each gateway process counts its own requests, and `/metrics` shows only those of the process that serves it. So requests
to the S3 and website ports are not exported.
"""

from __future__ import annotations

import functools
from typing import Any

from prometheus_client import CollectorRegistry, Counter, Histogram, generate_latest

REGISTRY = CollectorRegistry()
REQUESTS = Counter(
    "p2pfs_http_requests", "HTTP requests served, by route group, method and status", ["room", "method", "status"],
    registry=REGISTRY,
)
SECONDS = Histogram(
    "p2pfs_http_seconds", "Time to first byte of an HTTP response, by route group", ["room"], registry=REGISTRY,
)
SENT = Counter("p2pfs_http_sent_bytes", "Bytes sent in HTTP responses, by route group", ["room"], registry=REGISTRY)
ROUTE_KEY = "p2pfs.room"
"""The WSGI environ key that holds the name of the route that handled the request."""
METHODS = {"GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS"}
# Looking up a labelled metric costs more than updating it.
_requests = functools.cache(REQUESTS.labels)
_seconds = functools.cache(SECONDS.labels)
_sent = functools.cache(SENT.labels)


def record_request(route: str, method: str, status: int, seconds: float) -> None:
    """Record one handled request and its latency."""
    _requests(route, method if method in METHODS else "other", status).inc()
    _seconds(route).observe(seconds)


def record_sent(environ: dict[str, Any], size: int) -> None:
    """Record the bytes sent for a response, whether or not it was completed."""
    _sent(environ.get(ROUTE_KEY, "none")).inc(size)


def render() -> bytes:
    """Return these metrics in the Prometheus text format."""
    return generate_latest(REGISTRY)
