"""Handles IPFS gateway requests by serving a file, a directory's index.html or listing, or another response format."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.core.auth.rights import Right
from p2pfs.core.ipld import dag
from p2pfs.core.ipld.cid import CBOR, CID, DAG_CBOR, DAG_JSON, DOCUMENTS, JSON
from p2pfs.gateway.common.error_status import ConditionFailed
from p2pfs.gateway.common.node_client import Resolved
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.http.conditional import NOT_MODIFIED, Validators, failed_precondition, matches
from p2pfs.gateway.http.streaming import Pieces
from p2pfs.gateway.ipfs import (
    blocks,
    car_response,
    content_path,
    dag_scope,
    file_names,
    files,
    headers,
    listing,
    pages,
    preview,
    tar_response,
)
from p2pfs.gateway.ipfs.content_path import ContentPath
from p2pfs.gateway.ipfs.formats import MEDIA_TYPES, RequestedFormat, choose, wants_page

INDEX = "index.html"
_CODEC_FORMATS = {JSON: "json", CBOR: "cbor", DAG_JSON: "dag-json", DAG_CBOR: "dag-cbor"}
_AS_STORED = {"json": (JSON, DAG_JSON), "cbor": (CBOR, DAG_CBOR), "dag-json": (DAG_JSON,), "dag-cbor": (DAG_CBOR,)}
"""For each format, the codecs whose blocks can be served without conversion."""
_SMALL_BYTES = 64 * 1024
"""A listing up to this size stays in memory until it is sent."""


class _Asked(NamedTuple):
    """A parsed gateway request."""

    visit: RequestContext
    address: ContentPath
    wish: RequestedFormat
    is_fixed: bool
    """Whether the path is immutable: true under /ipfs/, false under /pins/."""


def answer(visit: RequestContext) -> Response:
    """Handle GET, HEAD and OPTIONS for /ipfs/CID[/path]."""
    return _guarded(visit, lambda: (content_path.parse(visit.words[1:]), True))


def answer_pin(visit: RequestContext) -> Response:
    """Handle GET, HEAD and OPTIONS for /pins/NAME[/path], using the newest pin with that name."""
    return _guarded(visit, lambda: (_find_pin(visit), False))


def _guarded(visit: RequestContext, find: Callable[[], tuple[ContentPath, bool]]) -> Response:
    """Handle a request and add the CORS and sandbox headers to the response, including error responses."""
    request = visit.request
    try:
        if request.method == "OPTIONS":  # a CORS preflight carries no token
            response = Response(status=204, headers={"Allow": headers.METHODS})
        elif request.method not in ("GET", "HEAD"):
            response = Response("this gateway is read-only\n", 405, headers={"Allow": headers.METHODS})
        else:
            visit.need(Right.READ)
            wish = choose(request.args, request.headers.get("Accept", ""))
            place, is_fixed = find()
            response = _answer(_Asked(visit, place, wish, is_fixed))
    except errors.P2pfsError as error:
        response = pages.refuse(error, request.headers.get("Accept", ""))
        if isinstance(error, errors.NotFound) and request.cache_control.only_if_cached:
            response.status_code = 412
    response.headers.update(headers.CROSS_ORIGIN)
    response.headers.setdefault("Content-Security-Policy", headers.SANDBOX)
    return response


def _find_pin(visit: RequestContext) -> ContentPath:
    words = visit.words[1:]
    is_folder = len(words) > 1 and not words[-1]
    words = words[:-1] if is_folder else words
    found = visit.node.resolve("/".join(words))
    count = len(words) - (len(found.trail) - 1)  # pin names may contain slashes
    base = "/".join(("/pins", *map(content_path.escaped, words[:count])))
    return ContentPath(base, found.trail[0], tuple(words[count:]), is_folder, words[count - 1])


class _Answer(NamedTuple):
    """A response that still needs its path, file name and caching headers."""

    response: Response
    trail: list[CID]
    etag: str
    is_weak: bool = False
    kind: str = "inline"
    name: str | None = None
    """The file name for Content-Disposition, or None to leave it to the URL."""
    also_known_as: str = ""
    """A second ETag that also satisfies If-None-Match."""
    is_forever: bool = True


def _answer(asked: _Asked) -> Response:
    visit, place, wish, is_fixed = asked
    request = visit.request
    if "Service-Worker" in request.headers and not (place.names or place.is_folder):
        raise errors.UsageError("a service worker for this path would also control other content")
    made = _MAKERS.get(wish.format or "", _of_content)(asked)
    if isinstance(made, Response):
        return made
    response = made.response
    failed = failed_precondition(request.headers, Validators(made.etag, is_weak=made.is_weak), is_read=True)
    if failed is not None and failed not in NOT_MODIFIED:
        raise ConditionFailed(f"{failed} does not hold: the ETag is {made.etag}")
    if failed or (made.also_known_as and matches(
        request.headers.get("If-None-Match", ""), Validators(made.also_known_as), is_strong=False
    )):
        response = Response(status=304)
    headers.set_etag(response, made.etag, made.is_weak)
    headers.add_name(response, request, made.kind, made.name)
    headers.add_location(response, request, place, wish)
    path = "/".join(("", *visit.words)) if is_fixed else "/".join((f"/ipfs/{place.root}", *place.names))
    headers.add_address(response, place, made.trail, path)
    response.headers["Vary"] = "Accept"
    if not is_fixed or response.status_code == 416:
        response.headers["Cache-Control"] = "no-cache"
    elif made.is_forever:
        response.headers["Cache-Control"] = f"{'public' if visit.is_public else 'private'}, {headers.FOREVER}"
    return response


# --- blocks --------------------------------------------------------------------------------------


def _car(asked: _Asked) -> _Answer:
    response, trail, etag = car_response.answer(asked.visit, asked.address, asked.wish)
    return _Answer(response, trail, etag, is_weak=True, kind="attachment", name=f"{trail[-1]}.car")


def _raw(asked: _Asked) -> _Answer:
    node, place = asked.visit.node, asked.address
    load = partial(blocks.load, node)
    trail, _ = dag_scope.way(load, place.root, [name.encode("utf-8", "surrogateescape") for name in place.names])
    cid = trail[-1]

    def read(offset: int, length: int) -> Iterator[bytes]:
        yield load(cid)[offset : offset + length]

    is_file = cid.is_leaf
    size = (node.resolve(str(cid)).size or 0) if is_file else len(load(cid))
    response = files.answer(
        asked.visit.request, partial(node.read, cid) if is_file else read, size, MEDIA_TYPES["raw"], f"{cid}.raw"
    )
    return _Answer(response, trail, f"{cid}.raw", kind="attachment", name=f"{cid}.bin")


# --- deserialized responses ----------------------------------------------------------------------


def _resolve(asked: _Asked, *more: str) -> Resolved:
    return asked.visit.node.resolve("/".join((str(asked.address.root), *asked.address.names, *more)))


def _tar(asked: _Asked) -> _Answer:
    found = _resolve(asked)
    name = _last_name(asked.address) or str(found.cid)
    is_chunked = asked.visit.request.environ["SERVER_PROTOCOL"] != "HTTP/1.0"
    node = asked.visit.node
    pieces = blocks.gathered(node, tar_response.pieces(node, found.cid, name))
    response = Response(Pieces(pieces, is_chunked), content_type=MEDIA_TYPES["tar"], direct_passthrough=True)
    return _Answer(response, found.trail, f"{found.cid}.x-tar", is_weak=True, kind="attachment", name=f"{name}.tar")


def _data(asked: _Asked) -> _Answer | Response:
    """Serve `json`, `cbor`, `dag-json` or `dag-cbor` without conversion. A UnixFS file is served as it is."""
    found, format = _resolve(asked), str(asked.wish.format)
    if found.cid.codec in _AS_STORED[format]:
        return _stored_data(asked, found, format)
    if found.type == "file" and format in ("json", "cbor") and found.cid.codec not in _CODEC_FORMATS:
        return _file(asked, found)
    text = f"{found.cid} is not stored as {format}, and nothing is converted here: format=raw gives the block\n"
    return Response(text, 406, content_type="text/plain; charset=utf-8")


def _stored_data(asked: _Asked, found: Resolved, format: str) -> _Answer:
    cid, is_json = found.cid, format.endswith("json")
    etag = f"{cid}.{format}" if asked.wish.format else str(cid)
    read = partial(asked.visit.node.read, cid)
    response = files.answer(asked.visit.request, read, found.size or 0, MEDIA_TYPES[format], etag)
    name = f"{cid}.{'json' if is_json else 'cbor'}"
    return _Answer(response, found.trail, etag, kind="inline" if is_json else "attachment", name=name)


def _of_content(asked: _Asked) -> _Answer | Response:
    """Serve the default representation: a file's bytes, or a page for a directory."""
    found = _resolve(asked)
    if found.type == "directory":
        return _folder(asked, found)
    if found.type == "symlink":
        target = dag.symlink_target(found.cid, blocks.load(asked.visit.node, found.cid))
        return _Answer(Response(target, content_type="inode/symlink"), found.trail, str(found.cid))
    if found.cid.codec in DOCUMENTS and _is_for_people(asked, found):
        return _preview(asked, found)
    if found.cid.codec in _CODEC_FORMATS:
        return _stored_data(asked, found, _CODEC_FORMATS[found.cid.codec])
    return _file(asked, found)


