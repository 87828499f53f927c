"""The monitoring endpoints /healthz, /readyz and /metrics, which need no token."""

from __future__ import annotations

from werkzeug.wrappers import Response

from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.common.siblings import SIBLINGS
from p2pfs.metrics import HTTP_REQUESTS, render_http

PROMETHEUS = "text/plain; version=0.0.4; charset=utf-8"


def healthz(ctx: RequestContext) -> Response:
    """Liveness probe: report that the gateway is up. Use /readyz to check the node behind it."""
    return Response("ok\n", content_type="text/plain")


def readyz(ctx: RequestContext) -> Response:
    """Readiness probe: check that the node responds. Raises Unreachable."""
    ctx.unguarded_node.metrics()
    return Response("ok\n", content_type="text/plain")


def metrics(ctx: RequestContext) -> Response:
    """Serve the node's Prometheus metrics, which include those of its gateways."""
    SIBLINGS.report_counts()
    text = ctx.unguarded_node.metrics()
    if HTTP_REQUESTS.row.name not in text:  # an older node, between an upgrade and its restart
        text += render_http().decode()
    return Response(text, content_type=PROMETHEUS)
