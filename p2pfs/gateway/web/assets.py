"""Serves the console's static files. They are read once, sent gzip-compressed, and revalidated by ETag."""

from __future__ import annotations

import functools
import gzip
import hashlib
from pathlib import Path
from typing import NamedTuple

from werkzeug.wrappers import Request, Response

from p2pfs import errors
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
def files() -> dict[str, Asset]:
    """Return all files by their paths below /pages/."""
    paths = [path for path in FOLDER.rglob("*") if path.suffix in CONTENT_TYPES]
    return {
        path.relative_to(FOLDER).as_posix(): make_asset(path.read_bytes(), CONTENT_TYPES[path.suffix]) for path in paths
    }


def handle(ctx: RequestContext) -> Response:
    """Handle GET /pages/NAME. These files hold no secrets, so no token is needed."""
    asset = files().get("/".join(ctx.segments[1:]))
    if asset is None or asset.content_type == CONTENT_TYPES[".html"]:
        raise errors.NotFound(f"there is nothing at {ctx.request.path[:200]}")
    return send(ctx.request, asset)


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
