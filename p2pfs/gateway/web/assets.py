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
KINDS = {
    ".html": "text/html; charset=utf-8", ".css": "text/css; charset=utf-8", ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
POLICY = "; ".join((
    "default-src 'self'", "object-src 'none'", "base-uri 'none'", "form-action 'self'", "frame-ancestors 'none'",
    # File names are untrusted text. With Trusted Types, the browser refuses to parse any string as HTML.
    "require-trusted-types-for 'script'", "trusted-types 'none'",
))
SMALL_BYTES = 1024
"""Smaller bodies gain nothing from gzip."""


class Asset(NamedTuple):
    """A static file, in plain and in compressed form."""

    body: bytes
    packed: bytes
    etag: str
    kind: str


def make(body: bytes, kind: str) -> Asset:
    """Compress a body and compute its ETag."""
    return Asset(body, gzip.compress(body, 9, mtime=0), hashlib.sha256(body).hexdigest()[:20], kind)


@functools.cache
def _files() -> dict[str, Asset]:
    found = [path for path in FOLDER.iterdir() if path.suffix in KINDS]
    return {path.name: make(path.read_bytes(), KINDS[path.suffix]) for path in found}


@functools.cache
def _page(name: str, rights: Right) -> Asset:
    """Return an HTML page with the caller's rights filled in, so that it offers only permitted actions."""
    words = [str(right.name).lower() for right in (Right.READ, Right.STORE, Right.ADMINISTER) if right in rights]
    file = _files()[name]
    return make(file.body.replace(b"{{may}}", " ".join(words).encode()), file.kind)


def answer(visit: RequestContext) -> Response:
    """Handle GET /pages/NAME. These files hold no secrets, so no token is needed."""
    asset = _files().get(visit.words[1]) if len(visit.words) == 2 else None
    if asset is None or asset.kind == KINDS[".html"]:
        raise errors.NotFound(f"there is nothing at {visit.request.path[:200]}")
    return send(visit.request, asset)


def home(visit: RequestContext) -> Response:
    """Handle GET / with the dashboard, or login instructions. As the catch-all route, it gives other paths a 404."""
    if visit.words != [""]:
        raise errors.NotFound(f"there is nothing at {visit.request.path[:200]}")
    if Right.READ not in visit.rights:
        return send(visit.request, _page("entrance.html", Right(0)), 401)
    return send(visit.request, _page("index.html", visit.rights))


def send(request: Request, asset: Asset, status: int = 200) -> Response:
    """Build the response for an asset, honoring Accept-Encoding and conditional headers."""
    packs = len(asset.body) >= SMALL_BYTES and "gzip" in request.headers.get("Accept-Encoding", "")
    response = Response(asset.packed if packs else asset.body, status, content_type=asset.kind)
    response.headers.update({
        "Cache-Control": "no-cache", "Content-Security-Policy": POLICY, "Vary": "Accept-Encoding, Cookie",
    })
    if packs:
        response.headers["Content-Encoding"] = "gzip"
    if status == 200:
        response.set_etag(asset.etag + ("-gzip" if packs else ""))
        response.make_conditional(request)
    return response
