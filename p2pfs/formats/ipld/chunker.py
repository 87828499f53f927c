"""Splits files into leaves, at fixed sizes or at content-defined boundaries.

FastCDC (Xia et al., "The Design of Fast Content-Defined Chunking for Data Deduplication Based Storage Systems", IEEE
TPDS 2020) derives boundaries from the content, so an insertion moves few of them. Its parameters determine the CIDs and
must never change for a chunker name: pyfastcdc (equal to v2020 of the fastcdc crate), normalization level 1, seed 0.
`fastcdc-1MiB` has an average of 1 MiB, a minimum of 256 KiB and a maximum of 2 MiB; `fastcdc-256KiB` has a quarter of
each (docs/internals/DEDUPLICATION.md).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal

from p2pfs.formats.ipld.import_profile import Profile
from p2pfs.formats.ipld.multihash import Buffer

NORMALIZATION: Literal[1] = 1
"""Level 2 deduplicates some version series better and others worse."""
SEED = 0


def fixed_chunks(size: int, chunk_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and length of each leaf of a file. An empty file has one empty leaf."""
    yield 0, min(size, chunk_bytes)
    for offset in range(chunk_bytes, size, chunk_bytes):
        yield offset, min(chunk_bytes, size - offset)


class Chunker:
    """Finds the leaf boundaries in a buffer. Not thread-safe.

    A leaf's end depends only on the `window_bytes` of content from its start, not on how the input was buffered.
    """

    def __init__(self, profile: Profile) -> None:
        self.window_bytes = profile.max_leaf_bytes
        """The minimum buffer size, except at the end of the content."""
        self._chunk_bytes = profile.chunk_bytes
        self._fastcdc = None
        if not profile.is_fixed:
            # Imported lazily, since nearly all users chunk at fixed sizes.
            from pyfastcdc import FastCDC

            self._fastcdc = FastCDC(
                profile.chunk_bytes, min_size=profile.min_leaf_bytes, max_size=profile.max_leaf_bytes,
                normalized_chunking=NORMALIZATION, seed=SEED,
            )

    def split(self, window: Buffer, is_end: bool) -> list[int]:
        """Return the lengths of the leaves at the start of `window` whose boundaries are certain.

        The remainder must begin the next window. With `is_end` there is no remainder; without it the window must hold
        at least `window_bytes`. A non-empty window yields at least one leaf.
        """
        view = memoryview(window)
        if len(view) < self.window_bytes and not is_end:
            raise ValueError(f"a window of {len(view)} bytes before the end; {self.window_bytes} are needed")
        lengths = []
        remaining = len(view)
        for length in self._lengths(view):
            # A leaf that reaches the window's end was cut short by it, unless it has the maximum length.
            if length == remaining and length < self.window_bytes and not is_end:
                break
            lengths.append(length)
            remaining -= length
            if remaining < self._chunk_bytes and not is_end:
                break  # The rest probably has no boundary, and the next window searches it again.
        return lengths

    def _lengths(self, view: memoryview) -> Iterator[int]:
        if self._fastcdc is None:
            return (length for _, length in fixed_chunks(len(view), self.window_bytes) if length)
        # The search releases the GIL.
        return (chunk.length for chunk in self._fastcdc.cut_buf(view)) if view else iter(())
