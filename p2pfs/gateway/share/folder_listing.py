"""Lists and archives shared folders.

Each has one source of rows. The console's folders merge stored directories with pin names, which here would let a pin
outside the link add files to it.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from werkzeug.wrappers import Request, Response

from p2pfs.core.buckets.names import split_name
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files import row_sources, tar_download
from p2pfs.gateway.files.cursors import all_rows, decode_cursor, encode_cursor
from p2pfs.gateway.files.file_rows import FileRow
from p2pfs.gateway.share.link_lookup import Opened
from p2pfs.gateway.share.pages import Item

ROWS_PER_PAGE = 500


def page_of_rows(
    node: CallerNode, folder: Opened, after: str | None, *, is_recursive: bool = False
) -> tuple[list[FileRow], str | None]:
    """Return a page, and the next cursor, which does not reveal the folders above the link.

    `is_recursive` lists pins and objects at any depth, but enters no stored directory.
    """
    start = decode_cursor(after)[1]
    if folder.cid is not None:
        rows, following = row_sources.directory(node, _directory(folder), row_sources.Filter(), start, ROWS_PER_PAGE)
    else:
        (bucket, prefix), wanted = _place(folder), row_sources.Filter(is_recursive=is_recursive)
        rows, following = row_sources.names(node, bucket, prefix, wanted, prefix + start, ROWS_PER_PAGE)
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
    return tar_download.respond_with_rows(request, node, rows_below(node, folder), folder.prefix, f"{name}/", name)


def rows_below(node: CallerNode, folder: Opened) -> Iterator[FileRow]:
    """Return the pins or objects at any depth, by name. A stored directory is a single row."""
    everything = partial(row_sources.names, node, *_place(folder), row_sources.Filter(is_recursive=True))
    return all_rows(everything) if folder.cid is None else iter([_directory(folder)])


def _directory(folder: Opened) -> FileRow:
    return FileRow("", folder.prefix, "folder", "entry", modified=folder.pinned, cid=folder.cid)


def _place(folder: Opened) -> tuple[str, str]:
    """Return the bucket, which is empty for pins, and the prefix."""
    return split_name(folder.prefix) if folder.is_bucket else ("", folder.prefix)


def _item(folder: Opened, row: FileRow) -> Item | None:
    name, is_folder = folder.path_of(row), row.type == "folder"
    name = name.removesuffix("/") if is_folder else name
    is_reachable = "/" not in name and name not in (".", "..") and (bool(name) or is_folder)
    return Item(name, is_folder, row.size) if is_reachable and row.type != "symlink" and not row.encrypted else None
