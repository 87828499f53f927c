"""Pages through several sources of rows, one after the other, with one opaque cursor."""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterable, Iterator

from p2pfs import errors
from p2pfs.gateway.files.file_rows import FileRow

MAX_SOURCES = 10
"""A page ends after this many sources, even if they had no rows."""

Page = tuple[list[FileRow], str | None]
"""Rows, and the position of the next page or None."""
Source = Callable[[str, int], Page]
"""Returns at most that many rows from a position on. The first position is empty."""


def encode_cursor(source: str, position: str) -> str:
    """Encode the name of a source, which has no space, and a position in it."""
    return base64.urlsafe_b64encode(f"{source} {position}".encode("utf-8", "surrogateescape")).decode()


def decode_cursor(cursor: str | None) -> tuple[str, str]:
    """Return the source and the position. Without a cursor both are empty. Raises UsageError."""
    if not cursor:
        return "", ""
    try:
        source, position = base64.b64decode(cursor, b"-_", validate=True).split(b" ", 1)
        return source.decode("ascii"), position.decode("utf-8", "surrogateescape")
    except ValueError:
        raise errors.UsageError("after must be the `next` value of the previous page") from None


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


def all_rows(source: Source, page_rows: int = 500) -> Iterator[FileRow]:
    """Yield every row of a source."""
    position: str | None = ""
    while position is not None:
        rows, position = source(position, page_rows)
        yield from rows
