"""Maps the exception classes of `errors.py` to HTTP responses. An unlisted class gets the status of its parent."""

import json
import re

from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.access.principal import ANONYMOUS
from p2pfs.gateway.common.token_auth import PRINCIPAL
from p2pfs.gateway.http.conditional import ConditionFailed

STATUS: dict[type[errors.P2pfsError], int] = {
    errors.P2pfsError: 500,
    errors.UsageError: 400,
    errors.Unsupported: 501,
    errors.NotFound: 404,
    errors.Unavailable: 503,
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
    errors.Changed: 412,
}
ERROR_TOKEN = "p2pfs.error"
"""The WSGI environ key for the name of the error with which a request was refused."""
RETRY_AFTER_S = 5
"""The `Retry-After` value of a 503 response."""
_CID = re.compile(r"\b(ba[a-z2-7]{50,}|Qm[1-9A-Za-z]{44})\b")


def http_status(error: errors.P2pfsError) -> int:
    """Return the HTTP status code of the error's nearest listed class."""
    return next(STATUS[kind] for kind in type(error).__mro__ if kind in STATUS)


def error_response(error: errors.P2pfsError, request: Request | None = None, status: int | None = None) -> Response:
    """Build the error response: JSON for requests under /api/, plain text otherwise."""
    status, message = status or http_status(error), str(error)
    if request is not None:
        request.environ[ERROR_TOKEN] = error.token
        if request.environ.get(PRINCIPAL, ANONYMOUS).is_limited:  # the node names the blocks that it cannot read
            message = _CID.sub("(hidden)", message)
    if request is not None and request.path.startswith("/api/"):
        body = json.dumps({"error": error.token, "message": message}).encode()
        response = Response(body, status, content_type="application/json")
    else:
        body = f"{message}\n".encode("utf-8", "replace")
        response = Response(body, status, content_type="text/plain; charset=utf-8")
    if status == 401:
        response.headers["WWW-Authenticate"] = "Bearer"
    if status == 503:
        response.headers["Retry-After"] = str(RETRY_AFTER_S)
    return response
