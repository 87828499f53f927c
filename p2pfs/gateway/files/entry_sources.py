"""The sources of a folder's rows: buckets, names of pins or objects, unnamed pins, and stored directories.

One opaque cursor pages through several of them, one after the other.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

from p2pfs import errors
from p2pfs.base import base64url
from p2pfs.buckets.folder_scan import MAX_WORK, fold, has_words, name_before, position_after, subfolder_of
from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.rows import OBJECT, BucketInfo, parse_object
from p2pfs.formats.ipld.dag import entries_from
from p2pfs.gateway.common import block_loader
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files.file_entries import FileRow, entry_row, last_segment, object_row, pin_row
from p2pfs.pins.gateway_verbs import BrowsedName, Scan

PAGE_ROWS = 500
MAX_SOURCES = 10
"""A page ends after this many sources, even if they had no rows."""

Page = tuple[list[FileRow], str | None]
"""Rows, and the position of the next page or None."""
Source = Callable[[str, int], Page]
"""Returns at most that many rows from a position on. The first position is empty."""

MAX_HIDDEN_PAGES, HIDDEN_PAGE_ROWS = 10, 1000
"""How far a request reads to get past objects that the caller may not see."""


def encode_cursor(source: str, position: str) -> str:
    """Encode the name of a source, which has no space, and a position in it."""
    return base64url.encode(f"{source} {position}".encode("utf-8", "surrogateescape"))


def decode_cursor(cursor: str | None) -> tuple[str, str]:
    """Return the source and the position. Without a cursor both are empty. Raises UsageError."""
    if not cursor:
        return "", ""
    try:
        source, position = base64url.decode(cursor).split(b" ", 1)
        return source.decode("ascii"), position.decode("utf-8", "surrogateescape")
    except ValueError:
        raise errors.UsageError("after must be the `next` value of the previous page") from None


def parse_position(text: str, max_digits: int = 9) -> int:
    """Parse a position that is a number. Raises UsageError."""
    if not (text.isascii() and text.isdigit() and len(text) <= max_digits):
        raise errors.UsageError("after must be the `next` value of the previous page")
    return int(text)


def read_page(
    sources: Iterable[tuple[str, Source]], cursor: str | None, limit: int, max_sources: int = MAX_SOURCES
) -> Page:
    """Return a page and the next cursor. The sources are ordered by their names."""
    first, start = decode_cursor(cursor)
    rows: list[FileRow] = []
    for number, (name, source) in enumerate(it for it in sources if it[0] >= first):
        if len(rows) >= limit or number == max_sources:
            return rows, encode_cursor(name, "")
        page, position = source(start if name == first else "", limit - len(rows))
        rows += page
        if position is not None:
            return rows, encode_cursor(name, position)
    return rows, None


def all_rows(source: Source) -> Iterator[FileRow]:
    """Yield every row of a source."""
    position: str | None = ""
    while position is not None:
        rows, position = source(position, PAGE_ROWS)
        yield from rows


class Filter(NamedTuple):
    """Selects rows."""

    search: str = ""
    begins: str = ""
    state: str = "live"
    """`live`, `removed`, or for objects `any`, which includes keys that have only delete markers."""
    is_recursive: bool = False
    is_grouped: bool = False
    """With `removed`, a subfolder stands for all that is removed below it."""

    def matches(self, name: str) -> bool:
        """Return whether a name relative to the folder is selected."""
        return name.startswith(self.begins) and has_words(name, fold(self.search).split())


def visible_buckets(node: CallerNode, after: str = "") -> Iterator[BucketInfo]:
    """Yield the buckets that the caller may list, from this node's replica, so that pins never need a Raft leader."""
    found = () if node.limit else node.ledger.local_buckets(after)
    return (it for it in found if node.checks.may_list_bucket(it.name))


def buckets(node: CallerNode, selected: Filter, position: str, limit: int) -> Page:
    """Return a page of buckets."""
    rows: list[FileRow] = []
    for bucket in visible_buckets(node, position):
        if selected.matches(bucket.name):
            if len(rows) == limit:
                return rows, rows[-1].name
            is_counted = not node.principal.is_limited or node.checks.may_list_all("ListBucket", bucket.name)
            count, size = node.ledger.row_usage(OBJECT, bucket.name) if is_counted else (None, None)
            path = f"{SCHEME}{bucket.name}/"
            rows.append(FileRow(bucket.name, path, "folder", "bucket", size, bucket.at / 1000, objects=count))
    return rows, None


