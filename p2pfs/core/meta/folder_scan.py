"""Lists sorted names with slashes as folders, with bounded work per page. It serves pins and objects alike."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from p2pfs.core.meta.ledger import prefix_end

MAX_VERSIONS = 1000
"""Counting the versions of a name stops here."""
MAX_WORK = 20_000
"""A page ends after this much work, in units of one name read."""
LOOKUP_WORK = 10
MAX_BATCH = 500
PAGE_BYTES = 512 * 1024

Entry = dict[str, Any]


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


def has_words(name: str, words: Sequence[str]) -> bool:
    """Return whether the name contains all of these casefolded words."""
    folded = name.casefold()
    return all(word in folded for word in words)


def position_after(name: str, is_subfolder: bool) -> str:
    """Return the position after a name, or after all names in a subfolder."""
    return (prefix_end(name) or "") if is_subfolder else name + "\0"


def name_before(position: str) -> str:
    """Return the name or subfolder that a position follows. The inverse of `position_after`."""
    return position[:-1] + ("" if position.endswith("\0") else "/")


def scan_folder(
    scan: Scan, names_from: Callable[[str, int], list[str]], describe: Callable[[str], Entry | None]
) -> tuple[list[Entry], str | None]:
    """Return a page, which may be short or empty, and the start of the next one or None.

    `names_from(start, count)` returns the first `count` names from `start` on, which may repeat. `describe` returns a
    name's fields, or None to omit it. Each entry has its name as `key`; a subfolder has nothing else.
    """
    prefix, words = scan.folder + scan.begins, scan.search.casefold().split()
    entries: list[Entry] = []
    position, work, size, count = max(scan.start, prefix), 0, 0, 16
    while work < MAX_WORK:
        batch, used = names_from(position, count), 0
        work += LOOKUP_WORK + len(batch)
        for name in batch:
            if name < position:
                continue
            if not name.startswith(prefix):
                return entries, None
            if len(entries) == scan.limit or size > PAGE_BYTES or work > MAX_WORK:
                return entries, position
            used += 1
            entry: Entry | None = None
            if not scan.is_recursive and (slash := name.find("/", len(scan.folder))) >= 0:
                entry = {"key": name[: slash + 1]}
                position = position_after(entry["key"], is_subfolder=True)
            else:
                position = position_after(name, is_subfolder=False)
                if has_words(name[len(scan.folder) :], words):
                    fields = describe(name)
                    entry = fields and {"key": name, **fields}
                    work += LOOKUP_WORK + (fields["versions"] if fields else 0)
            if entry:
                entries.append(entry)
                size += 6 * len(name) + 2 * len(entry.get("value", "")) + 300  # an upper bound of its JSON
        if len(batch) < count:
            return entries, None
        count = min(MAX_BATCH, 4 * used)  # names inside a subfolder are read in vain
    return entries, position
