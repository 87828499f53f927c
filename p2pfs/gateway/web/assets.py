"""Serves the console's static files. They are read once, sent gzip-compressed, and revalidated by ETag."""

from __future__ import annotations

import functools
import gzip
import hashlib
import html
import re
from pathlib import Path
from typing import NamedTuple

from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.core.auth.rights import Right
from p2pfs.gateway.common.request_context import RequestContext

FOLDER = Path(__file__).parent / "pages"
CONTENT_TYPES = {
    ".html": "text/html; charset=utf-8", ".css": "text/css; charset=utf-8", ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
CSP = "; ".join((
    "default-src 'self'", "object-src 'none'", "base-uri 'none'", "form-action 'self'", "frame-ancestors 'none'",
    # File names are untrusted text. With Trusted Types, the browser refuses to parse any string as HTML.
    "require-trusted-types-for 'script'", "trusted-types 'none'",
))
PAGES = ("files", "shares", "buckets", "keys", "cluster")
"""The first path segments at which the console is served. pages/router.js has the same."""
MIN_GZIP_BYTES = 1024
"""Smaller bodies gain nothing from gzip."""


class Asset(NamedTuple):
    """A static file, in plain and in compressed form."""

    body: bytes
    gzipped: bytes
    etag: str
    content_type: str


def make_asset(body: bytes, content_type: str) -> Asset:
    """Compress a body and compute its ETag."""
    return Asset(body, gzip.compress(body, 9, mtime=0), hashlib.sha256(body).hexdigest()[:20], content_type)


@functools.cache
def _files() -> dict[str, Asset]:
    paths = [path for path in FOLDER.rglob("*") if path.suffix in CONTENT_TYPES]
    return {
        path.relative_to(FOLDER).as_posix(): make_asset(path.read_bytes(), CONTENT_TYPES[path.suffix]) for path in paths
    }


@functools.cache
def _console(rights: Right, is_anonymous: bool) -> Asset:
    """Return the console's page with the caller's rights filled in, so that it offers only permitted actions."""
    names = [str(right.name).lower() for right in (Right.READ, Right.STORE, Right.ADMINISTER) if right in rights]
    may = " ".join(names if is_anonymous else [*names, "login"])
    file = _files()["index.html"]
    return make_asset(file.body.replace(b"{{may}}", may.encode()), file.content_type)


def login_page(status: int, destination: str, error: str = "") -> Response:
    """Return the login form, which leads to the console's address `destination`."""
    file = _files()["entrance.html"]
    values = {"next": destination, "error": error}
    page = re.sub(r"\{\{(\w+)\}\}", lambda match: html.escape(values[match[1]]), file.body.decode())
    # Under the default no-referrer policy, the form would be posted without its origin.
    headers = {"Cache-Control": "no-store", "Content-Security-Policy": CSP, "Referrer-Policy": "same-origin"}
    return Response(page, status, headers, content_type=file.content_type)


def console_address(address: str) -> str:
    """Return `address` if it is a page of the console, and otherwise /, so that a login never leads elsewhere."""
    return address if re.fullmatch(rf"/({'|'.join(PAGES)})(/[\w.-]*)*(\?[!-~]*)?", address, re.ASCII) else "/"


def handle(ctx: RequestContext) -> Response:
    """Handle GET /pages/NAME. These files hold no secrets, so no token is needed."""
    asset = _files().get("/".join(ctx.segments[1:]))
    if asset is None or asset.content_type == CONTENT_TYPES[".html"]:
        raise errors.NotFound(f"there is nothing at {ctx.request.path[:200]}")
    return send(ctx.request, asset)


def home(ctx: RequestContext) -> Response:
    """Serve the console, or the login form, at the address of any page. As the catch-all route, give others a 404."""
    request = ctx.request
    if ctx.segments != [""] and ctx.segments[0] not in PAGES:
        raise errors.NotFound(f"there is nothing at {request.path[:200]}")
    if Right.READ not in ctx.rights:
        address = f"{request.path}?{request.query_string.decode('latin-1')}".removesuffix("?")
        return login_page(401, console_address(address))
    return send(request, _console(ctx.rights, ctx.is_anonymous))


def send(request: Request, asset: Asset) -> Response:
    """Build the response for an asset, honoring Accept-Encoding and conditional headers."""
    use_gzip = len(asset.body) >= MIN_GZIP_BYTES and "gzip" in request.headers.get("Accept-Encoding", "")
    response = Response(asset.gzipped if use_gzip else asset.body, content_type=asset.content_type)
    response.headers.update({
        "Cache-Control": "no-cache", "Content-Security-Policy": CSP, "Vary": "Accept-Encoding, Cookie",
    })
    if use_gzip:
        response.headers["Content-Encoding"] = "gzip"
    response.set_etag(asset.etag + ("-gzip" if use_gzip else ""))
    response.make_conditional(request)
    return response
