"""Serves `p2pfs-cli get LINK`, in the format of `core/protocol/share_transfer.py`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import partial
from itertools import chain

from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.core.protocol import share_transfer
from p2pfs.core.protocol.share_transfer import DIGEST_BYTES, PIECE_BYTES, Entry, Head
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files.download import opaque_etag
from p2pfs.gateway.files.file_rows import EncryptedRow, FileRow
from p2pfs.gateway.http import turns
from p2pfs.gateway.http.streaming import CompositeBody, PieceFactory
from p2pfs.gateway.http.threads import compute
from p2pfs.gateway.share.folder_listing import page_of_rows
from p2pfs.gateway.share.link_lookup import Opened


def respond(request: Request, node: CallerNode, opened: Opened, path: str) -> Response:
    """Respond with a range of a file, or a page of a folder. Raises UsageError."""
    name = path.rstrip("/").rpartition("/")[2] or opened.name
    if opened.cid is None or opened.size is None:
        turns.take_for_listing(request.environ)
        page = _page(node, opened, name, request.args.get("after"))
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
    return _response(
        Head(name, size, _modified(row, opened.pinned), opaque_etag(row), is_private=opened.is_private),
        (partial(piece, *span) for span in share_transfer.spans(start, stop)),
        DIGEST_BYTES * len(range(start, stop, PIECE_BYTES)) + stop - start - omitted,
    )


def _page(node: CallerNode, folder: Opened, name: str, after: str | None) -> Head:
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


def _response(head: Head, pieces: Iterable[PieceFactory], pieces_bytes: int) -> Response:
    first = share_transfer.encode_head(head)
    body = CompositeBody(chain([partial(bytes, first)], pieces), is_chunked=False)
    response = Response(body, content_type=share_transfer.CONTENT_TYPE, direct_passthrough=True)
    response.content_length = len(first) + pieces_bytes
    return response
