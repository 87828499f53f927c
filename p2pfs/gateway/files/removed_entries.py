"""Finds the entries that a folder of a stored directory had in the recent versions of its pin, and has no longer."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice

from p2pfs import errors
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.directory import DirEntry
from p2pfs.core.ipld.directory_pages import entries_from
from p2pfs.core.meta.folder_scan import MAX_WORK
from p2pfs.gateway.common import block_loader
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files import lookup
from p2pfs.gateway.files.cursors import Page
from p2pfs.gateway.files.file_rows import entry_row, pin_name
from p2pfs.gateway.files.row_sources import Filter

MAX_VERSIONS = 100


def page(node: CallerNode, place: lookup.InPin, folder: str, selected: Filter, position: str, limit: int) -> Page:
    """Return a page of them, the last removed first. Each has the last version of the pin that contains it."""
    if position and not (position.isascii() and position.isdigit() and len(position) < 10):
        raise errors.UsageError("after must be the `next` value of the previous page")
    start = int(position or 0)
    found = list(islice((it for it in _removed(node, place) if selected.matches(it[0])), start, start + limit + 1))
    rows = [
        entry_row(node, folder + name, entry.cid, entry.tsize)._replace(removed=True, version=version)
        for name, entry, version in found[:limit]
    ]
    return rows, str(start + limit) if len(found) > limit else None


def _removed(node: CallerNode, place: lookup.InPin) -> Iterator[tuple[str, DirEntry, str]]:
    seen: set[bytes] = set()
    for entry, version in islice(_all_entries(node, place), MAX_WORK):
        if entry.name not in seen and version != str(place.pin.cid):
            yield entry.name.decode("utf-8", "surrogateescape"), entry, version
        seen.add(entry.name)


def _all_entries(node: CallerNode, place: lookup.InPin) -> Iterator[tuple[DirEntry, str]]:
    """Yield the folder's entries in each version in which it differs, the current one first."""
    read: set[CID] = set()
    for pin in node.catalog.versions_page(pin_name(place.pin), MAX_VERSIONS, None, False)[0]:
        root = entry_row(node, pin_name(place.pin), CID.parse(pin["cid"]), None)
        row = root.type == "folder" and lookup.entry_at(node, place._replace(pin=root))
        if row and row.cid and row.type == "folder" and row.cid not in read:
            read.add(row.cid)
            yield from ((it, pin["cid"]) for it in entries_from(partial(block_loader.load, node), row.cid, b""))
