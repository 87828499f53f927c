"""Lists sorted names as folders, with bounded work per page. It serves pins and objects, in the API and in S3."""

import unicodedata
from collections.abc import Callable, Iterator, Sequence

from p2pfs.ledger.rows import prefix_end

MAX_WORK = 20_000
"""A page ends after this much work, in units of one name read."""
LOOKUP_WORK = 10
MAX_BATCH = 500
PAGE_BYTES = 512 * 1024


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


def walk[Item](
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
