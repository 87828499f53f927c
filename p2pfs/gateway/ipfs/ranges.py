"""Which bytes a request wants: the header `Range` (RFC 9110, 14.2) and the parameter `entity-bytes`."""

from __future__ import annotations

import re
from typing import NamedTuple

from p2pfs import errors
from p2pfs.gateway.http.conditional import Stretch, parse_ranges

__all__ = ["MAX_RANGES", "EntityBytes", "Stretch", "parse"]

MAX_RANGES = 64
"""Of one request. Players and readers of archives ask for one, or for a few."""
_ENTITY_BYTES = re.compile(r"(-?[0-9]{1,19}):(-?[0-9]{1,19}|\*)")


def parse(header: str, size: int) -> list[Stretch] | None:
    """The ranges of a header, in its order, of something of `size` bytes; None: all of it.

    Raises UsageError when no byte is in them, or they are malformed. A header that asks for more than everything is
    ignored, since nobody needs that and it costs.
    """
    if (count := header.count("-")) > MAX_RANGES and header.lower().startswith("bytes"):
        raise errors.UsageError(f"{count} ranges; the limit is {MAX_RANGES}")
    found = parse_ranges(header, size)
    return None if found is None or sum(stop - start for start, stop in found) > size else found


class EntityBytes(NamedTuple):
    """A range of `entity-bytes=from:to`: both ends are in it, negative ones count from the end, None is the end."""

    first: int
    last: int | None

    @classmethod
    def parse(cls, text: str) -> EntityBytes:
        """Raises UsageError."""
        match = _ENTITY_BYTES.fullmatch(text)
        if match is None:
            raise errors.UsageError(f"entity-bytes={text[:80]!r} is no range; one is FROM:TO, both whole numbers, or *")
        first, last = int(match[1]), None if match[2] == "*" else int(match[2])
        if last is not None and (first < 0) == (last < 0) and last < first:
            raise errors.UsageError(f"entity-bytes={text} ends before it begins")
        return cls(first, last)

    def of(self, size: int) -> Stretch:
        """The bytes that it means in a file of `size` bytes; none may be left."""
        start = self.first if self.first >= 0 else max(0, size + self.first)
        last = size - 1 if self.last is None else self.last if self.last >= 0 else size + self.last
        return Stretch(start, max(start, min(size, last + 1)))
