"""The content paths and headers of the IPFS gateway (path-gateway.md, IPIP-0548): formats, caching and CORS."""

from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import urlencode

from werkzeug.http import parse_accept_header, parse_options_header
from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway.common import file_names
from p2pfs.gateway.common.file_names import escaped
from p2pfs.gateway.common.html_template import MAX_ACCEPT_CHARS

MEDIA_TYPES = {
    "raw": "application/vnd.ipld.raw",
    "car": "application/vnd.ipld.car",
    "tar": "application/x-tar",
    "dag-json": "application/vnd.ipld.dag-json",
    "dag-cbor": "application/vnd.ipld.dag-cbor",
    "json": "application/json",
    "cbor": "application/cbor",
}
_FORMATS = {media_type: name for name, media_type in MEDIA_TYPES.items()}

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


class ContentPath(NamedTuple):
    """A root CID and the path segments below it."""

    base: str
    """The URL path of the root, without a trailing slash."""
    root: CID
    names: tuple[str, ...] = ()
    is_folder: bool = False
    """Whether the path ends in a slash."""
    root_name: str = ""
    """The name of the root itself, if it has one."""
    encrypted: EncryptedContent | None = None
    """Set if the path names an encrypted object, whose ciphertext is the root."""

    @property
    def path(self) -> str:
        """The escaped URL path, for links and redirects."""
        return "/".join((self.base, *map(escaped, self.names)))

    @property
    def uri(self) -> str:
        """The canonical ipfs:// URI, regardless of how the request spelled the path."""
        root = CID(self.root.codec, self.root.multihash)
        return "/".join((f"ipfs://{root}", *map(escaped, self.names))) + "/" * self.is_folder


def parse_path(segments: list[str]) -> ContentPath:
    """Parse the path segments after `/ipfs/`. Raises UsageError or BadCid.

    An encoded slash (%2F) also separates segments and dot segments are resolved, so no name can be `a/b` or `..`.
    """
    parts = "/".join(segments).split("/")
    names: list[str] = []
    for part in parts:
        if part == ".." and not names:
            raise errors.UsageError("the path leads out of /ipfs/")
        if part == "..":
            names.pop()
        elif part not in ("", "."):
            names.append(part)
    if not names:
        raise errors.UsageError("a CID is required: /ipfs/CID or /ipfs/CID/path")
    root = CID.parse(names[0])
    return ContentPath(f"/ipfs/{escaped(names[0])}", root, tuple(names[1:]), parts[-1] in ("", ".", ".."))


class RequestedFormat(NamedTuple):
    """The result of content negotiation."""

    format: str | None
    """A key of MEDIA_TYPES, or None for the deserialized file or directory."""
    parameters: Mapping[str, str] = {}
    """The media type's parameters, which configure a CAR response."""
    is_in_url: bool = True
    """Whether the URL names the format, so that caches can distinguish the representations by URL."""


def negotiate(query: Mapping[str, str], accept: str) -> RequestedFormat:
    """Return the requested format. Raises UsageError for an unknown one.

    `format` takes precedence over Accept, but the header's parameters for that format still apply. `car-version`,
    `car-order` and `car-dups` override those parameters.
    """
    accepted = _accepted(accept)
    name = query.get("format")
    if name is not None and name not in MEDIA_TYPES:
        raise errors.UsageError(f"unsupported format={name[:40]!r}; use {', '.join(MEDIA_TYPES)}")
    chosen = name or next(iter(accepted), None)
    parameters = dict(accepted.get(chosen, {})) if chosen else {}
    if chosen == "car":
        parameters |= {key: query[f"car-{key}"] for key in ("version", "order", "dups") if f"car-{key}" in query}
    return RequestedFormat(chosen, parameters, name is not None)


def _accepted(accept: str) -> dict[str, dict[str, str]]:
    """Return the formats in an `Accept` header with their parameters, most preferred first."""
    formats: dict[str, dict[str, str]] = {}
    for value, quality in parse_accept_header(accept[:MAX_ACCEPT_CHARS]):
        media_type, parameters = parse_options_header(value)
        name = _FORMATS.get(media_type.lower())
        if name is not None and quality > 0:
            formats.setdefault(name, parameters)
    return formats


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
