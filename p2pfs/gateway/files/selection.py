"""Expands selected paths into the pins, objects and directory entries that they stand for."""

from collections.abc import Sequence
from functools import partial

from p2pfs import errors
from p2pfs.buckets.names import SCHEME
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files import entry_sources, lookup
from p2pfs.gateway.files.entry_sources import Page, Source, read_page
from p2pfs.gateway.files.file_entries import BY_CID, FileRow, is_folder, name_in

MAX_PATHS = 1000
ROWS_PER_REQUEST = 1000
DRY_RUN_PAGES = 10
EXAMPLES = 10


def outermost(paths: Sequence[str]) -> list[str]:
    """Return the paths in order, without repeats and those inside a selected folder. Raises UsageError."""
    if not 1 <= len(paths) <= MAX_PATHS:
        raise errors.UsageError(f"select from 1 to {MAX_PATHS} paths")
    kept: list[str] = []
    for path in sorted(set(paths)):
        if path in ("", SCHEME, BY_CID):
            raise errors.UsageError("the top folder cannot be selected as a whole; select files and folders in it")
        if not (kept and is_folder(kept[-1]) and path.startswith(kept[-1])):
            kept.append(path)
    return kept


def next_rows(
    node: CallerNode, paths: Sequence[str], version: str, state: str, after: str | None, is_dry_run: bool,
    limit: int = ROWS_PER_REQUEST,
) -> Page:
    """Return the rows that one request to change a selection handles, and the cursor for the next request."""
    if version:
        if len(paths) != 1:
            raise errors.UsageError("a version needs exactly one path")
        return [lookup.find(node, paths[0], version)], None
    found = [(f"{number:04}", expand(node, path, state)) for number, path in enumerate(outermost(paths))]
    rows: list[FileRow] = []
    for _ in range(DRY_RUN_PAGES if is_dry_run else 1):
        page, after = read_page(found, after, limit, MAX_PATHS)
        rows += page
        if after is None:
            break
    return rows, after


def expand(node: CallerNode, path: str, state: str = "live") -> Source:
    """Return the source of all that is at or below a path, in this `Filter.state`. A stored directory is one row."""
    return partial(_read, node, path, state)


def _read(node: CallerNode, path: str, state: str, position: str, limit: int) -> Page:
    if place := lookup.in_bucket(node, path):
        if is_folder(path):
            selected = entry_sources.Filter(state=state, is_recursive=True)
            return entry_sources.names(node, place.bucket.name, place.key, selected, position, limit)
        rows, _ = entry_sources.names(
            node, place.bucket.name, "", entry_sources.Filter("", place.key, state, True), "", 1
        )
        return [row for row in rows if row.path == path], None
    state = "live" if state == "any" else state
    own = [] if position else _itself(node, path, state == "removed")
    if not is_folder(path) or path.startswith(BY_CID):
        return own, None
    selected = entry_sources.Filter(state=state, is_recursive=True)
    rows, following = entry_sources.names(node, "", path, selected, position, limit)
    return own + rows, following


def _itself(node: CallerNode, path: str, is_removed: bool) -> list[FileRow]:
    if not is_removed:
        place = lookup.in_pin(node, path)
        row = place and lookup.entry_at(node, place)
    elif path.startswith(BY_CID):
        row = lookup.find(node, path, path.removeprefix(BY_CID).removesuffix("/"))
    else:
        row = lookup.removed_pin(node, path[:-1] if is_folder(path) else name_in(path))
    return [row] if row and row.removed == is_removed and (row.type == "folder" or not is_folder(path)) else []
