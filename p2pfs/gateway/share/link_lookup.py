"""Asks the node what a share link opens. Nothing is cached, so that a revocation acts at once."""

import itertools

from p2pfs.buckets.rows import parse_object
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.files.file_entries import FileRow, entry_row, name_in, object_row, pin_name
from p2pfs.shares.verbs import MAX_VISITS, SHARED, SHARED_PATHS, WITHHELD, Listing, Opened, Visit, Visits


def open_link(node: NodeClient, secret: str, path: str) -> Opened:
    """Ask the node what a link opens at a path. Raises NotFound, with one text for all links that do not work."""
    return node.transport.call(SHARED, Visit(secret, path))._replace(secret=secret)


def open_paths(node: NodeClient, secret: str, paths: list[str]) -> list[Opened]:
    """Like `open_link` for up to MAX_VISITS paths. One that is not found gives an empty result."""
    rows = node.transport.calls.rows(node.transport.deadline(), SHARED_PATHS, Visits(secret, paths))
    return [opened._replace(secret=secret) for opened in rows]


def without_withheld(node: NodeClient, folder: Opened, rows: list[FileRow]) -> list[FileRow]:
    """Leave out the pins that have fallen back to a version which the link must not show."""
    pins = [(pin_name(row), row.cid) for row in rows if row.kind == "pin" and row.cid is not None]
    withheld: set[str] = set()
    for batch in itertools.batched(pins, MAX_VISITS, strict=False):
        numbers = node.transport.call(WITHHELD, Listing(folder.secret, list(batch)))
        withheld.update(batch[number][0] for number in numbers)
    return [row for row in rows if row.kind != "pin" or pin_name(row) not in withheld]


def path_in(folder: Opened, row: FileRow) -> str:
    """Return the path of a row below a folder."""
    return name_in(row.path).removeprefix(folder.prefix)


def row_of(node: NodeClient, opened: Opened, name: str) -> FileRow:
    """Describe a file or stored directory. Raises the errors of reading."""
    if opened.object:
        return object_row("", parse_object(name, opened.object), 0)
    assert opened.cid is not None
    return entry_row(node, name, opened.cid, opened.size)
