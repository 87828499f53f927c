"""Handles /share/SECRET[/path], for browsers and for `p2pfs-cli get LINK` (`shares/share_transfer.py`).

The link is the only credential: cookies and tokens are not read.
"""

from __future__ import annotations

import functools
import logging
import re
from collections.abc import Iterable
from functools import partial
from itertools import chain

from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.access.principal import LINK_HOLDER
from p2pfs.gateway.common import html_template
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.common.error_status import ConditionFailed, error_response
from p2pfs.gateway.common.file_names import escaped
from p2pfs.gateway.common.file_response import add_sandbox
from p2pfs.gateway.common.html_template import accepts_html
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.files.download import file_response, opaque_etag
from p2pfs.gateway.files.file_rows import EncryptedRow, FileRow
from p2pfs.gateway.http import memory_turns
from p2pfs.gateway.http.streaming import CompositeBody, PieceFactory
from p2pfs.gateway.http.threads import compute
from p2pfs.gateway.share import folders, pages, zip_download
from p2pfs.gateway.share.folders import page_of_rows
from p2pfs.gateway.share.link_lookup import Opened, open_link
from p2pfs.shares import share_links, share_transfer
from p2pfs.shares.share_transfer import DIGEST_BYTES, PIECE_BYTES, Entry, Head

log = logging.getLogger(__name__)

HEADERS = {"Cache-Control": "private, no-store", "X-Robots-Tag": "noindex, nofollow"}
METHODS = ("GET", "HEAD")


def handle(ctx: RequestContext) -> Response:
    """Serve a shared file, a page of a shared folder, or its archive."""
    ctx.principal = LINK_HOLDER
    try:
        response = _respond(ctx)
    except errors.P2pfsError as error:
        response = _error_response(ctx.request, error)
    response.headers.update(HEADERS)
    add_sandbox(response)
    return response


def _respond(ctx: RequestContext) -> Response:
    """Unknown query parameters are ignored, because other sites add their own to the links that they show."""
    request, node = ctx.request, ctx.node
    if request.method not in METHODS:
        return Response("a share link is read-only\n", 405, headers={"Allow": ", ".join(METHODS)})
    secret, path = share_links.parse_request(ctx.segments[1:])
    node.confirm_caller = functools.partial(open_link, ctx.unguarded_node, secret, path)
    opened = open_link(node, secret, path)
    if "transfer" in request.args:
        return _transfer(request, node, opened, path)
    if opened.size is not None:
        return _file(request, node, opened, path.rpartition("/")[2] or opened.name)
    if ctx.segments[-1]:  # the relative links in the page need the trailing slash
        query = request.query_string.decode("latin-1")
        response = Response(status=302)
        response.headers["Location"] = f"./{escaped(ctx.segments[-1])}/" + (f"?{query}" if query else "")
        return response
    names = [opened.name, *path.split("/")[:-1]]
    if "archive" in request.args:
        return folders.as_archive(request, node, opened, names[-1] or opened.name)
    if "zip" in request.args:
        return zip_download.respond(node, opened, names[-1] or opened.name)
    memory_turns.take_for_listing(request.environ)
    after = request.args.get("after")
    items, next_after = folders.page(node, opened, after)
    total = None if after else folders.total(node, opened)
    return _page(Response(), pages.listing(names, opened.expires, items, not after, next_after, total))


def _file(request: Request, node: CallerNode, opened: Opened, name: str) -> Response:
    row = opened.row(node, name)
    return file_response(request, node, row, "download" in request.args, opaque_etag(row))


