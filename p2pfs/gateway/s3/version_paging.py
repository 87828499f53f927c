"""Paginates listings of versions and multipart uploads, where one key can have more entries than fit on a page."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.core.buckets.rows import Object
from p2pfs.gateway.s3.paging import ListPage


class KeyEntries(NamedTuple):
    """The versions or uploads of one key, in order. A long list is cut to one more than a page can hold."""

    key: str
    items: list[Object]
    has_latest: bool = True


class NextMarker(NamedTuple):
    """The last entry of a truncated page."""

    key: str
    id: int
    """The version's or upload's ID, or 0 for a common prefix."""


def cut_page(
    rest: KeyEntries, page: ListPage[KeyEntries], limit: int
) -> tuple[list[tuple[Object, bool]], list[str], NextMarker | None]:
    """Return a page of at most `limit` entries: items with their IsLatest flag, common prefixes, and the next marker.

    `rest` holds the remaining items of the key at which the previous page ended.
    """
    listed: list[tuple[Object, bool]] = []
    prefixes: list[str] = []
    last: NextMarker | None = None
    by_name: dict[str, KeyEntries | None] = {item.key: item for item in page.rows} | dict.fromkeys(page.prefixes)
    for name, entries in [(rest.key, rest), *sorted(by_name.items())]:
        for index, item in enumerate([None] if entries is None else entries.items):
            if len(listed) + len(prefixes) == limit:
                return listed, prefixes, last
            if item is None:
                prefixes.append(name)
            else:
                listed.append((item, entries is not None and entries.has_latest and not index))
            last = NextMarker(name, 0 if item is None else item.id)
    return listed, prefixes, last if page.is_truncated else None
