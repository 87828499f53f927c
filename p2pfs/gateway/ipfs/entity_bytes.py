"""Parses the `entity-bytes` parameter of a request for a CAR."""

from __future__ import annotations

import re
from typing import NamedTuple

from p2pfs import errors
from p2pfs.gateway.http.conditional import ByteRange

_ENTITY_BYTES = re.compile(r"(-?[0-9]{1,19}):(-?[0-9]{1,19}|\*)")


class EntityBytes(NamedTuple):
    """An inclusive `entity-bytes=from:to` range. Negative offsets count from the end, and None means the end."""

    first: int
    last: int | None

    @classmethod
    def parse(cls, text: str) -> EntityBytes:
        """Parse the parameter's value. Raises UsageError."""
        match = _ENTITY_BYTES.fullmatch(text)
        if match is None:
            raise errors.UsageError(f"entity-bytes={text[:80]!r} is invalid; use FROM:TO, both integers, or *")
        first, last = int(match[1]), None if match[2] == "*" else int(match[2])
        if last is not None and (first < 0) == (last < 0) and last < first:
            raise errors.UsageError(f"entity-bytes={text} ends before it begins")
        return cls(first, last)

    def resolve(self, size: int) -> ByteRange:
        """Resolve the range against a file of `size` bytes. The result may be empty."""
        start = self.first if self.first >= 0 else max(0, size + self.first)
        last = size - 1 if self.last is None else self.last if self.last >= 0 else size + self.last
        return ByteRange(start, max(start, min(size, last + 1)))