def _error_response(request: Request, error: errors.P2pfsError) -> Response:
    """Replace the node's messages, which may name members, CIDs and the folders above the link."""
    response = error_response(error)
    if isinstance(error, errors.NotFound):
        is_invalid = str(error) == str(share_links.invalid_link())
        title = "This link does not work" if is_invalid else "Not found"
        text = str(error if is_invalid else share_links.no_such_file())
    elif isinstance(error, zip_download.TooLarge):
        title, text = "This folder is too large for a zip", str(error)
    elif response.status_code >= 500:
        log.info("a share link could not be served: %s", error)
        title, text = "Not available now", "The files cannot be read at the moment. Try again later."
    else:
        title = "This request cannot be served"
        text = "The file has changed." if isinstance(error, ConditionFailed) else "Open the link as you received it."
    if accepts_html(request.headers.get("Accept", "")):
        return _page(response, pages.message(title, text))
    response.data = f"{text}\n".encode()
    return response


def _page(response: Response, html: bytes) -> Response:
    response.data, response.content_type = html, html_template.HTML
    response.headers["Content-Security-Policy"] = pages.CSP
    return response


def _transfer(request: Request, node: CallerNode, opened: Opened, path: str) -> Response:
    """Respond to `p2pfs-cli get` with a range of a file, or a page of a folder. Raises UsageError."""
    name = path.rstrip("/").rpartition("/")[2] or opened.name
    if opened.cid is None or opened.size is None:
        memory_turns.take_for_listing(request.environ)
        page = _listing_page(node, opened, name, request.args.get("after"))
        return Response(share_transfer.encode_head(page), content_type=share_transfer.CONTENT_TYPE)
    cid, size, row = opened.cid, opened.size, opened.row(node, name)
    read = partial(node.read_plain, row.content(node)) if isinstance(row, EncryptedRow) else partial(node.read, cid)
    stop = min(size, _number(request, "stop", size))
    start, have = min(stop, _number(request, "start", 0)), _number(request, "have", 0)

    def piece(offset: int, length: int) -> bytes:
        data = b"".join(read(offset, length))
        digest = compute(length, share_transfer.digest, offset, data)
        return digest if offset + length <= have else digest + data

    omitted = stop - start if have >= stop else max(0, have - start) // PIECE_BYTES * PIECE_BYTES
    return _transfer_response(
        Head(name, size, _modified(row, opened.pinned), opaque_etag(row), is_private=opened.is_private),
        (partial(piece, *span) for span in share_transfer.spans(start, stop)),
        DIGEST_BYTES * len(range(start, stop, PIECE_BYTES)) + stop - start - omitted,
    )


def _listing_page(node: CallerNode, folder: Opened, name: str, after: str | None) -> Head:
    rows, cursor = page_of_rows(node, folder, after, is_recursive=True)  # no URL could name a subfolder such as `..`
    entries = tuple(
        Entry(folder.path_of(it), "encrypted" if it.encrypted else it.type, _size(node, it), _modified(it))
        for it in rows
    )
    row = None if folder.cid is None else folder.row(node, name)
    modified = _modified(row, folder.pinned)
    return Head(name, modified=modified, entries=entries, next=cursor or "", is_private=folder.is_private)


def _size(node: CallerNode, row: FileRow) -> int:
    """An imported directory need not state the sizes of its files, but the client accepts no more than is listed."""
    if not row.size and row.kind == "entry" and row.type == "file":
        return node.resolve(str(row.cid)).size or 0
    return row.size or 0


def _modified(row: FileRow | None, pinned: float = 0) -> int | None:
    """Return the stored time, or else that of the pin. An imported directory may hold a time that is too large."""
    if row and row.modified is not None and abs(row.modified) < 1 << 53:
        return int(row.modified)
    return int(pinned) or None


def _number(request: Request, name: str, default: int) -> int:
    text = request.args.get(name, str(default))
    if not re.fullmatch("[0-9]{1,20}", text):
        raise errors.UsageError(f"{name} must be a number of bytes")
    return int(text)


def _transfer_response(head: Head, pieces: Iterable[PieceFactory], pieces_bytes: int) -> Response:
    first = share_transfer.encode_head(head)
    body = CompositeBody(chain([partial(bytes, first)], pieces), is_chunked=False)
    response = Response(body, content_type=share_transfer.CONTENT_TYPE, direct_passthrough=True)
    response.content_length = len(first) + pieces_bytes
    return response
