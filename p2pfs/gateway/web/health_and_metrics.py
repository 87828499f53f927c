"""The monitoring endpoints /healthz and /readyz, which need no token, and /metrics."""

import re

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.common.sibling_processes import SIBLINGS
from p2pfs.gateway.common.token_auth import is_from_this_machine
from p2pfs.health.verbs import UNSERVED
from p2pfs.protocol.rights import Right

PROMETHEUS = "text/plain; version=0.0.4; charset=utf-8"
_BUCKET_SERIES = re.compile(r"^p2pfs_bucket_.*\n", re.MULTILINE)


def healthz(ctx: RequestContext) -> Response:
    """Liveness probe: report that the gateway is up. Use /readyz to check the node behind it."""
    return Response("ok\n", content_type="text/plain")


def readyz(ctx: RequestContext) -> Response:
    """Readiness probe: check that the node responds, and serves clients at all its ports. Raises Unreachable.

    `?exclude=listeners` is for a probe that restarts the node, which renews no certificate.
    """
    node = ctx.unguarded_node
    node.metrics()
    is_excluded = "listeners" in ctx.request.args.getlist("exclude")
    if not is_excluded and (names := node.transport.call(UNSERVED, None)):
        raise errors.Unready(f"not served: {', '.join(names)}; see p2pfs-cli status")
    return Response("ok\n", content_type="text/plain")


def metrics(ctx: RequestContext) -> Response:
    """Serve the node's Prometheus metrics, which include those of its gateways. Bucket names need a token.

    The counts of blocks tell whether an upload was stored already, so they are for those who may read everything.
    """
    if not (ctx.principal.is_anonymous and is_from_this_machine(ctx.request)):
        ctx.require(Right.READ)
    SIBLINGS.report_counts()
    text = ctx.unguarded_node.metrics()
    # Even with `[gateway] anonymous = read`, a policy can hide a bucket from anonymous callers.
    if ctx.principal.is_anonymous:
        text = _BUCKET_SERIES.sub("", text)
    return Response(text, content_type=PROMETHEUS, headers={"Cache-Control": "no-store"})
