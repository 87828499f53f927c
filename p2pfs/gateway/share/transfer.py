"""Responds to `GET LINK?transfer` with a range of a file or a page of a folder (`shares/share_transfer.py`)."""

import re
from functools import partial
from itertools import chain

from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files.file_entries import EncryptedRow, FileRow
from p2pfs.gateway.http import memory_admission
from p2pfs.gateway.http.streaming import CompositeBody, Read
from p2pfs.gateway.http.threads_and_buffers import compute
from p2pfs.gateway.share.folders import page_of_rows
from p2pfs.gateway.share.link_lookup import path_in, row_of
from p2pfs.shares import share_transfer
from p2pfs.shares.share_transfer import DIGEST_BYTES, PIECE_BYTES, Entry, Head, version_of
from p2pfs.shares.verbs import Opened


def respond(request: Request, node: CallerNode, opened: Opened, path: str) -> Response:
    """Raises UsageError."""
    name = path.rstrip("/").rpartition("/")[2] or opened.name
    head = head_of(node, opened)._replace(name=name, has_batches=True)
    if (size := opened.size) is None:
        if "batches" not in request.args:  # such a client lists by batch, and may know the pages already
            memory_admission.take_for_listing(request.environ)
            entries, cursor = list_page(node, opened, request.args.get("after"))
            head = head._replace(entries=tuple(it._replace(version="") for it in entries), next=cursor)
        return Response(share_transfer.encode_head(head), content_type=share_transfer.CONTENT_TYPE)
    read, stop = reader(node, opened), min(size, _number(request, "stop", size))
    start, have = min(stop, _number(request, "start", 0)), _number(request, "have", 0)

    def piece(offset: int, length: int) -> bytes:
        data = b"".join(read(offset, length))
        digest = compute(length, share_transfer.digest, offset, data)
        return digest if offset + length <= have else digest + data

    omitted = stop - start if have >= stop else max(0, have - start) // PIECE_BYTES * PIECE_BYTES
    first, pieces = share_transfer.encode_head(head), (partial(piece, *it) for it in share_transfer.spans(start, stop))
    body = CompositeBody(chain([partial(bytes, first)], pieces), is_chunked=False)
    response = Response(body, content_type=share_transfer.CONTENT_TYPE, direct_passthrough=True)
    response.content_length = len(first) + DIGEST_BYTES * len(range(start, stop, PIECE_BYTES)) + stop - start - omitted
    return response


def head_of(node: CallerNode, opened: Opened) -> Head:
    """Describe a file or folder, without its name and entries."""
    has_row = opened.cid is not None and (opened.object or not opened.cid.is_leaf)  # a leaf has no date
    modified = _modified(row_of(node, opened, "") if has_row else None, opened.pinned)
    version = version_of(opened.cid) if opened.cid else ""
    return Head("", opened.size, modified, version, is_private=opened.is_private)


def reader(node: CallerNode, file: Opened) -> Read:
    """Return a function that reads ranges of a file's plaintext."""
    if file.object and isinstance(row := row_of(node, file, ""), EncryptedRow):
        return partial(node.read_plain, row.content(node))
    assert file.cid is not None
    return partial(node.read, file.cid)


def list_page(node: CallerNode, folder: Opened, after: str | None) -> tuple[list[Entry], str]:
    """Return a page of a folder, and the next cursor if there is one."""
    rows, cursor = page_of_rows(node, folder, after, is_recursive=True)  # no URL could name a subfolder such as `..`
    return [
        Entry(
            path_in(folder, it), "encrypted" if it.encrypted else it.type, _size(node, it), _modified(it),
            version_of(it.cid) if it.cid and it.type != "symlink" and not it.encrypted else "",
        )
        for it in rows
    ], cursor or ""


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