def _is_for_people(asked: _Asked, found: Resolved) -> bool:
    request = asked.visit.request
    is_saved = "download" in request.args
    return wants_page(request.headers.get("Accept", "")) and not is_saved and (found.size or 0) <= preview.MAX_BYTES


def _preview(asked: _Asked, found: Resolved) -> _Answer:
    text = preview.render(found.cid, blocks.load(asked.visit.node, found.cid), asked.address)
    response = Response(text, content_type=pages.HTML, headers={"Content-Security-Policy": pages.POLICY})
    return _Answer(response, found.trail, preview.etag(found.cid), is_forever=False)


def _file(asked: _Asked, found: Resolved) -> _Answer:
    request, node = asked.visit.request, asked.visit.node
    name, size = request.args.get("filename") or _last_name(asked.address), found.size or 0

    def sniff() -> str:
        return file_names.type_by_content(
            b"".join(node.read(found.cid, 0, file_names.LOOK_BYTES)), size <= file_names.LOOK_BYTES
        )

    content_type = (file_names.type_by_name(name) if name else None) or sniff
    response = files.answer(request, partial(node.read, found.cid), size, content_type, str(found.cid))
    return _Answer(response, found.trail, str(found.cid))


def _last_name(place: ContentPath) -> str:
    """Return the last name in the path, or an empty string if the path is only a CID."""
    return place.names[-1] if place.names else place.called


