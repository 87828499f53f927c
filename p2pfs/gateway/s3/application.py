"""The S3 gateway's WSGI application: parses a request, checks its inputs, authorizes it, and calls its handler."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from typing import Any

from p2pfs import errors
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.http import metrics
from p2pfs.gateway.s3 import access, routing, xml_documents
from p2pfs.gateway.s3.addressing import VIRTUAL_HOST_HINT
from p2pfs.gateway.s3.backend import Backend
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.handlers import cors, post_object
from p2pfs.gateway.s3.request import S3Request, Signers
from p2pfs.gateway.s3.response import Response

log = logging.getLogger(__name__)

ROOM = "s3"
CODES: dict[type[errors.P2pfsError], str] = {
    errors.QuotaExceeded: "QuotaExceeded",
    errors.NoSpace: "InsufficientStorage", errors.Unreachable: "ServiceUnavailable", errors.Busy: "SlowDown",
    errors.TooFewNodes: "ServiceUnavailable", errors.DeadlinePassed: "ServiceUnavailable",
    errors.Interrupted: "RequestTimeout", errors.P2pfsError: "InternalError",
}
"""Maps node errors to S3 error codes. An unlisted class gets the code of its parent."""


class S3Application:
    """The WSGI application of the S3 gateway."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        self._backend = Backend(node)
        self._signers = Signers(node)
        self._domains: list[str] = []

    def obey(self, orders: dict[str, Any]) -> None:
        """Apply the configuration sent by the node."""
        self._domains = orders["domains"].split()

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        """Handle one request, add the common response headers and record metrics."""
        began = time.monotonic()
        request = S3Request(environ, self._node, self._backend, self._signers, self._domains)
        response = self._answer(request)
        response.headers["x-amz-request-id"] = request.id
        response.headers.setdefault("Server", "p2pfs")
        response.headers.update(cors.headers(request))
        environ[metrics.ROOM] = ROOM
        metrics.count(ROOM, request.method, response.status_code, time.monotonic() - began)
        return response(environ, start_response)

    @staticmethod
    def _answer(request: S3Request) -> Response:
        try:
            return _handle(request)
        except S3Error as error:
            return _refusal(request, _with_hint(request, error))
        except errors.P2pfsError as error:
            code = next(CODES[kind] for kind in type(error).__mro__ if kind in CODES)
            log.warning("request %s: %s", request.id, error)
            return _refusal(request, S3Error(code, str(error)))
        except Exception:
            log.exception("request %s: %s %s failed", request.id, request.method, request.path[:200])
            return _refusal(request, S3Error("InternalError"))


def _handle(request: S3Request) -> Response:
    request.read_query()
    operation = routing.find(request.method, request.address, request.query, request.headers)
    routing.check_inputs(operation, request.query, request.headers)
    if operation.handler is post_object.post:
        post_object.read_form(request)
        routing.check_inputs(operation, request.query, request.headers)
    if operation.needs:
        version_id = request.query.get("versionId", "")
        access.need(request, operation.needs, operation.action, request.bucket, request.key, version_id)
        access.authorize_inputs(request, operation.action)
    return operation.handler(request)


def _with_hint(request: S3Request, error: S3Error) -> S3Error:
    """Add a hint to the error if the request looks virtual-hosted-style but was parsed as path-style."""
    label, dot, _ = request.headers.get("host", "").partition(".")
    if error.code not in ("NoSuchBucket", "InvalidBucketName", "MethodNotAllowed") or not dot or label.isdigit():
        return error
    try:
        if request.address.is_by_host or not request.backend.seen(label):
            return error
    except errors.P2pfsError:
        return error
    return S3Error(error.code, f"{error.message}. {VIRTUAL_HOST_HINT}", error.headers, **error.fields)


def _refusal(request: S3Request, error: S3Error) -> Response:
    if error.status == 304:
        return Response(status=304, headers=error.headers)
    body = b"" if request.method == "HEAD" else xml_documents.refusal(error, request.path, request.id)
    response = Response(body, error.status, error.headers, content_type="application/xml")
    if error.status == 503:
        response.headers["Retry-After"] = "1"
    return response
