"""Counts HTTP requests. The node sums the counts of its gateway processes. The `room` label names the route."""

from wsgiref.types import WSGIEnvironment

from p2pfs import metrics

ROUTE_KEY = "p2pfs.room"
"""The WSGI environ key that holds the name of the route that handled the request."""
S3_KEY = "p2pfs.s3"
"""The key for an S3 request's operation, status, error code and latency. The names are ours, never a client's."""
CUT_OFF = "CutOff"
"""The error code of a response that was not sent completely."""
METHODS = {"GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS"}


def record_request(route: str, method: str, status: int, seconds: float) -> None:
    """Record one handled request and its latency."""
    metrics.HTTP_REQUESTS.labels(route, method if method in METHODS else "other", str(status)).inc()
    metrics.HTTP_LATENCY[route].observe(seconds)


def record_sent(environ: WSGIEnvironment, size: int) -> None:
    """Record the bytes sent for a response, whether or not it was completed."""
    metrics.HTTP_SENT_BYTES.labels(environ.get(ROUTE_KEY, "none")).inc(size)


def record_s3(outcome: tuple[str, str, str, float], received_bytes: int, sent_bytes: int, is_cut_off: bool) -> None:
    """Record an S3 request that has ended. `outcome` is the value of S3_KEY."""
    operation, status, code, seconds = outcome
    stats = metrics.S3_TRAFFIC[operation, status, CUT_OFF if is_cut_off and not code else code]
    stats.observe(seconds)
    stats.received_bytes += received_bytes
    stats.sent_bytes += sent_bytes
