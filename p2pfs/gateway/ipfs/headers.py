"""The response headers of the IPFS gateway (path-gateway.md), including CORS."""

from __future__ import annotations

from urllib.parse import urlencode

from werkzeug.wrappers import Request, Response

from p2pfs.core.ipld.cid import CID
from p2pfs.gateway.common import file_names
from p2pfs.gateway.ipfs.content_path import ContentPath
from p2pfs.gateway.ipfs.format_negotiation import RequestedFormat

METHODS = "GET, HEAD, OPTIONS"
CORS = {
    "Access-Control-Allow-Origin": "*",
    "Access-Control-Allow-Methods": METHODS,
    "Access-Control-Allow-Headers": "Authorization, Content-Type, Range, User-Agent, X-Requested-With",
    "Access-Control-Expose-Headers": (
        "Content-Disposition, Content-Length, Content-Range, Etag, Ipfs-Uri, X-Chunked-Output, X-Ipfs-Path, "
        "X-Ipfs-Roots, X-Stream-Output"
    ),
}
"""The specification lets any origin read. `*` excludes cookies, so other sites see only what is public."""
IMMUTABLE = "max-age=29030400, immutable"


def add_address(response: Response, address: ContentPath, trail: list[CID], path: str) -> None:
    """Set the headers that name the content path and its CIDs. `path` is the requested path, decoded."""
    response.headers["Ipfs-Uri"] = address.uri
    response.headers["X-Ipfs-Roots"] = ",".join(map(str, trail))
    if path.isascii() and path.isprintable():  # other characters are not valid in a header
        response.headers["X-Ipfs-Path"] = path


def add_disposition(response: Response, request: Request, kind: str, default: str | None) -> None:
    """Set Content-Disposition from the `filename` and `download` parameters and the defaults, if any applies."""
    filename = request.args.get("filename")
    download = request.args.get("download")
    if download is not None and download.lower() not in ("false", "0", "no"):
        kind = "attachment"
    name = file_names.decode_filename(filename) if filename else default
    if name is not None:
        response.headers["Content-Disposition"] = file_names.disposition(kind, name)
    elif kind == "attachment":
        response.headers["Content-Disposition"] = kind


def add_location(response: Response, request: Request, address: ContentPath, requested: RequestedFormat) -> None:
    """Set Content-Location if only `Accept` chose the format, so that caches keyed by URL get a distinct URL."""
    if requested.format and not requested.is_in_url:
        query = [*request.args.items(multi=True), ("format", requested.format)]
        response.headers["Content-Location"] = f"{address.path}?{urlencode(query, errors='replace')}"
