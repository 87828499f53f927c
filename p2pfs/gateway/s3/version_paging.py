"""Paginates listings of versions and multipart uploads, where one key can have more entries than fit on a page."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.gateway.s3.paging import Page
from p2pfs.gateway.s3.rows import Object


class KeyEntries(NamedTuple):
    """The versions or uploads of one key, in order. A long list is cut to one more than a page can hold."""

    key: str
    items: list[Object]
    has_latest: bool = True


class Last(NamedTuple):
    """The last entry of a truncated page."""

    key: str
    id: int
    """The version's or upload's ID, or 0 for a common prefix."""


def cut(
    rest: KeyEntries, found: Page[KeyEntries], most: int
) -> tuple[list[tuple[Object, bool]], list[str], Last | None]:
    """Return a page of at most `most` entries: items with their IsLatest flag, common prefixes, and the next marker.

    `rest` holds the remaining items of the key at which the previous page ended.
    """
    shown: list[tuple[Object, bool]] = []
    prefixes: list[str] = []
    last: Last | None = None
    by_name: dict[str, KeyEntries | None] = {it.key: it for it in found.rows} | dict.fromkeys(found.prefixes)
    for name, kept in [(rest.key, rest), *sorted(by_name.items())]:
        for number, it in enumerate([None] if kept is None else kept.items):
            if len(shown) + len(prefixes) == most:
                return shown, prefixes, last
            if it is None:
                prefixes.append(name)
            else:
                shown.append((it, kept is not None and kept.has_latest and not number))
            last = Last(name, 0 if it is None else it.id)
    return shown, prefixes, last if found.is_truncated else None
