"""The WSGI application of the website port. It reads no credentials: every visitor is an anonymous S3 caller."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from html import escape
from typing import Any

from werkzeug.http import HTTP_STATUS_CODES

from p2pfs import errors
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common import html_template
from p2pfs.gateway.common.credentials import Credentials
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.http import access_log, metrics
from p2pfs.gateway.http.server import FIELDS, refuse_overload
from p2pfs.gateway.s3.addressing import S3Address, decode_key
from p2pfs.gateway.s3.handlers import cors
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response
from p2pfs.gateway.website.hosts import Hosts
from p2pfs.gateway.website.redirects import Url
from p2pfs.gateway.website.site import SELECTING_HEADERS, Site
from p2pfs.s3_formats.error_codes import ERROR_CODES, NODE_ERROR_CODES, S3Error

log = logging.getLogger(__name__)

ROUTE = "website"
METHODS = ("GET", "HEAD", "OPTIONS")
ERROR_CODE = "x-amz-error-code"
VISITOR_HEADERS = SELECTING_HEADERS | {"host", "referer", "user-agent", cors.ORIGIN, cors.METHOD, cors.HEADERS}
"""The only headers that S3's handlers and the bucket policy get to see. They see no query."""


class WebsiteApplication:
    """Serves the buckets that have a website configuration, each under its own host name."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        self._backend = Backend(node)
        self._credentials = Credentials(node)
        self._hosts = Hosts()

    def configure(self, config: dict[str, Any]) -> None:
        """Apply the configuration sent by the node."""
        self._hosts = Hosts(config["website_domains"].split(), config["names"].split())

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        """Handle one request, add the common response headers and record metrics."""
        started = time.monotonic()
        request = S3Request(environ, self._node, self._backend, self._credentials, [])
        request.claim, request.address = None, S3Address()
        request.headers = {name: value for name, value in request.headers.items() if name in VISITOR_HEADERS}
        try:
            refuse_overload(environ)
            response = self._respond(request, environ)
        except errors.P2pfsError as error:
            response = _error_page(request, _to_s3_error(request, error))
        except Exception:
            log.exception("request %s: %s %s failed", request.id, request.method, request.path[:200])
            response = _error_page(request, S3Error("InternalError"))
        response.headers.update({"x-amz-request-id": request.id, "Server": "p2pfs", **cors.headers(request)})
        environ[metrics.ROUTE_KEY] = ROUTE
        environ[access_log.DETAILS] = [{
            "request_id": request.id, "operation": "Website", "bucket": request.bucket,
            "error": response.headers.get(ERROR_CODE),
        }]
        metrics.record_request(ROUTE, request.method, response.status_code, time.monotonic() - started)
        return response(environ, start_response)

    def _respond(self, request: S3Request, environ: dict[str, Any]) -> S3Response:
        if request.method not in METHODS:
            raise S3Error("MethodNotAllowed", headers={"Allow": ", ".join(METHODS)}, Method=request.method)
        host = request.headers.get("host", "")
        request.address = S3Address(self._hosts.bucket(host, environ[FIELDS].get("cookie", "")), "", True)
        website = self._backend.bucket(request.bucket).website
        if not website:
            raise S3Error("NoSuchWebsiteConfiguration", BucketName=request.bucket)
        if request.method == "OPTIONS":
            return cors.preflight(request)
        url = Url(environ["wsgi.url_scheme"], host, decode_key(request.path[1:]), request.raw_query)
        site = Site(request, website, url)
        try:
            return site.page()
        except errors.P2pfsError as cause:
            error = _to_s3_error(request, cause)
        if error.status == 304:
            return S3Response(status=304, headers=error.headers)
        response = site.error_page(error) or _error_page(request, error)
        response.headers[ERROR_CODE] = error.code
        return response


def _to_s3_error(request: S3Request, error: errors.P2pfsError) -> S3Error:
    """Log a failure of the node. Visitors get only its code, as its message may name members and paths."""
    if isinstance(error, S3Error):
        return error
    log.warning("request %s: %s", request.id, error)
    return S3Error(next(NODE_ERROR_CODES[kind] for kind in type(error).__mro__ if kind in NODE_ERROR_CODES))


def _error_page(request: S3Request, error: S3Error) -> S3Response:
    """Build the page for an error that the site has no document for. It has the fields of Amazon's."""
    title = f"{error.status} {HTTP_STATUS_CODES[error.status]}"
    # The S3 port's advice on signing, which follows a denied action, is of no use here.
    message = ERROR_CODES[error.code].message if error.message.startswith("s3:") else error.message
    fields = {"Code": error.code, "Message": message, **error.fields, "RequestId": request.id}
    items = "".join(f"<li>{name}: {escape(value)}</li>\n" for name, value in fields.items())
    headers = {
        **error.headers, ERROR_CODE: error.code, "Content-Security-Policy": html_template.CSP,
        "Cache-Control": "no-store", **({"Retry-After": "1"} if error.status == 503 else {}),
    }
    page = html_template.page(title, f"<h1>{title}</h1>\n<ul>\n{items}</ul>\n")
    return S3Response(page, error.status, headers, html_template.HTML)
