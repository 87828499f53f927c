"""Builds the changed ranges of a file from an old version of it and the differences (docs/internals/DELTA.md).

Nothing here is verified. The caller checks each leaf, as after an interruption, and fetches those that are wrong.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import batched
from typing import NamedTuple

from p2pfs import errors
from p2pfs.base.batched import batched_by_weight
from p2pfs.client import chunks
from p2pfs.client.download.get_file import write_at
from p2pfs.formats import delta
from p2pfs.formats.delta import MARGIN_BYTES, WINDOW_BYTES, FileRanges, Range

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
        lacking: list[tuple[Patch, list[Range]]] = []
        pairs = [chunks.Pair(it.missing, it.spare, partial(chunks.local_chunks, it.old_fd)) for it in group]
        for file, (stored, own) in zip(group, chunks.of_both(pairs, source.describe), strict=True):
            if not (copies := delta.find_copies(stored, own) if stored else []):
                continue
            for offset, length, old_offset in copies:
                pieces = chunks.read_range(file.old_fd, old_offset, old_offset + length)
                _write([(file, offset, offset + length)], pieces, is_reused=True)
            lacking += ((file, [*it]) for it in batched(delta.uncovered(file.missing.ranges, copies), delta.MAX_RANGES))
        fetched = source.read(file.missing._replace(ranges=ranges) for file, ranges in lacking)
        _write(((file, *it) for file, ranges in lacking for it in ranges), fetched, is_reused=False)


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


def _write(ranges: Iterable[tuple[Patch, int, int]], pieces: Iterable[bytes], is_reused: bool) -> None:
    rest, offset, stop = iter(ranges), 0, 0
    for piece in (memoryview(it) for it in pieces):
        while piece:
            if offset == stop:
                if (following := next(rest, None)) is None:
                    raise errors.ProtocolError("more bytes arrived than the ranges have")
                file, offset, stop = following
            write_at(file.fd, part := piece[: min(stop - offset, HOLE_BYTES - offset % HOLE_BYTES)], offset)
            file.on_bytes(len(part), is_reused)
            piece, offset = piece[len(part) :], offset + len(part)
