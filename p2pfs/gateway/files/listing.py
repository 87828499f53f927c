"""Lists a folder, a page at a time. The work of a request does not grow with the number of pins or objects."""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import NamedTuple

from p2pfs import errors
from p2pfs.buckets.folder_scan import MAX_WORK, subfolder_of
from p2pfs.buckets.names import SCHEME
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.dag import entries_from
from p2pfs.formats.ipld.directory import DirEntry
from p2pfs.gateway.common import block_loader
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files import entry_sources, lookup
from p2pfs.gateway.files.entry_sources import (
    Filter,
    Page,
    Source,
    decode_cursor,
    encode_cursor,
    parse_position,
    read_page,
)
from p2pfs.gateway.files.file_entries import BY_CID, FILE_MARK, FileRow, entry_row, is_folder, pin_name, relative_to
from p2pfs.protocol.limits import Limit

MAX_ROWS = 1000
MAX_SORTED_ROWS = 2000
"""Only names are indexed, so any other order needs the whole folder."""
MAX_SORTED_PAGES = 8
ORDERS: dict[str, Callable[[FileRow], float]] = {
    "modified": lambda row: -(row.modified or 0), "size": lambda row: -(row.size or 0),
}

Sources = list[tuple[str, Source]]

MAX_VERSIONS = 100
"""How many versions of a pin are searched for removed entries."""


class Query(NamedTuple):
    """Selects a page of a folder."""

    limit: int = 100
    after: str | None = None
    search: str = ""
    begins: str = ""
    removed: bool = False
    order: str = "name"
    grouped: bool = False


class Folder(NamedTuple):
    """One page of a folder."""

    path: str
    kind: str
    """`top`, `bucket`, a stored `directory`, or a `prefix` of the names of pins."""
    writable: bool
    """Whether files can be uploaded into it."""
    pin: str | None = None
    """The pin that gets a new version when the folder is changed."""
    versioning: bool = True
    """Whether a file that is replaced or deleted can be restored."""
    rows: list[FileRow] = []  # noqa: RUF012 - never changed
    next: str | None = None
    """The value of `after` for the next page; null on the last. A page before the last may be short or empty."""
    total: int | None = None
    """The number of rows on all pages, if this request has read them all."""


def list_folder(node: CallerNode, path: str, query: Query) -> Folder:
    """Return a page of a folder. Raises NotFound, Forbidden, and Refused if it is too large for the order."""
    if not is_folder(path):
        raise errors.UsageError(f"the path of a folder ends with a slash, unlike {path[:200]!r}")
    if query.removed:
        node.require_token("removed files")
    is_recursive = query.removed or bool(query.search.strip())
    selected = Filter(query.search, query.begins, "removed" if query.removed else "live", is_recursive)
    selected = selected._replace(is_grouped=query.grouped and query.removed and not query.search.strip())
    folder, found = _open(node, path, selected)
    if node.limit and not node.limit.may_write(folder.pin or path):
        folder = folder._replace(writable=False)
    if query.order == "name":
        rows, following = read_page(found, query.after, query.limit)
        if folder.kind == "prefix" and not (rows or following or query.after or is_recursive or query.begins):
            lookup.ask_others(node, path)
        if node.limit and not (following or query.after or is_recursive or query.begins):
            rows += _empty_folders(node.limit, path, rows)
        rows = _shown(path, rows)
        return folder._replace(rows=rows, next=following, total=None if query.after or following else len(rows))
    name, offset = decode_cursor(query.after or encode_cursor(query.order, "0"))
    if name != query.order or not (offset.isascii() and offset.isdigit() and len(offset) < 10):
        raise errors.UsageError("after must be the `next` value of the previous page, in the same order")
    rows, end = sorted(_shown(path, _read_all(found)), key=ORDERS[query.order]), int(offset) + query.limit
    following = encode_cursor(name, str(end)) if end < len(rows) else None
    return folder._replace(rows=rows[int(offset) : end], next=following, total=len(rows))


def _empty_folders(limit: Limit, path: str, rows: list[FileRow]) -> list[FileRow]:
    """Return the folders on the way to prefixes that have no pins yet, so that a first file can be uploaded there."""
    below = {subfolder_of(it, "/", len(path)) for it in limit.write if it.startswith(path)}
    return [FileRow("", it, "folder", "prefix") for it in sorted(below - {"", *(row.path for row in rows)})]


