"""Matches an API request to a route, calls its handler and turns the result into a response."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.client.parsing import plain
from p2pfs.client.rpc.calls import Answers
from p2pfs.gateway.api import openapi
from p2pfs.gateway.api.routes import ROUTES
from p2pfs.gateway.api.table import Question, Route, Stream
from p2pfs.gateway.common.error_status import refusal
from p2pfs.gateway.common.request_context import RequestContext

GATHERED_BYTES = 64 * 1024
JSON = "application/json"
_ABOUT = {"": openapi.page, "openapi.json": openapi.openapi}
"""Endpoints that describe the API itself. They need no authentication."""


def answer(visit: RequestContext) -> Response:
    """Handle any request under /api/."""
    version, first, *rest = [*visit.words[1:], "", ""][: max(2, len(visit.words) - 1)]
    routes = {route.method: route for route in ROUTES if route.first == first and bool(route.word) == bool(rest)}
    if version == "v1" and first in _ABOUT and not rest:
        text, kind = _ABOUT[first](ROUTES)
        return Response(text, content_type=kind, headers={"Content-Security-Policy": openapi.POLICY})
    if version != "v1" or not routes:
        raise errors.NotFound(f"there is nothing at {visit.request.path[:200]}; /api/v1/ lists the endpoints")
    method = visit.request.method
    route = routes.get("GET" if method == "HEAD" else method)
    if route is None:
        return _other_method(visit, [*routes, *(["HEAD"] if "GET" in routes else []), "OPTIONS"])
    visit.need(route.needs)
    try:
        return _respond(route, route.run(Question(visit, "/".join(rest), _query(route, visit))))
    except errors.Corrupt as error:
        # If the corrupt data came in the request body, it is a client error.
        return refusal(error, visit.request, 400 if route.takes else None)


def _other_method(visit: RequestContext, allowed: list[str]) -> Response:
    if visit.request.method == "OPTIONS":
        response = Response(status=204)
    else:
        response = refusal(errors.UsageError(f"{visit.request.method} is not for this; {', '.join(allowed)} are"),
                           visit.request, 405)
    response.headers["Allow"] = ", ".join(allowed)
    return response


def _query(route: Route, visit: RequestContext) -> dict[str, Any]:
    """Parse the query. An unknown or repeated parameter raises UsageError, since it would be silently ignored."""
    known = {parameter.name: parameter for parameter in route.parameters}
    given: dict[str, Any] = {}
    for name, text in visit.request.args.items(multi=True):
        if name not in known or name in given:
            what = "is given twice" if name in given else "is no parameter of this"
            raise errors.UsageError(f"{name[:40]!r} {what}; there are: {', '.join(known) or 'none'}")
        given[name] = known[name].parse(text)
    return given


def _respond(route: Route, found: Any) -> Response:
    if isinstance(found, Response):
        return found
    if isinstance(route.gives, Stream):
        return Response(_first_drawn(_pieces(route.gives, found)), content_type=JSON)
    return Response(json.dumps(plain(found)), route.status, content_type=JSON)


def _first_drawn(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Fetch the first chunk eagerly, so that an error at the start can still become an error response."""
    first = next(pieces)

    def both() -> Iterator[bytes]:
        yield first
        yield from pieces

    return both()


def _pieces(shape: Stream, rows: Answers[Any, Any]) -> Iterator[bytes]:
    text = [f'{{"{shape.rows}":[' if shape.rows else "["]
    size, comma = 0, ""
    for row in rows:
        text.append(comma + json.dumps(plain(row)))
        comma = ","
        size += len(text[-1])
        if size >= GATHERED_BYTES:
            yield "".join(text).encode()
            text, size = [], 0
    text.append("]")
    if shape.end is not None:
        text.append("," + json.dumps(plain(rows.end))[1:])
    yield "".join(text).encode()
