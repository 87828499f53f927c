"""Pages of listings where one key may have several things, versions or uploads, and more of them than a page holds."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.gateway.s3.paging import Page
from p2pfs.gateway.s3.rows import Object


class KeyEntries(NamedTuple):
    """What there is of one key, in order; of very many as many as a page could show, and one more."""

    key: str
    items: list[Object]
    has_latest: bool = True


class Last(NamedTuple):
    """What stands last on a page that has others behind it."""

    key: str
    id: int
    """0: it is a common prefix."""


def cut(
    rest: KeyEntries, found: Page[KeyEntries], most: int
) -> tuple[list[tuple[Object, bool]], list[str], Last | None]:
    """Things, each with whether it is its key's latest, and common prefixes: so many together.

    `rest` is what is left of the key that the page before ended with.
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
