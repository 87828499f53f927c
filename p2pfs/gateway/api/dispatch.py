"""Matches an API request to a route, calls its handler and turns the result into a response."""

import json
from collections.abc import Iterator
from typing import Any

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.access.principal import NO_RIGHTS
from p2pfs.client.rpc.calls import ResponseStream
from p2pfs.formats.json_records import encode
from p2pfs.gateway.api import (
    bucket_routes,
    cluster_routes,
    content_routes,
    file_routes,
    key_routes,
    openapi,
    share_routes,
)
from p2pfs.gateway.api.route_types import ApiCall, Route, StreamedRows, read_body
from p2pfs.gateway.common.error_status import error_response
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.http import memory_admission
from p2pfs.s3_formats.error_codes import S3Error

ROUTES = (
    *content_routes.ROUTES,
    *file_routes.ROUTES,
    *bucket_routes.ROUTES,
    *key_routes.ROUTES,
    *share_routes.ROUTES,
    *cluster_routes.ROUTES,
)
"""The route table. Each subject has a module."""
CHUNK_BYTES = 64 * 1024
JSON = "application/json"
_DOC_ENDPOINTS = {"": openapi.page, "openapi.json": openapi.openapi}
"""Endpoints that describe the API itself. They need no authentication."""
_STATUS_ROUTES = frozenset(("status", "peers", "cluster", "usage", "activity", "doctor", "drain", "mirrors"))
"""What an operator must be able to read during an outage."""
_S3_ERRORS = {400: errors.UsageError, 404: errors.NotFound}
"""Routes share S3's rules, whose errors are translated by their status."""


def handle(ctx: RequestContext) -> Response:
    """Handle any request under /api/."""
    version, first, *rest = [*ctx.segments[1:], "", ""][: max(2, len(ctx.segments) - 1)]
    ctx.is_for_status = ctx.request.method in ("GET", "HEAD") and first in _STATUS_ROUTES
    ctx.require(NO_RIGHTS)
    matches = ((route, route.match([first, *rest])) for route in ROUTES)
    routes = {route.method: (route, path_arg) for route, path_arg in matches if path_arg is not None}
    if version == "v1" and first in _DOC_ENDPOINTS and not rest:
        text, content_type = _DOC_ENDPOINTS[first](ROUTES)
        return Response(text, content_type=content_type, headers={"Content-Security-Policy": openapi.CSP})
    if version != "v1" or not routes:
        raise errors.NotFound(f"there is nothing at {ctx.request.path[:200]}; /api/v1/ lists the endpoints")
    method = "GET" if ctx.request.method == "HEAD" else ctx.request.method
    if method not in routes:
        return _unrouted_method(ctx, [*routes, *(["HEAD"] if "GET" in routes else []), "OPTIONS"])
    route, path_arg = routes[method]
    if not (route.admits_keys and ctx.principal.access_key):
        ctx.require(route.required, route.admits_limited)
    query = _parse_query(route, ctx)
    body = None if route.json_body is None else read_body(ctx.request, route.json_body)
    if route.json_body is not None:
        ctx.confirm_caller()
    if any(it.name == "limit" for it in route.parameters):
        memory_admission.take_for_listing(ctx.request.environ)
    try:
        return _respond(route, route.handler(ApiCall(ctx, path_arg, query, body)))
    except errors.Corrupt as error:
        # If the corrupt data came in the request body, it is a client error.
        return error_response(error, ctx.request, 400 if route.body_types else None)
    except errors.Unavailable as error:
        raise error.about(path_arg or str(query.get("path") or ctx.request.path)) from None
    except S3Error as error:
        raise _S3_ERRORS.get(error.status, errors.Refused)(error.message) from None


def _unrouted_method(ctx: RequestContext, allowed: list[str]) -> Response:
    if ctx.request.method == "OPTIONS":
        response = Response(status=204)
    else:
        response = error_response(errors.UsageError(f"{ctx.request.method} is not for this; {', '.join(allowed)} are"),
                           ctx.request, 405)
    response.headers["Allow"] = ", ".join(allowed)
    return response


def _parse_query(route: Route, ctx: RequestContext) -> dict[str, str | int | bool]:
    """Parse the query. An unknown or repeated parameter raises UsageError, since it would be silently ignored."""
    known = {parameter.name: parameter for parameter in route.parameters}
    values: dict[str, str | int | bool] = {}
    for name, text in ctx.request.args.items(multi=True):
        if name not in known or name in values:
            problem = "is given twice" if name in values else "is no parameter of this"
            raise errors.UsageError(f"{name[:40]!r} {problem}; there are: {', '.join(known) or 'none'}")
        values[name] = known[name].parse(text)
    for name, parameter in known.items():
        if parameter.is_required and not values.get(name):
            raise errors.UsageError(f"the parameter {name} is required")
    return values


def _respond(route: Route, result: Any) -> Response:
    if isinstance(result, Response):
        return result
    if isinstance(route.returns, StreamedRows):
        return Response(_prefetch_first(_json_chunks(route.returns, result)), content_type=JSON)
    return Response(json.dumps(encode(result)), route.status, {"Cache-Control": "no-store"}, content_type=JSON)


def _prefetch_first(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Fetch the first chunk eagerly, so that an error at the start can still become an error response."""
    first = next(chunks)

    def chained() -> Iterator[bytes]:
        yield first
        yield from chunks

    return chained()


def _json_chunks(spec: StreamedRows, rows: ResponseStream[Any, Any]) -> Iterator[bytes]:
    text = [f'{{"{spec.rows_key}":[' if spec.rows_key else "["]
    size, comma = 0, ""
    for row in rows:
        text.append(comma + json.dumps(encode(row)))
        comma = ","
        size += len(text[-1])
        if size >= CHUNK_BYTES:
            yield "".join(text).encode()
            text, size = [], 0
    text.append("]")
    if spec.summary_type is not None:
        text.append("," + json.dumps(encode(rows.end))[1:])
    yield "".join(text).encode()
