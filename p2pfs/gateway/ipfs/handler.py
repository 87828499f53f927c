"""Handles IPFS gateway requests by serving a file, a directory's index.html or listing, or another response format."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CBOR, CID, DAG_CBOR, DAG_JSON, DOCUMENT_CODECS, JSON
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.gateway.common import block_loader, file_names, file_response, html_template, tar_response
from p2pfs.gateway.common.file_names import escaped
from p2pfs.gateway.common.file_response import add_sandbox
from p2pfs.gateway.common.html_template import accepts_html
from p2pfs.gateway.common.node_client import Resolved
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.http import memory_admission
from p2pfs.gateway.http.conditional import (
    Validators,
    is_not_modified,
    matches,
)
from p2pfs.gateway.http.streaming import CompositeBody
from p2pfs.gateway.ipfs import car_response, headers, html_pages
from p2pfs.gateway.ipfs.headers import MEDIA_TYPES, ContentPath, RequestedFormat, negotiate
from p2pfs.protocol.rights import Right

INDEX = "index.html"
_CODEC_FORMATS = {JSON: "json", CBOR: "cbor", DAG_JSON: "dag-json", DAG_CBOR: "dag-cbor"}
_AS_STORED = {"json": (JSON, DAG_JSON), "cbor": (CBOR, DAG_CBOR), "dag-json": (DAG_JSON,), "dag-cbor": (DAG_CBOR,)}
"""For each format, the codecs whose blocks can be served without conversion."""


class _IpfsRequest(NamedTuple):
    """A parsed gateway request."""

    ctx: RequestContext
    address: ContentPath
    requested: RequestedFormat
    is_immutable: bool
    """Whether the path is immutable: true under /ipfs/, false under /pins/."""


def handle(ctx: RequestContext) -> Response:
    """Handle GET, HEAD and OPTIONS for /ipfs/CID[/path]."""
    return _handle_with_headers(ctx, lambda: (headers.parse_path(ctx.segments[1:]), True))


def handle_pin(ctx: RequestContext) -> Response:
    """Handle GET, HEAD and OPTIONS for /pins/NAME[/path], using the newest pin with that name."""
    return _handle_with_headers(ctx, lambda: (_find_pin(ctx), False))


def _handle_with_headers(ctx: RequestContext, locate: Callable[[], tuple[ContentPath, bool]]) -> Response:
    """Handle a request and add the CORS and sandbox headers to the response, including error responses."""
    request = ctx.request
    try:
        if request.method == "OPTIONS":  # a CORS preflight carries no token
            response = Response(status=204, headers={"Allow": headers.METHODS})
        elif request.method not in ("GET", "HEAD"):
            response = Response("this gateway is read-only\n", 405, headers={"Allow": headers.METHODS})
        else:
            ctx.require(Right.READ, admits_limited=True)
            requested = negotiate(request.args, request.headers.get("Accept", ""))
            address, is_immutable = locate()
            response = _respond(_IpfsRequest(ctx, address, requested, is_immutable))
    except errors.P2pfsError as error:
        response = html_template.error_page(error, request.headers.get("Accept", ""))
        if isinstance(error, errors.NotFound) and request.cache_control.only_if_cached:
            response.status_code = 412
    response.headers.update(headers.CORS)
    add_sandbox(response)
    return response


def _find_pin(ctx: RequestContext) -> ContentPath:
    segments = ctx.segments[1:]
    is_folder = len(segments) > 1 and not segments[-1]
    segments = segments[:-1] if is_folder else segments
    try:
        resolved = ctx.node.resolve(name := "/".join(segments))
    except (errors.UsageError, errors.Forbidden) as error:  # an object has this name too, perhaps a private one
        try:
            resolved = ctx.node.resolve(PIN_SCHEME + name)
        except errors.NotFound:
            raise error from None
    count = len(segments) - (len(resolved.trail) - 1)  # pin names may contain slashes
    base = "/".join(("/pins", *map(escaped, segments[:count])))
    return ContentPath(
        base, resolved.trail[0], tuple(segments[count:]), is_folder, segments[count - 1], resolved.encrypted
    )


class _Draft(NamedTuple):
    """A response that still needs its path, file name and caching headers."""

    response: Response
    trail: list[CID]
    etag: str
    is_weak: bool = False
    disposition: str = "inline"
    name: str | None = None
    """The file name for Content-Disposition, or None to leave it to the URL."""
    alt_etag: str = ""
    """A second ETag that also satisfies If-None-Match."""
    is_cacheable: bool = True


def _respond(req: _IpfsRequest) -> Response:
    ctx, address, requested, is_immutable = req
    request = ctx.request
    if "Service-Worker" in request.headers and not (address.names or address.is_folder):
        raise errors.UsageError("a service worker for this path would also control other content")
    if address.encrypted and requested.format in ("raw", "car"):
        raise errors.Encrypted(f"the object is encrypted, so format={requested.format} would give ciphertext")
    draft = _FORMAT_HANDLERS.get(requested.format or "", _default_format)(req)
    if isinstance(draft, Response):
        return draft
    response = draft.response
    if is_not_modified(request.headers, Validators(draft.etag, is_weak=draft.is_weak)) or (draft.alt_etag and matches(
        request.headers.get("If-None-Match", ""), Validators(draft.alt_etag), is_strong=False
    )):
        response = Response(status=304)
    response.set_etag(draft.etag, draft.is_weak)
    headers.add_disposition(response, request, draft.disposition, draft.name)
    headers.add_location(response, request, address, requested)
    path = "/".join(("", *ctx.segments)) if is_immutable else "/".join((f"/ipfs/{address.root}", *address.names))
    if not address.encrypted:  # IPFS clients follow these headers, and would get ciphertext
        headers.add_address(response, address, draft.trail, path)
    response.headers["Vary"] = "Accept"
    if not is_immutable or response.status_code == 416:
        response.headers["Cache-Control"] = "no-cache"
    elif draft.is_cacheable:
        response.headers["Cache-Control"] = f"{'public' if ctx.is_public else 'private'}, {headers.IMMUTABLE}"
    return response


# --- blocks --------------------------------------------------------------------------------------


def _car(req: _IpfsRequest) -> _Draft:
    response, trail, etag = car_response.respond(req.ctx, req.address, req.requested)
    return _Draft(response, trail, etag, is_weak=True, disposition="attachment", name=f"{trail[-1]}.car")


def _raw(req: _IpfsRequest) -> _Draft:
    node, address = req.ctx.node, req.address
    load = partial(block_loader.load, node)
    trail, _ = car_response.resolve_path(
        load, address.root, [name.encode("utf-8", "surrogateescape") for name in address.names]
    )
    cid = trail[-1]

    def read(offset: int, length: int) -> Iterator[bytes]:
        yield load(cid)[offset : offset + length]

    is_file = cid.is_leaf
    size = (node.resolve(str(cid)).size or 0) if is_file else len(load(cid))
    response = file_response.respond(
        req.ctx.request, partial(node.read, cid) if is_file else read, size, MEDIA_TYPES["raw"], f"{cid}.raw"
    )
    return _Draft(response, trail, f"{cid}.raw", disposition="attachment", name=f"{cid}.bin")


# --- deserialized responses ----------------------------------------------------------------------


def _resolve(req: _IpfsRequest, *more: str) -> Resolved:
    if content := req.address.encrypted:
        return Resolved(content.cid, "file", content.size, [content.cid], True, content)
    return req.ctx.node.resolve("/".join((str(req.address.root), *req.address.names, *more)))


def _tar(req: _IpfsRequest) -> _Draft:
    resolved = _resolve(req)
    name = _last_name(req.address) or str(resolved.cid)
    is_chunked = req.ctx.request.environ["SERVER_PROTOCOL"] != "HTTP/1.0"
    node = req.ctx.node
    pieces = block_loader.batched(node, tar_response.pieces(node, resolved.cid, name, resolved.encrypted))
    response = Response(CompositeBody(pieces, is_chunked), content_type=MEDIA_TYPES["tar"], direct_passthrough=True)
    return _Draft(
        response, resolved.trail, f"{resolved.cid}.x-tar", is_weak=True, disposition="attachment", name=f"{name}.tar"
    )


def _codec_format(req: _IpfsRequest) -> _Draft | Response:
    """Serve `json`, `cbor`, `dag-json` or `dag-cbor` without conversion. A UnixFS file is served as it is."""
    resolved, format = _resolve(req), str(req.requested.format)
    if resolved.cid.codec in _AS_STORED[format]:
        return _as_stored(req, resolved, format)
    if resolved.type == "file" and format in ("json", "cbor") and resolved.cid.codec not in _CODEC_FORMATS:
        return _file(req, resolved)
    text = f"{resolved.cid} is not stored as {format}, and nothing is converted here: format=raw gives the block\n"
    return Response(text, 406, content_type="text/plain; charset=utf-8")


def _as_stored(req: _IpfsRequest, resolved: Resolved, format: str) -> _Draft:
    cid, is_json = resolved.cid, format.endswith("json")
    etag = f"{cid}.{format}" if req.requested.format else str(cid)
    read = partial(req.ctx.node.read, cid)
    response = file_response.respond(req.ctx.request, read, resolved.size or 0, MEDIA_TYPES[format], etag)
    name = f"{cid}.{'json' if is_json else 'cbor'}"
    return _Draft(response, resolved.trail, etag, disposition="inline" if is_json else "attachment", name=name)


def _default_format(req: _IpfsRequest) -> _Draft | Response:
    """Serve the default representation: a file's bytes, or a page for a directory."""
    resolved = _resolve(req)
    if resolved.type == "directory":
        return _directory(req, resolved)
    if resolved.type == "symlink":
        target = dag.symlink_target(resolved.cid, block_loader.load(req.ctx.node, resolved.cid))
        return _Draft(Response(target, content_type="inode/symlink"), resolved.trail, str(resolved.cid))
    if resolved.cid.codec in DOCUMENT_CODECS and _wants_preview(req, resolved):
        return _preview(req, resolved)
    if resolved.cid.codec in _CODEC_FORMATS:
        return _as_stored(req, resolved, _CODEC_FORMATS[resolved.cid.codec])
    return _file(req, resolved)


