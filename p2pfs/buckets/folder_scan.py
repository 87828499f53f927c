"""Lists sorted names as folders, with bounded work per page. It serves pins and objects, in the API and in S3."""

from __future__ import annotations

import unicodedata
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, TypeVar

from p2pfs.ledger.rows import prefix_end

MAX_WORK = 20_000
"""A page ends after this much work, in units of one name read."""
LOOKUP_WORK = 10
MAX_BATCH = 500
PAGE_BYTES = 512 * 1024

Entry = dict[str, Any]
Item = TypeVar("Item")


class Scan(NamedTuple):
    """Selects one page of a folder."""

    folder: str
    """Empty, or ends with a slash."""
    limit: int
    start: str = ""
    """The position at which the previous page ended."""
    begins: str = ""
    """Only names that continue like this after `folder`."""
    search: str = ""
    is_recursive: bool = False
    """List the names at any depth, instead of subfolders."""


def fold(text: str) -> str:
    """Return the form in which a search compares: macOS decomposes the accents that a keyboard composes."""
    return unicodedata.normalize("NFD", text).casefold()


def has_words(name: str, words: Sequence[str]) -> bool:
    """Return whether the name contains all of these folded words."""
    folded = fold(name) if words else ""
    return all(word in folded for word in words)


def position_after(name: str, is_subfolder: bool) -> str:
    """Return the position after a name, or after all names in a subfolder."""
    return (prefix_end(name) or "") if is_subfolder else name + "\0"


def name_before(position: str) -> str:
    """Return the name or subfolder that a position follows. The inverse of `position_after`."""
    return position[:-1] + ("" if position.endswith("\0") else "/")


def subfolder_of(name: str, delimiter: str, offset: int) -> str:
    """Return the name up to and including its first delimiter from `offset` on, or "" if there is none."""
    end = name.find(delimiter, offset) if delimiter else -1
    return "" if end < 0 else name[: end + len(delimiter)]


def walk(
    read: Callable[[str, int], Sequence[Item]], name_of: Callable[[Item], str], batch_size: Callable[[int], int],
    *, prefix: str, start: str, delimiter: str, offset: int,
) -> Iterator[tuple[str, Item | None]]:
    """Yield each name with the prefix from `start` on with its item, or else its `subfolder_of` once, with None.

    `read(start, count)` returns the first `count` items from that name on; names may repeat. `batch_size` returns that
    count, given how many entries the previous batch yielded, or 0 for the first. Each read starts after the last entry,
    so a subfolder costs at most one read, however many names it has.
    """
    position, used = max(start, prefix), 0
    while True:
        count, used = batch_size(used), 0
        for item in (batch := read(position, count)):
            if (name := name_of(item)) < position:
                continue
            if not name.startswith(prefix):
                return
            used += 1
            if delimiter and (subfolder := subfolder_of(name, delimiter, offset)):
                yield subfolder, None
                if not (position := position_after(subfolder, is_subfolder=True)):
                    return
            else:
                yield name, item
                position = name + "\0"
        if len(batch) < count:
            return


def scan_folder(
    scan: Scan, names_from: Callable[[str, int], list[str]], describe: Callable[[str], Entry | None]
) -> tuple[list[Entry], str | None]:
    """Return a page, which may be short or empty, and the start of the next one or None.

    `names_from(start, count)` returns the first `count` names from `start` on, which may repeat. `describe` returns a
    name's fields, or None to omit it. Each entry has its name as `key`; a subfolder has nothing else.
    """
    entries: list[Entry] = []
    words, position, work, size = fold(scan.search).split(), scan.start, 0, 0

    def read(start: str, count: int) -> list[str]:
        nonlocal work
        batch = names_from(start, count)
        work += LOOKUP_WORK + len(batch)
        return batch

    for name, item in walk(
        read, str, lambda used: min(MAX_BATCH, 4 * used) or 16,  # names inside a subfolder are read in vain
        prefix=scan.folder + scan.begins, start=scan.start, delimiter="" if scan.is_recursive else "/",
        offset=len(scan.folder),
    ):
        if len(entries) == scan.limit or size > PAGE_BYTES:
            return entries, position
        position = position_after(name, is_subfolder=item is None)
        entry: Entry | None = {"key": name} if item is None else None
        if item is not None and has_words(name[len(scan.folder) :], words):
            fields = describe(name)
            entry = fields and {"key": name, **fields}
            work += LOOKUP_WORK + (fields["versions"] if fields else 0)
        if entry:
            entries.append(entry)
            size += 6 * len(name) + 2 * len(entry.get("value", "")) + 300  # an upper bound of its JSON
        if work >= MAX_WORK:
            return entries, position
    return entries, None
