"""Targets for what the two ends say about versions of a file."""

import itertools

from p2pfs.formats import delta, zstd_frames
from p2pfs.formats.delta import Chunk, FileRanges
from p2pfs.protocol import wire

_FILES = [FileRanges("a", [(0, 700), (900, 1000)], 512), FileRanges("b", [(5, 6)], 512)]


def parse_signatures(body: bytes) -> list[list[Chunk]]:
    """The response to a CHUNKS of two files."""
    return delta.parse_chunks(_FILES, body)


def check_signatures(described: list[list[Chunk]]) -> None:
    """Check that the chunks tile the ranges, and that whatever their digests say, copies stay within them."""
    for file, chunks in zip(_FILES, described, strict=True):
        assert delta.joined((offset, offset + length) for offset, length, _ in chunks) == file.ranges
        copies = delta.find_copies(chunks, chunks[::-1])
        rest = delta.uncovered(file.ranges, copies)
        assert delta.joined(sorted([*rest, *((it.offset, it.offset + it.length) for it in copies)])) == file.ranges


def parse_frames(body: bytes) -> list[int]:
    """The response to RANGES, in small parts. Returns the length of each frame's content."""
    return [len(it) for it in zstd_frames.unpack(body[start : start + 7] for start in range(0, len(body), 7))]


def check_frames(lengths: list[int]) -> None:
    """Check the limit of a frame."""
    assert all(0 < it <= zstd_frames.MAX_CONTENT_BYTES for it in lengths)


def parse_compressed(body: bytes) -> list[int]:
    """The bodies of a file's ZSTD records. Returns the lengths of the first pieces."""
    add = zstd_frames.Decompressor().add
    pieces = (piece for start in range(0, len(body), 3) for piece in add(body[start : start + 3]))
    return [len(it) for it in itertools.islice(pieces, 256)]


def check_compressed(lengths: list[int]) -> None:
    """Check the limit of a piece."""
    assert all(0 < it <= zstd_frames.PIECE_BYTES for it in lengths)


def parse_ranges(body: bytes) -> FileRanges:
    """The request RANGES, which is also a file of CHUNKS."""
    return wire.decode_options(FileRanges, body)


def check_ranges(file: FileRanges) -> None:
    """Check the limits that the node relies on."""
    assert all(min(it) >= 0 for it in file.ranges)
    delta.Signer(file.chunk_bytes)
