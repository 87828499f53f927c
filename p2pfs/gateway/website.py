"""Serves buckets as static websites, as the website endpoints of Amazon S3 do. See docs/WEBSITES.md.

The website port reads no credentials: every visitor is an anonymous S3 caller.
"""

import contextlib
import copy
import logging
import re
import time
from collections.abc import Callable, Iterable, Mapping
from html import escape
from typing import Any, NamedTuple
from urllib.parse import quote
from wsgiref.types import WSGIEnvironment

from werkzeug.http import HTTP_STATUS_CODES

from p2pfs import errors
from p2pfs.buckets.names import is_bucket_name
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common import html_template
from p2pfs.gateway.common.credentials import Credentials
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.settings import GatewaySettings
from p2pfs.gateway.common.token_auth import has_session_cookie
from p2pfs.gateway.http import access_log, metrics
from p2pfs.gateway.http.server import FIELDS, refuse_overload
from p2pfs.gateway.s3 import authorization
from p2pfs.gateway.s3.handlers import cors, get_object
from p2pfs.gateway.s3.request import S3Address, S3Request, decode_key
from p2pfs.gateway.s3.response import S3Response
from p2pfs.protocol.rights import Right
from p2pfs.s3_formats.error_codes import ERROR_CODES, S3Error, code_for
from p2pfs.s3_formats.website_config import REDIRECT_LOCATION

log = logging.getLogger(__name__)
ROUTE = "website"
METHODS = ("GET", "HEAD", "OPTIONS")
ERROR_CODE = "x-amz-error-code"
_HOST = re.compile(r"([a-z0-9.-]{1,254})(:[0-9]{1,5})?")
_HINT = "Sites are served as BUCKET.DOMAIN for each of [s3] website_domains, or under a bucket name that has a dot"

_URL_SYNTAX = "%/:?#[]@!$&'()*+,;="

SELECTING_HEADERS = frozenset((
    "range", "if-range", "if-match", "if-none-match", "if-modified-since", "if-unmodified-since",
))
"""These apply to the page that was asked for, and not to an error document."""
_SELECTION_FAILURES = (304, 412, 416)
_DESCRIBING = ("Content-", "Cache-Control")
"""The headers of an error document that also hold for the error."""


VISITOR_HEADERS = SELECTING_HEADERS | {"host", "referer", "user-agent", cors.ORIGIN, cors.METHOD, cors.HEADERS}
"""The only headers that S3's handlers and the bucket policy get to see. They see no query."""


class WebsiteApplication:
    """Serves the buckets that have a website configuration, each under its own host name."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        self._backend = Backend(node)
        self._credentials = Credentials(node)
        self._hosts = Hosts()

    def configure(self, config: GatewaySettings) -> None:
        """Apply the configuration sent by the node."""
        self._hosts = Hosts(config["website_domains"].split(), config["names"].split())

    def __call__(self, environ: WSGIEnvironment, start_response: Callable[..., Any]) -> Iterable[bytes]:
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

    def _respond(self, request: S3Request, environ: WSGIEnvironment) -> S3Response:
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
    return S3Error(code_for(error))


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


class Hosts:
    """The host names under which sites are served.

    Browsers share cookies among all ports of a host, so a port of its own does not separate a site from the console.
    """

    def __init__(self, domains: Iterable[str] = (), console_names: Iterable[str] = ()) -> None:
        self._suffixes = sorted((f".{domain}" for domain in domains), key=len, reverse=True)
        self._console_names = frozenset(console_names)

    def bucket(self, host: str, cookies: str = "") -> str:
        """Return the bucket for a Host header, which is then also safe to use in a URL. Raises S3Error."""
        match = _HOST.fullmatch(host.lower())
        name = match[1].removesuffix(".") if match else ""
        # The console answers under any name. Its cookie shows one that the configuration does not list.
        if name in self._console_names or has_session_cookie(cookies):
            raise S3Error("AccessDenied", "The console uses this host name, so no site is served under it")
        bucket = next((name.removesuffix(it) for it in self._suffixes if name.endswith(it)), name)
        if "." not in name or not is_bucket_name(bucket):  # `localhost` and machine names lead to the console
            raise S3Error("NoSuchBucket", f"This host name is not that of a site. {_HINT}")
        return bucket


class Url(NamedTuple):
    """The URL that a visitor asked for."""

    scheme: str
    host: str
    """The validated Host header."""
    key: str
    """The decoded path without its first slash."""
    query: str
    """The query string, not decoded."""


class Site:
    """One anonymous request to a bucket with a website configuration."""

    def __init__(self, request: S3Request, website: Mapping[str, Any], url: Url) -> None:
        self._request = request
        self._website = website
        self._url = url

    def page(self) -> S3Response:
        """Return the object or a redirect. Raises S3Error, and the node's errors."""
        if redirect := _redirect_by_rule(self._website, self._url):
            return redirect
        key, suffix = self._url.key, self._website["IndexDocument"]["Suffix"]
        if not key or key.endswith("/"):
            return self._object_or_redirect(key + suffix)
        try:
            return self._object_or_redirect(key)
        except S3Error as error:
            # A denial may stand for a missing key. Treating both alike reveals nothing about private objects.
            if error.code in ("NoSuchKey", "AccessDenied") and self._is_readable(f"{key}/{suffix}"):
                return _redirect_to_folder(self._url)
            raise

    def error_page(self, error: S3Error) -> S3Response | None:
        """Return the site's own response to a failure of `page`, if it has one that anyone may read."""
        if redirect := _redirect_by_rule(self._website, self._url, error.status):
            return redirect
        if "ErrorDocument" not in self._website or not 400 <= error.status < 500:
            return None
        with contextlib.suppress(S3Error):
            document = self._read(self._website["ErrorDocument"]["Key"], self._request.method)
            headers = {name: value for name, value in document.headers.items() if name.startswith(_DESCRIBING)}
            return S3Response(document.content, error.status, {**headers, **error.headers})
        return None

    def _object_or_redirect(self, key: str) -> S3Response:
        try:
            response = self._read(key, self._request.method, is_selective=True)
        except S3Error as error:
            if error.status not in _SELECTION_FAILURES:
                raise
            response = self._read(key, "HEAD")  # a redirect precedes conditions and ranges (RFC 9110, 13.2.1)
            if REDIRECT_LOCATION not in response.headers:
                raise
        location = response.headers.get(REDIRECT_LOCATION)
        return response if location is None else _redirect_to_location(location)

    def _is_readable(self, key: str) -> bool:
        try:
            self._read(key, "HEAD")
        except S3Error:
            return False
        return True

    def _read(self, key: str, method: str, is_selective: bool = False) -> S3Response:
        """Run GetObject or HeadObject, authorized as on the S3 port."""
        request = copy.copy(self._request)
        request.method, request.address = method, request.address._replace(key=key)
        if not is_selective:
            request.headers = {name: value for name, value in request.headers.items() if name not in SELECTING_HEADERS}
        authorization.authorize(request, Right.READ, "GetObject", request.bucket, key)
        return get_object.get(request)


