"""Serves the dashboard's static files. They are read once, sent gzip-compressed, and revalidated by ETag."""

from __future__ import annotations

import functools
import gzip
import hashlib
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
    paths = [path for path in FOLDER.iterdir() if path.suffix in CONTENT_TYPES]
    return {path.name: make_asset(path.read_bytes(), CONTENT_TYPES[path.suffix]) for path in paths}


@functools.cache
def _page(name: str, rights: Right) -> Asset:
    """Return an HTML page with the caller's rights filled in, so that it offers only permitted actions."""
    names = [str(right.name).lower() for right in (Right.READ, Right.STORE, Right.ADMINISTER) if right in rights]
    file = _files()[name]
    return make_asset(file.body.replace(b"{{may}}", " ".join(names).encode()), file.content_type)


def handle(ctx: RequestContext) -> Response:
    """Handle GET /pages/NAME. These files hold no secrets, so no token is needed."""
    asset = _files().get(ctx.segments[1]) if len(ctx.segments) == 2 else None
    if asset is None or asset.content_type == CONTENT_TYPES[".html"]:
        raise errors.NotFound(f"there is nothing at {ctx.request.path[:200]}")
    return send(ctx.request, asset)


def home(ctx: RequestContext) -> Response:
    """Handle GET / with the dashboard, or login instructions. As the catch-all route, it gives other paths a 404."""
    if ctx.segments != [""]:
        raise errors.NotFound(f"there is nothing at {ctx.request.path[:200]}")
    if Right.READ not in ctx.rights:
        return send(ctx.request, _page("entrance.html", Right(0)), 401)
    return send(ctx.request, _page("index.html", ctx.rights))


def send(request: Request, asset: Asset, status: int = 200) -> Response:
    """Build the response for an asset, honoring Accept-Encoding and conditional headers."""
    use_gzip = len(asset.body) >= MIN_GZIP_BYTES and "gzip" in request.headers.get("Accept-Encoding", "")
    response = Response(asset.gzipped if use_gzip else asset.body, status, content_type=asset.content_type)
    response.headers.update({
        "Cache-Control": "no-cache", "Content-Security-Policy": CSP, "Vary": "Accept-Encoding, Cookie",
    })
    if use_gzip:
        response.headers["Content-Encoding"] = "gzip"
    if status == 200:
        response.set_etag(asset.etag + ("-gzip" if use_gzip else ""))
        response.make_conditional(request)
    return response
