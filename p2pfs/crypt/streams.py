"""Locates a range of plaintext in content that consists of several encrypted streams, as a multipart object does."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from p2pfs.crypt.segments import ciphertext_size


class Stream(NamedTuple):
    """One stream, and the range that is wanted of it."""

    offset: int
    """Its offset in the stored content."""
    size: int
    """Its plaintext size."""
    start: int
    """This and `stop` are relative to its own plaintext."""
    stop: int


def streams(sizes: Iterable[int], start: int, stop: int) -> Iterator[Stream]:
    """Yield the streams that hold plaintext bytes `start` to `stop`, given the plaintext size of every stream."""
    offset = 0
    for size in sizes:
        if stop <= 0:
            return
        if max(0, start) < min(size, stop):
            yield Stream(offset, size, max(0, start), min(size, stop))
        start, stop, offset = start - size, stop - size, offset + ciphertext_size(size)
