"""What monitoring asks, without a token: /healthz, /readyz, /metrics."""

from __future__ import annotations

from werkzeug.wrappers import Response

from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.http import metrics as http_metrics

PROMETHEUS = "text/plain; version=0.0.4; charset=utf-8"


def healthz(visit: RequestContext) -> Response:
    """The door is there; whether the node behind it is, /readyz says."""
    return Response("ok\n", content_type="text/plain")


def readyz(visit: RequestContext) -> Response:
    """The node answers. Raises Unreachable."""
    visit.node.metrics()
    return Response("ok\n", content_type="text/plain")


def metrics(visit: RequestContext) -> Response:
    """The node's metrics, then the door's."""
    return Response(visit.node.metrics().encode() + http_metrics.render(), content_type=PROMETHEUS)