def _folder(asked: _Asked, found: Resolved) -> _Answer | Response:
    visit, place = asked.visit, asked.address
    if not place.is_folder:  # relative links in the page need the trailing slash
        query = visit.request.query_string.decode("latin-1")
        response = Response(status=301 if asked.is_fixed else 302)
        response.headers["Location"] = f"{place.path}/" + (f"?{query}" if query else "")
        headers.add_address(response, place, found.trail, "/".join(("", *visit.words)))
        return response
    try:
        index = _resolve(asked, INDEX)
    except errors.NotFound:
        index = None
    if index is not None and index.type == "file":
        read, etag = partial(visit.node.read, index.cid), str(found.cid)
        response = files.answer(visit.request, read, index.size or 0, pages.HTML, etag)
        return _Answer(response, found.trail, etag)
    number = listing.number(visit.request.args.get("page"))
    render = partial(listing.render, visit.node, found.cid, place, number)
    text = render()
    if len(text) > _SMALL_BYTES:  # render the page again for a slow client instead of buffering it
        is_chunked = visit.request.environ["SERVER_PROTOCOL"] != "HTTP/1.0"
        response = Response(Pieces(iter((render,)), is_chunked), direct_passthrough=True)
    else:
        response = Response(text)
    response.content_type = pages.HTML
    response.headers["Content-Security-Policy"] = pages.POLICY
    return _Answer(
        response, found.trail, listing.etag(found.cid, number), also_known_as=str(found.cid), is_forever=False
    )


_MAKERS: dict[str, Callable[[_Asked], _Answer | Response]] = {
    "car": _car, "raw": _raw, "tar": _tar, "json": _data, "cbor": _data, "dag-json": _data, "dag-cbor": _data,
}