def _wants_preview(req: _IpfsRequest, resolved: Resolved) -> bool:
    request = req.ctx.request
    is_download = "download" in request.args
    return (
        accepts_html(request.headers.get("Accept", ""))
        and not is_download
        and (resolved.size or 0) <= html_pages.MAX_DOCUMENT_BYTES
    )


def _preview(req: _IpfsRequest, resolved: Resolved) -> _Draft:
    text = html_pages.render_document(resolved.cid, block_loader.load(req.ctx.node, resolved.cid), req.address)
    response = Response(text, content_type=html_template.HTML, headers={"Content-Security-Policy": html_template.CSP})
    return _Draft(response, resolved.trail, html_pages.document_etag(resolved.cid), is_cacheable=False)


def _file(req: _IpfsRequest, resolved: Resolved) -> _Draft:
    request, read = req.ctx.request, req.ctx.node.reader(resolved)
    name, size = request.args.get("filename") or _last_name(req.address), resolved.size or 0

    def sniff() -> str:
        return file_names.type_by_content(b"".join(read(0, file_names.SNIFF_BYTES)), size <= file_names.SNIFF_BYTES)

    content_type = (file_names.type_by_name(name) if name else None) or sniff
    response = file_response.respond(request, read, size, content_type, str(resolved.cid))
    return _Draft(response, resolved.trail, str(resolved.cid))