def _shown(path: str, rows: list[FileRow]) -> list[FileRow]:
    """Name the rows, and omit the empty objects with which S3 clients mark folders."""
    return [
        row if row.kind == "bucket" or (not path and row.path.startswith(BY_CID)) else relative_to(path, row)
        for row in rows if row.size or row.kind != "object" or not row.path.endswith(f"/{FILE_MARK}")
    ]


def _read_all(found: Sources) -> list[FileRow]:
    rows: list[FileRow] = []
    cursor = None
    for _ in range(MAX_SORTED_PAGES):
        page, cursor = read_page(found, cursor, min(MAX_ROWS, MAX_SORTED_ROWS + 1 - len(rows)))
        rows += page
        if len(rows) > MAX_SORTED_ROWS:
            break
        if cursor is None:
            return rows
    raise errors.Refused(f"this folder is too large for any order but by name; the limit is {MAX_SORTED_ROWS} rows")


def _open(node: CallerNode, path: str, selected: Filter) -> tuple[Folder, Sources]:
    pins = partial(entry_sources.names, node, "", path, selected)
    if path in ("", SCHEME):
        has_pins = not path and not node.principal.is_limited
        return Folder(path, "top", has_pins), [*_buckets(node, selected, pins), *(
            [("unnamed", partial(entry_sources.unnamed_pins, node, selected))] if has_pins else []
        )]
    if place := lookup.in_bucket(node, path):
        bucket = place.bucket.name
        objects = partial(entry_sources.names, node, bucket, place.key, selected)
        is_within_prefix = place.key.startswith(node.principal.prefix)
        is_writable = is_within_prefix or node.checks.may("PutObject", bucket, f"{place.key}file")
        is_versioned = place.bucket.versioning == "Enabled" and node.checks.may("GetBucketVersioning", bucket)
        return Folder(path, "bucket", is_writable, versioning=is_versioned), [("objects", objects)]
    pinned = lookup.in_pin(node, path)
    found: Sources = [] if path.startswith(BY_CID) else [("names", pins)]
    stored = pinned and lookup.entry_at(node, pinned)
    if stored and stored.type == "folder" and selected.state == "live":
        found.insert(0, ("entries", partial(entry_sources.directory, node, stored._replace(path=path), selected)))
    if pinned is None:
        return Folder(path, "prefix", True), found
    name = pin_name(pinned.pin)
    if name and selected.state == "removed":
        found.insert(0, ("entries", partial(_removed_entries, node, pinned, path, selected)))
    return Folder(path, "directory", bool(name), name or None), found


def _buckets(node: CallerNode, selected: Filter, pins: Source) -> Iterator[tuple[str, Source]]:
    """Yield the buckets and the pins, and in a search the objects of each bucket. Pins outlast a lost ledger."""
    def buckets(position: str, limit: int) -> Page:
        with contextlib.suppress(errors.Unready):
            return entry_sources.buckets(node, selected, position, limit)
        return [], None

    def objects(bucket: str, position: str, limit: int) -> Page:
        try:
            return entry_sources.names(node, bucket, "", selected, position, limit)
        except errors.Forbidden:
            if node.principal.is_anonymous:
                raise
            return [], None  # an access key searches the buckets that it may list

    if selected.state == "live":
        yield "buckets", buckets
    yield "names", pins
    if selected.is_recursive:
        with contextlib.suppress(errors.Unready):
            for bucket in entry_sources.visible_buckets(node):
                yield f"objects/{bucket.name}", partial(objects, bucket.name)


def _removed_entries(
    node: CallerNode, place: lookup.InPin, folder: str, selected: Filter, position: str, limit: int
) -> Page:
    """Return a page of the entries that a stored folder had in recent versions of its pin, the last removed first.

    Each has the last version of the pin that contains it.
    """
    start = parse_position(position or "0")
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
    for pin in node.versions_page(pin_name(place.pin), MAX_VERSIONS)[0]:
        root = entry_row(node, pin_name(place.pin), pin.cid, None)
        row = root.type == "folder" and not pin.encrypted and lookup.entry_at(node, place._replace(pin=root))
        if row and row.cid and row.type == "folder" and row.cid not in read:
            read.add(row.cid)
            yield from ((it, str(pin.cid)) for it in entries_from(partial(block_loader.load, node), row.cid, b""))
