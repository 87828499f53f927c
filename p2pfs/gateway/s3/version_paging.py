"""Paginates listings of versions and multipart uploads, where one key can have more entries than fit on a page."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from p2pfs.core.buckets.rows import Object
from p2pfs.core.meta.folder_scan import position_after
from p2pfs.core.meta.ledger import prefix_end
from p2pfs.gateway.buckets.backend import Listed
from p2pfs.gateway.s3.paging import ROWS_PER_ENTRY, ListRequest, common_prefix


class Marker(NamedTuple):
    """A place in a listing."""

    key: str
    id: int | None = None
    """The ID of the key's version or upload after which the place is. None is before the first, or a common prefix."""


EntrySource = Callable[[Marker, int, str | None], Listed]
"""`fetch(start, limit, until)` returns at most `limit` entries from `start` on, up to the key `until`."""


def list_entries(
    fetch: EntrySource, params: ListRequest, marker_id: int | None
) -> tuple[list[tuple[Object, bool]], list[str], Marker | None]:
    """Return a page: its entries with their IsLatest flag, its common prefixes, and the next marker if more follow.

    `marker_id` is the ID of the last entry that the previous page had of the key `params.marker`.
    """
    listed: list[tuple[Object, bool]] = []
    prefixes: list[str] = []
    narrowest, last, used = max(params.prefix, params.within, key=len), None, 1
    start = _start(params, marker_id, narrowest)
    while start is not None:
        wanted = params.max_entries + 1 - len(listed) - len(prefixes)
        limit = min(wanted, ROWS_PER_ENTRY * used) if params.delimiter else wanted
        batch, used = fetch(start, limit, prefix_end(narrowest)), 0
        for entry, is_latest in batch.entries:
            if entry.key < start.key:  # it is inside the last common prefix
                continue
            if len(listed) + len(prefixes) == params.max_entries:
                return listed, prefixes, last
            used += 1
            if common := common_prefix(entry.key, params):
                prefixes.append(common)
                last, start = Marker(common), Marker(position_after(common, is_subfolder=True))
                if not start.key:
                    return listed, prefixes, None
            else:
                listed.append((entry, is_latest))
                last = start = Marker(entry.key, entry.id)
        if not batch.has_more:
            break
    return listed, prefixes, None


def _start(params: ListRequest, marker_id: int | None, narrowest: str) -> Marker | None:
    """Return where the page begins, or None if it is empty."""
    if not (params.max_entries and params.includes(narrowest)):
        return None
    common = common_prefix(params.marker, params) if params.marker.startswith(params.prefix) else ""
    if marker_id is not None and params.includes(params.marker) and not common:
        return Marker(params.marker, marker_id)
    key = position_after(common or params.marker, is_subfolder=bool(common))
    return Marker(max(key, narrowest)) if key else None
