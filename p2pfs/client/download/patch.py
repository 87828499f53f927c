"""Builds the changed ranges of a file from an old version of it and the differences (docs/internals/DELTA.md).

Nothing here is verified. The caller checks each leaf, as after an interruption, and fetches those that are wrong.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import batched
from typing import NamedTuple

from p2pfs import errors
from p2pfs.base.batched import batched_by_weight
from p2pfs.client import chunks
from p2pfs.client.download.get_file import write_at
from p2pfs.formats import delta
from p2pfs.formats.delta import MARGIN_BYTES, WINDOW_BYTES, Copy, FileRanges, Range

HOLE_BYTES = 64 << 10
"""Writes end at multiples of this, so that zeros become holes although they have shifted."""


class Source(NamedTuple):
    """A node, or the server of a share link."""

    describe: delta.Describe
    read: Callable[[Iterable[FileRanges]], Iterable[bytes]]
    """Yields the bytes of all ranges, one after another. Each element has up to `delta.MAX_RANGES`."""


class Patch(NamedTuple):
    """The `missing` ranges of a stored file, to write to `fd` if the `spare` ranges of the old file share any."""

    fd: int
    missing: FileRanges
    old_fd: int
    spare: Sequence[Range]
    on_bytes: Callable[[int, bool], object]
    """Gets each length that was written, and whether it was reused."""


def patch(files: Iterable[Patch], source: Source) -> None:
    """Patch files, as many in the same round trips as fit into one window. Raises OSError and the source's errors."""
    windows = (window for file in files for window in _windows(file))
    for group in batched_by_weight(windows, _share_of_limits, 1):
        pairs = [chunks.Pair(it.missing, it.spare, partial(chunks.local_chunks, it.old_fd)) for it in group]
        found = (delta.find_copies(new, old) if new else [] for new, old in chunks.of_both(pairs, source.describe))
        _fill([(file, copies) for file, copies in zip(group, found, strict=True) if copies], source)


def _fill(files: Sequence[tuple[Patch, list[Copy]]], source: Source) -> None:
    """Write each file from its start to its end, so that the other side reads and sends while this one copies."""
    fetched = _Fetched(source.read(
        file.missing._replace(ranges=[*ranges])
        for file, copies in files for ranges in batched(delta.uncovered(file.missing.ranges, copies), delta.MAX_RANGES)
    ))
    for file, copies in files:
        for part in heapq.merge(copies, delta.uncovered(file.missing.ranges, copies)):
            if isinstance(part, Copy):
                _write(file, part.offset, chunks.read_range(file.old_fd, part.source, part.source + part.length), True)
            else:
                _write(file, part[0], fetched.take(part[1] - part[0]), False)
    if any(fetched.take(1)):
        raise errors.ProtocolError("more bytes arrived than the ranges have")


class _Fetched:
    """The bytes of consecutive ranges."""

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._pieces = filter(None, pieces)
        self._rest = memoryview(next(self._pieces, b""))  # this sends the request

    def take(self, length: int) -> Iterator[memoryview]:
        while length and (rest := self._rest or memoryview(next(self._pieces, b""))):
            piece, self._rest = rest[:length], rest[length:]
            length -= len(piece)
            yield piece


def _windows(file: Patch) -> Iterator[Patch]:
    missing, spare = file.missing, file.spare
    end = min(missing.ranges[-1][1], spare[-1][1] + MARGIN_BYTES) if missing.ranges and spare else 0
    for start in range(0, end, WINDOW_BYTES):
        if wanted := _clipped(missing.ranges, start, start + WINDOW_BYTES)[: delta.MAX_RANGES]:
            nearby = _clipped(spare, start - MARGIN_BYTES, start + WINDOW_BYTES + MARGIN_BYTES)
            yield file._replace(missing=missing._replace(ranges=wanted), spare=nearby)


def _share_of_limits(window: Patch) -> float:
    """Return how much a window takes of the memory for chunks, or of the ranges in a request."""
    size = max(window.missing.size, delta.total_bytes(window.spare))
    return max(size / WINDOW_BYTES, max(len(window.missing.ranges), delta.SAMPLES) / delta.MAX_RANGES)


def _clipped(ranges: Iterable[Range], first: int, last: int) -> list[Range]:
    return [(max(start, first), min(stop, last)) for start, stop in ranges if start < last and first < stop]


def _write(file: Patch, offset: int, pieces: Iterable[bytes | memoryview], is_reused: bool) -> None:
    for piece in (memoryview(it) for it in pieces):
        while piece:
            write_at(file.fd, part := piece[: HOLE_BYTES - offset % HOLE_BYTES], offset)
            file.on_bytes(len(part), is_reused)
            piece, offset = piece[len(part) :], offset + len(part)