def names(node: CallerNode, bucket: str, folder: str, selected: Filter, position: str, limit: int) -> Page:
    """Return a page of a bucket's objects, or without a bucket of pins. `folder` is a prefix of keys or names."""
    scan = Scan(folder, limit, position, selected.begins, selected.search, selected.is_recursive)
    entries, following = _browse_visible(node, scan, bucket, selected.state)
    base, now_ms = (f"{SCHEME}{bucket}/", node.ledger.stamp_ms()) if bucket else ("", 0)

    def row(entry: BrowsedName) -> FileRow:
        key = entry.key
        if entry.pin:
            return pin_row(node, key, entry.pin)
        if not entry.value:
            return FileRow(last_segment(key), base + key, "folder", "prefix", removed=selected.state == "removed")
        obj = parse_object(key, entry.value)
        found = object_row(bucket, obj, now_ms)._replace(versions=entry.versions)
        return found._replace(removed=True, version=obj.version_id) if selected.state == "removed" else found

    if selected.is_grouped:
        entries, following = _grouped(entries, following, folder)
    rows = list(map(row, entries))
    pinned = {it.path for it in rows if it.kind == "pin"}  # the node knows only the directories on its own disk
    return [it for it in rows if it.kind != "prefix" or it.path not in pinned], following


def _grouped(entries: list[BrowsedName], following: str | None, folder: str) -> tuple[list[BrowsedName], str | None]:
    """Replace the entries of each subfolder by that. The node would list every subfolder that has older versions."""
    grouped: dict[str, BrowsedName] = {}
    subfolder = ""
    for entry in entries:
        subfolder = subfolder_of(entry.key, "/", len(folder))
        grouped[subfolder or entry.key] = BrowsedName(subfolder) if subfolder else entry
    if subfolder and following is not None:
        following = max(following, position_after(subfolder, is_subfolder=True))
    return list(grouped.values()), following


def _browse_visible(node: CallerNode, scan: Scan, bucket: str, state: str) -> tuple[list[BrowsedName], str | None]:
    """Browse without the objects that the caller may not see. A position names a key, so it must not follow one."""
    def may_show(key: str) -> bool:
        return not bucket or node.checks.may_show(f"{SCHEME}{bucket}/{key}")

    limit = scan.limit
    for _ in range(MAX_HIDDEN_PAGES):
        entries, following = node.browse(scan, bucket, state)
        entries = [it for it in entries if may_show(it.key)]
        if len(entries) <= limit and (following is None or may_show(name_before(following))):
            return entries, following
        if entries := entries[:limit]:
            return entries, position_after(entries[-1].key, is_subfolder=not entries[-1].value)
        scan = scan._replace(start=following or "", limit=HIDDEN_PAGE_ROWS)
    raise errors.Forbidden(f"the bucket {bucket} hides too many objects here to be listed without a token; log in")


def unnamed_pins(node: CallerNode, selected: Filter, position: str, limit: int) -> Page:
    """Return a page of the pins without a name, newest first. They are listed by their CIDs."""
    pins, following = node.versions_page("", limit, position, selected.state == "removed")
    return [pin_row(node, "", it) for it in pins if selected.matches(str(it.cid))], following


def directory(node: CallerNode, folder: FileRow, selected: Filter, position: str, limit: int) -> Page:
    """Return a page of a stored directory's own entries."""
    assert folder.cid is not None
    rows: list[FileRow] = []
    entries = entries_from(partial(block_loader.load, node), folder.cid, position.encode("utf-8", "surrogateescape"))
    for number, entry in enumerate(entries):
        name = entry.name.decode("utf-8", "surrogateescape")
        if len(rows) == limit or number == MAX_WORK:
            return rows, name
        if selected.matches(name):
            rows.append(entry_row(node, folder.path + name, entry.cid, entry.tsize))
    return rows, None
