"""The dashboard's files: read once, sent compressed, and asked for again only to hear that they are as they were."""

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
    # Names of files are text: a browser that knows this refuses to read any text as HTML.
    "require-trusted-types-for 'script'", "trusted-types 'none'",
))
SMALL_BYTES = 1024
"""What is smaller gains nothing by gzip."""


class Asset(NamedTuple):
    """A file as it is sent."""

    body: bytes
    packed: bytes
    etag: str
    kind: str


def make(body: bytes, kind: str) -> Asset:
    """An asset of these bytes."""
    return Asset(body, gzip.compress(body, 9, mtime=0), hashlib.sha256(body).hexdigest()[:20], kind)


@functools.cache
def _files() -> dict[str, Asset]:
    found = [path for path in FOLDER.iterdir() if path.suffix in KINDS]
    return {path.name: make(path.read_bytes(), KINDS[path.suffix]) for path in found}


@functools.cache
def _page(name: str, rights: Right) -> Asset:
    """A page that knows what its visitor may: what he may not, it does not offer."""
    words = [str(right.name).lower() for right in (Right.READ, Right.STORE, Right.ADMINISTER) if right in rights]
    file = _files()[name]
    return make(file.body.replace(b"{{may}}", " ".join(words).encode()), file.kind)


def answer(visit: RequestContext) -> Response:
    """GET /pages/NAME: nothing in them is secret."""
    asset = _files().get(visit.words[1]) if len(visit.words) == 2 else None
    if asset is None or asset.kind == KINDS[".html"]:
        raise errors.NotFound(f"there is nothing at {visit.request.path[:200]}")
    return send(visit.request, asset)


def home(visit: RequestContext) -> Response:
    """GET /: the dashboard, or for who may not see it how to get in. Last of all rooms: any other path is nothing."""
    if visit.words != [""]:
        raise errors.NotFound(f"there is nothing at {visit.request.path[:200]}")
    if Right.READ not in visit.rights:
        return send(visit.request, _page("entrance.html", Right(0)), 401)
    return send(visit.request, _page("index.html", visit.rights))


def send(request: Request, asset: Asset, status: int = 200) -> Response:
    """An asset as the browser can take it."""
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