def _redirect_by_rule(website: Mapping[str, Any], url: Url, error_status: int | None = None) -> S3Response | None:
    """Apply the first rule that matches, either before the object is read or after that failed with `error_status`."""
    if "RedirectAllRequestsTo" in website:
        return _apply_rule(website["RedirectAllRequestsTo"], url, "")
    for rule in website.get("RoutingRules", ()):
        condition = rule.get("Condition", {})
        prefix, status = condition.get("KeyPrefixEquals", ""), condition.get("HttpErrorCodeReturnedEquals")
        if url.key.startswith(prefix) and (status and int(status)) == error_status:
            return _apply_rule(rule["Redirect"], url, prefix)
    return None


def _apply_rule(redirect: Mapping[str, str], url: Url, prefix: str) -> S3Response:
    # A visitor's path and query are escaped, and never decide the host.
    # As on Amazon S3, a replacement may start a query or fragment: single-page applications use `#!/`.
    if "ReplaceKeyWith" in redirect:
        path = quote(redirect["ReplaceKeyWith"], _URL_SYNTAX)
    elif "ReplaceKeyPrefixWith" in redirect:
        path = quote(redirect["ReplaceKeyPrefixWith"], _URL_SYNTAX) + quote(url.key.removeprefix(prefix))
    else:
        path = quote(url.key)
    scheme = redirect.get("Protocol", url.scheme)
    host = redirect.get("HostName", url.host if scheme == url.scheme else url.host.partition(":")[0])
    location = _with_query(f"{scheme}://{host.removesuffix('/')}/{path}", url.query)
    return S3Response(status=int(redirect.get("HttpRedirectCode", 301)), headers={"Location": location})


def _redirect_to_folder(url: Url) -> S3Response:
    """Redirect from `/dir` to `/dir/`."""
    path = quote(url.key)
    if path.startswith("/"):
        path = f"%2F{path[1:]}"  # browsers would read `//name/` as another host
    return S3Response(status=302, headers={"Location": _with_query(f"/{path}/", url.query)})


def _redirect_to_location(location: str) -> S3Response:
    """Redirect to an object's `x-amz-website-redirect-location`."""
    with contextlib.suppress(UnicodeError):
        location = location.encode("latin-1").decode()  # header bytes arrive as Latin-1, a form's text as UTF-8
    return S3Response(status=301, headers={"Location": quote(location, _URL_SYNTAX, errors="replace")})


def _with_query(location: str, query: str) -> str:
    if not query or "?" in location or "#" in location:
        return location
    return f"{location}?{quote(query, _URL_SYNTAX, 'latin-1')}"