def _last_name(address: ContentPath) -> str:
    """Return the last name in the path, or an empty string if the path is only a CID."""
    return address.names[-1] if address.names else address.root_name


def _directory(req: _IpfsRequest, resolved: Resolved) -> _Draft | Response:
    ctx, address = req.ctx, req.address
    if not address.is_folder:  # relative links in the page need the trailing slash
        query = ctx.request.query_string.decode("latin-1")
        response = Response(status=301 if req.is_immutable else 302)
        response.headers["Location"] = f"{address.path}/" + (f"?{query}" if query else "")
        headers.add_address(response, address, resolved.trail, "/".join(("", *ctx.segments)))
        return response
    try:
        index = _resolve(req, INDEX)
    except errors.NotFound:
        index = None
    if index is not None and index.type == "file":
        read, etag = partial(ctx.node.read, index.cid), str(resolved.cid)
        response = file_response.respond(ctx.request, read, index.size or 0, html_template.HTML, etag)
        return _Draft(response, resolved.trail, etag)
    number = html_pages.page_number(ctx.request.args.get("page"))
    memory_admission.take_for_listing(ctx.request.environ)
    response = Response(html_pages.render_listing(ctx.node, resolved.cid, address, number))
    response.content_type = html_template.HTML
    response.headers["Content-Security-Policy"] = html_template.CSP
    etag = html_pages.listing_etag(resolved.cid, number)
    return _Draft(response, resolved.trail, etag, alt_etag=str(resolved.cid), is_cacheable=False)


_FORMAT_HANDLERS: dict[str, Callable[[_IpfsRequest], _Draft | Response]] = {
    "car": _car, "raw": _raw, "tar": _tar, "json": _codec_format, "cbor": _codec_format, "dag-json": _codec_format,
    "dag-cbor": _codec_format,
}
