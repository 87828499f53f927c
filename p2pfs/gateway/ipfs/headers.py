"""What answers about content say in their headers (path-gateway.md), and what they keep pages of users from doing."""

from __future__ import annotations

from urllib.parse import urlencode

from werkzeug.http import quote_etag
from werkzeug.wrappers import Request, Response

from p2pfs.core.ipld.cid import CID
from p2pfs.gateway.ipfs import file_names
from p2pfs.gateway.ipfs.content_path import ContentPath
from p2pfs.gateway.ipfs.formats import RequestedFormat

METHODS = "GET, HEAD, OPTIONS"
CROSS_ORIGIN = {
    "Access-Control-Allow-Origin": "*",
    "Access-Control-Allow-Methods": METHODS,
    "Access-Control-Allow-Headers": "Authorization, Content-Type, Range, User-Agent, X-Requested-With",
    "Access-Control-Expose-Headers": (
        "Content-Disposition, Content-Length, Content-Range, Etag, Ipfs-Uri, X-Chunked-Output, X-Ipfs-Path, "
        "X-Ipfs-Roots, X-Stream-Output"
    ),
}
"""Pages of any site may read, as the specification wants it. `*` keeps cookies out: they see what everybody sees."""
SANDBOX = "sandbox allow-scripts allow-forms allow-popups allow-downloads allow-modals"
"""A stored page has an origin of its own, so that it can neither read the dashboard nor act in its name."""
FOREVER = "max-age=29030400, immutable"
REVALIDATE = "no-cache"


def add_address(response: Response, address: ContentPath, trail: list[CID], path: str) -> None:
    """What was asked for, and the CIDs on the way. `path` as it was asked, decoded."""
    response.headers["Ipfs-Uri"] = address.uri
    response.headers["X-Ipfs-Roots"] = ",".join(map(str, trail))
    if path.isascii() and path.isprintable():  # nothing else can stand in a header
        response.headers["X-Ipfs-Path"] = path


def add_name(response: Response, request: Request, kind: str, default: str | None) -> None:
    """Content-Disposition, by the parameters `filename` and `download`; none when nothing asks for it."""
    given = request.args.get("filename")
    download = request.args.get("download")
    if download is not None and download.lower() not in ("false", "0", "no"):
        kind = "attachment"
    name = file_names.wished(given) if given else default
    if name is not None:
        response.headers["Content-Disposition"] = file_names.disposition(kind, name)
    elif kind == "attachment":
        response.headers["Content-Disposition"] = kind


def add_location(response: Response, request: Request, address: ContentPath, wish: RequestedFormat) -> None:
    """Content-Location, when `Accept` alone chose the format: caches that go by the address need another one."""
    if wish.format and not wish.is_in_url:
        query = [*request.args.items(multi=True), ("format", wish.format)]
        response.headers["Content-Location"] = f"{address.path}?{urlencode(query, errors='replace')}"


def set_etag(response: Response, etag: str, weak: bool = False) -> None:
    """Etag, in quotes."""
    response.headers["Etag"] = quote_etag(etag, weak)
