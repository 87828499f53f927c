"""Walks everything below a shared folder, for its size and its zip."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

from p2pfs import errors, green
from p2pfs.core.ipld import branch, dag
from p2pfs.core.ipld.cid import CID, DAG_PB
from p2pfs.gateway.common import block_loader
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files.file_rows import EncryptedRow, FileRow
from p2pfs.gateway.share.folder_listing import rows_below
from p2pfs.gateway.share.link_lookup import Opened
from p2pfs.gateway.share.pages import Total

MAX_COUNTED = 10_000
COUNT_S = 1.0
"""A page stops adding up its folder after this many entries, or this time."""
ENTRIES_PER_TURN = 200


class Found(NamedTuple):
    """A file or a folder. Folders that are only part of names are not reported."""

    path: tuple[str, ...]
    """The names below the shared folder, as they are stored."""
    type: str
    """`file`, `directory`, or what a link does not open: `symlink` and `SSE-C`."""
    mtime: int
    size: int = 0
    cid: CID | None = None
    is_executable: bool = False
    encrypted: EncryptedRow | None = None


def walk(node: CallerNode, folder: Opened) -> Iterator[Found]:
    """Yield the entries depth first. Raises the errors of reading, and Malformed."""
    stack: list[Iterator[Found]] = [(_of_row(row, folder) for row in rows_below(node, folder))]
    steps = 0
    while stack:
        if (steps := steps + 1) % ENTRIES_PER_TURN == 0:
            green.sleep(0)  # cached directories need no request, at which others would get their turn
        if (found := next(stack[-1], None)) is None:
            stack.pop()
            continue
        yield found
        if found.type == "directory" and found.cid is not None:
            if len(stack) > dag.MAX_PATH_DEPTH:
                raise errors.Malformed(f"{found.cid} is nested too deep")
            stack.append(_children(node, found.cid, found))


def total(node: CallerNode, folder: Opened) -> Total:
    """Add up the folder, or as much of it as the limits allow."""
    files = size = omitted = 0
    deadline = time.monotonic() + COUNT_S
    with contextlib.suppress(errors.P2pfsError):  # a lost subfolder must not hide the page
        for number, found in enumerate(walk(node, folder)):
            if number == MAX_COUNTED or time.monotonic() > deadline:
                break
            if found.type == "file":
                files, size = files + 1, size + found.size
            elif found.type != "directory":
                omitted += 1
        else:
            return Total(files, size, omitted, is_complete=True)
    return Total(files, size, omitted, is_complete=False)


def _of_row(row: FileRow, folder: Opened) -> Found:
    path, mtime = tuple(folder.path_of(row).split("/")), int(row.modified or 0)
    if row.type == "folder":
        return Found(path[:-1], "directory", mtime, cid=row.cid)
    if not path[-1] and not row.size:  # an S3 client's mark for a folder
        return Found(path[:-1], "directory", mtime)
    encrypted = row if isinstance(row, EncryptedRow) else None
    return Found(path, "SSE-C" if row.encrypted else row.type, mtime, row.size or 0, row.cid, encrypted=encrypted)


def _children(node: CallerNode, cid: CID, parent: Found) -> Iterator[Found]:
    load = partial(block_loader.load, node)
    for entry in dag.entries(load, cid):
        fields: dict[str, Any] = (
            dag.describe(entry.cid, branch.fetch(load, entry.cid)) if entry.cid.codec == DAG_PB
            else {"type": "file", "size": entry.tsize or node.resolve(str(entry.cid)).size}
        )
        yield Found(
            (*parent.path, entry.name.decode("utf-8", "surrogateescape")), fields["type"],
            fields.get("mtime", [parent.mtime])[0], fields["size"] or 0, entry.cid, bool(fields.get("mode", 0) & 0o100),
        )
