"""What an error is to HTTP: one row a class of `errors.py`; a class without one has that of its parent."""

from __future__ import annotations

import json

from werkzeug.wrappers import Request, Response

from p2pfs import errors


class ConditionFailed(errors.Refused):
    """`If-Match` or `If-None-Match` does not hold."""


STATUS: dict[type[errors.P2pfsError], int] = {
    errors.P2pfsError: 500,
    errors.UsageError: 400,
    errors.Unsupported: 501,
    errors.NotFound: 404,
    errors.DeadlinePassed: 503,
    errors.Corrupt: 500,
    errors.Malformed: 422,
    errors.NoSpace: 507,
    errors.Unreachable: 503,
    errors.TooFewNodes: 503,
    errors.Refused: 409,
    errors.Forbidden: 403,
    errors.IdentityRefused: 401,
    errors.Busy: 503,
    errors.TooLong: 414,
    errors.TooBig: 413,
    errors.Interrupted: 400,
    ConditionFailed: 412,
}
RETRY_S = 5
"""What `Retry-After` says where the same request may succeed later."""


def status_of(error: errors.P2pfsError) -> int:
    """The status code."""
    return next(STATUS[kind] for kind in type(error).__mro__ if kind in STATUS)


def refusal(error: errors.P2pfsError, request: Request | None = None, status: int | None = None) -> Response:
    """The answer: what happened, to what, and what to do about it. Plain text, but JSON to users of the API."""
    status = status or status_of(error)
    if request is not None and request.path.startswith("/api/"):
        body = json.dumps({"error": error.token, "message": str(error)}).encode()
        response = Response(body, status, content_type="application/json")
    else:
        response = Response(f"{error}\n".encode("utf-8", "replace"), status, content_type="text/plain; charset=utf-8")
    if status == 401:
        response.headers["WWW-Authenticate"] = "Bearer"
    if status == 503:
        response.headers["Retry-After"] = str(RETRY_S)
    return response
