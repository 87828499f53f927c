"""Counts HTTP requests. The node sums the counts of its gateway processes. The `room` label names the route."""

from __future__ import annotations

from typing import Any

from p2pfs import metrics

ROUTE_KEY = "p2pfs.room"
"""The WSGI environ key that holds the name of the route that handled the request."""
METHODS = {"GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS"}


def record_request(route: str, method: str, status: int, seconds: float) -> None:
    """Record one handled request and its latency."""
    metrics.HTTP_REQUESTS.labels(route, method if method in METHODS else "other", str(status)).inc()
    metrics.HTTP_LATENCY[route].observe(seconds)


def record_sent(environ: dict[str, Any], size: int) -> None:
    """Record the bytes sent for a response, whether or not it was completed."""
    metrics.HTTP_SENT_BYTES.labels(environ.get(ROUTE_KEY, "none")).inc(size)
