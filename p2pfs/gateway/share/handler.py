"""Handles /share/SECRET[/path], for browsers and for `p2pfs-cli get LINK` (`shares/share_transfer.py`).

The link is the only credential: cookies and tokens are not read.
"""

import functools
import logging

from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.access.principal import LINK_HOLDER
from p2pfs.gateway.common import html_template
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.common.error_status import error_response
from p2pfs.gateway.common.file_names import escaped
from p2pfs.gateway.common.file_response import add_sandbox
from p2pfs.gateway.common.html_template import accepts_html
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.files.download import file_response, opaque_etag
from p2pfs.gateway.http import memory_admission
from p2pfs.gateway.http.conditional import ConditionFailed
from p2pfs.gateway.share import batches, folders, pages, transfer, zip_download
from p2pfs.gateway.share.link_lookup import open_link, row_of
from p2pfs.shares import share_links
from p2pfs.shares.verbs import Opened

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
    is_batch = request.method == "POST" and "transfer" in request.args  # it only reads, but needs a body
    if request.method not in METHODS and not is_batch:
        return Response("a share link is read-only\n", 405, headers={"Allow": ", ".join(METHODS)})
    secret, path = share_links.parse_request(ctx.segments[1:])
    node.confirm_caller = functools.partial(open_link, ctx.unguarded_node, secret, path)
    opened = open_link(node, secret, path)
    if is_batch:
        return batches.respond(request, node, secret, opened)
    if "transfer" in request.args:
        return transfer.respond(request, node, opened, path)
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
    memory_admission.take_for_listing(request.environ)
    after = request.args.get("after")
    items, next_after = folders.page(node, opened, after)
    total = None if after else folders.total(node, opened)
    return _page(Response(), pages.listing(names, opened.expires, items, not after, next_after, total))


def _file(request: Request, node: CallerNode, opened: Opened, name: str) -> Response:
    row = row_of(node, opened, name)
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
