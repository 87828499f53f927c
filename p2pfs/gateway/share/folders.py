"""Lists a shared folder, and walks everything below it for its size and its archive.

A shared folder has one source of rows. The console's folders merge stored directories with pin names, which here would
let a pin outside the link add files to it.
"""

import contextlib
import time
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import NamedTuple

from werkzeug.wrappers import Request, Response

from p2pfs import errors, green
from p2pfs.buckets.names import split_name
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.cid import CID, DAG_PB
from p2pfs.gateway.common import block_loader
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files import download, entry_sources
from p2pfs.gateway.files.entry_sources import all_rows, decode_cursor, encode_cursor
from p2pfs.gateway.files.file_entries import EncryptedRow, FileRow
from p2pfs.gateway.share.link_lookup import path_in, without_withheld
from p2pfs.gateway.share.pages import Item, Total
from p2pfs.shares.verbs import Opened

ROWS_PER_PAGE = 500

MAX_COUNTED = 10_000
COUNT_S = 1.0
"""A page stops adding up its folder after this many entries, or this time."""
ENTRIES_PER_TURN = 200


class Found(NamedTuple):
    """A file or a folder. Folders that are only part of names are not reported."""

    path: tuple[str, ...]
    """The names below the shared folder, as they are stored."""
    type: str
    """`file`, `directory`, or what a link does not open: `symlink` and `encrypted`."""
    mtime: int
    size: int = 0
    cid: CID | None = None
    is_executable: bool = False
    encrypted: EncryptedRow | None = None


def page_of_rows(
    node: CallerNode, folder: Opened, after: str | None, *, is_recursive: bool = False
) -> tuple[list[FileRow], str | None]:
    """Return a page, and the next cursor, which does not reveal the folders above the link.

    `is_recursive` lists pins and objects at any depth, but enters no stored directory.
    """
    start = decode_cursor(after)[1]
    if folder.cid is not None:
        position = start.encode("utf-8", "surrogateescape")
        entries = dag.entries_from(partial(block_loader.load, node), folder.cid, position)
        block_loader.prefetch(node, (it.cid for it in islice(entries, ROWS_PER_PAGE)))
        rows, following = entry_sources.directory(
            node, _directory(folder), entry_sources.Filter(), start, ROWS_PER_PAGE
        )
    else:
        _, prefix = _place(folder)
        rows, following = _names(node, folder, is_recursive, prefix + start, ROWS_PER_PAGE)
        following = following and following.removeprefix(prefix)
    return rows, None if following is None else encode_cursor("", following)


def page(node: CallerNode, folder: Opened, after: str | None) -> tuple[list[Item], str | None]:
    """Return a page of what a browser can open, and the next cursor."""
    rows, cursor = page_of_rows(node, folder, after)
    items = [item for row in rows if (item := _item(folder, row))]
    if not after and cursor is None:
        items.sort(key=lambda item: (not item.is_folder, item.name.casefold()))
    return items, cursor


def as_archive(request: Request, node: CallerNode, folder: Opened, name: str) -> Response:
    """Respond with the folder as a tar archive that unpacks to `name`."""
    return download.tar_of_rows(request, node, rows_below(node, folder), folder.prefix, f"{name}/", name)


def rows_below(node: CallerNode, folder: Opened) -> Iterator[FileRow]:
    """Return the pins or objects at any depth, by name. A stored directory is a single row."""
    return all_rows(partial(_names, node, folder, True)) if folder.cid is None else iter([_directory(folder)])


def _names(node: CallerNode, folder: Opened, is_recursive: bool, position: str, limit: int) -> entry_sources.Page:
    wanted = entry_sources.Filter(is_recursive=is_recursive)
    rows, following = entry_sources.names(node, *_place(folder), wanted, position, limit)
    return without_withheld(node, folder, rows), following


def _directory(folder: Opened) -> FileRow:
    return FileRow("", folder.prefix, "folder", "entry", modified=folder.pinned, cid=folder.cid)


def _place(folder: Opened) -> tuple[str, str]:
    """Return the bucket, which is empty for pins, and the prefix."""
    return split_name(folder.prefix) if folder.is_bucket else ("", folder.prefix)


def _item(folder: Opened, row: FileRow) -> Item | None:
    name, is_folder = path_in(folder, row), row.type == "folder"
    name = name.removesuffix("/") if is_folder else name
    is_reachable = "/" not in name and name not in (".", "..") and (bool(name) or is_folder)
    return Item(name, is_folder, row.size) if is_reachable and row.type != "symlink" and not row.encrypted else None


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
    path, mtime = tuple(path_in(folder, row).split("/")), int(row.modified or 0)
    if row.type == "folder":
        return Found(path[:-1], "directory", mtime, cid=row.cid)
    if not path[-1] and not row.size:  # an S3 client's mark for a folder
        return Found(path[:-1], "directory", mtime)
    encrypted = row if isinstance(row, EncryptedRow) else None
    return Found(path, "encrypted" if row.encrypted else row.type, mtime, row.size or 0, row.cid, encrypted=encrypted)


def _children(node: CallerNode, cid: CID, parent: Found) -> Iterator[Found]:
    load = partial(block_loader.load, node)
    for entry in dag.entries(load, cid):
        kind, size, mode, mtime = (
            dag.describe(entry.cid, branch.fetch(load, entry.cid)) if entry.cid.codec == DAG_PB
            else dag.Description("file", entry.tsize or node.resolve(str(entry.cid)).size)
        )
        yield Found(
            (*parent.path, entry.name.decode("utf-8", "surrogateescape")), kind, mtime[0] if mtime else parent.mtime,
            size or 0, entry.cid, bool((mode or 0) & 0o100),
        )
