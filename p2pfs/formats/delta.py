"""Finds what two versions of a file have in common, although they are on different machines.

Leaves that both have are known by their CIDs. For the rest, each side cuts its bytes into small chunks at boundaries
that follow the content, and the node describes its chunks in ten bytes each. The client compares them with its own, for
a store as for a get (docs/internals/DELTA.md).

What is rebuilt is verified against its CID. So xxh3 is enough for chunks, and a collision costs only a second try.
"""

import bisect
import itertools
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Annotated, NamedTuple

from xxhash import xxh3_64_intdigest
lazy from pyfastcdc import FastCDC

from p2pfs import errors
from p2pfs.formats.ipld.multihash import Buffer
from p2pfs.formats.json_records import MAX_EXACT_INTEGER, between

MIN_CHUNK_BYTES, MAX_CHUNK_BYTES = 512, 4096
"""The limits of the average chunk. A chunk has a quarter to four times the average."""
MIN_FILE_BYTES = 4096
"""Up to this size, a file is sent whole."""
MAX_RANGES = 4096
"""The most ranges in one request."""
WINDOW_BYTES, MARGIN_BYTES = 512 << 20, 128 << 20
"""A window of the new version is compared with the same window of the old one, and a margin on either side."""
SAMPLES, SAMPLE_BYTES = 16, 64 << 10
MAX_UNSAMPLED_BYTES = 4 << 20
"""Describing this much costs the node less than taking samples of it."""

_SIGNATURE = struct.Struct("<QH")
_Offset = Annotated[int, between(0, MAX_EXACT_INTEGER)]

Range = tuple[_Offset, _Offset]
"""A start and a stop."""
Chunk = tuple[int, int, int]
"""An offset, a length and a digest. It has no class, since a GiB has 200,000."""


class FileRanges(NamedTuple):
    """Ranges of a stored file, in ascending order."""

    ref: str
    ranges: list[Range]
    chunk_bytes: Annotated[int, between(MIN_CHUNK_BYTES, MAX_CHUNK_BYTES)] = MAX_CHUNK_BYTES
    """The average size of the chunks that describe them."""

    @property
    def size(self) -> int:
        """The bytes in all ranges."""
        return total_bytes(self.ranges)


class Copy(NamedTuple):
    """Bytes of the new version that the old one has at `source`."""

    offset: int
    length: int
    source: int


def chunk_bytes_for(size: int) -> int:
    """Return the average chunk for a file. Small chunks waste less around a change, and take longer to describe."""
    return max(MIN_CHUNK_BYTES, min(MAX_CHUNK_BYTES, 1 << size.bit_length() // 2))


def joined(ranges: Iterable[Range]) -> list[Range]:
    """Join ascending ranges that touch, so that a chunk may cross their border."""
    result: list[Range] = []
    for start, stop in ranges:
        result.append((result.pop()[0] if result and result[-1][1] == start else start, stop))
    return result


def uncovered(ranges: Iterable[Range], copies: Iterable[Copy]) -> Iterator[Range]:
    """Yield what ascending copies leave of ascending ranges. Each copy must lie within them."""
    copy = next(rest := iter(copies), None)
    for start, stop in ranges:
        while copy is not None and copy.offset < stop:
            if start < copy.offset:
                yield start, copy.offset
            start, copy = copy.offset + copy.length, next(rest, None)
        if start < stop:
            yield start, stop


def gaps(ranges: Iterable[Range], size: int) -> list[Range]:
    """Return what ascending ranges leave of a file."""
    return list(uncovered([(0, size)], (Copy(start, stop - start, start) for start, stop in ranges)))


def total_bytes(ranges: Iterable[Range]) -> int:
    """Return the bytes in all ranges."""
    return sum(stop - start for start, stop in ranges)


def grouped(ranges: Iterable[Range], span_bytes: int) -> Iterator[list[Range]]:
    """Cut ascending ranges at the multiples of `span_bytes`, and yield those that lie between the same two."""
    parts = (
        (max(start, offset), min(stop, offset + span_bytes))
        for start, stop in ranges if start < stop for offset in range(start - start % span_bytes, stop, span_bytes)
    )
    return (list(group) for _, group in itertools.groupby(parts, lambda it: it[0] // span_bytes))


class Signer:
    """Describes one range, whose bytes come in pieces. The result does not depend on where the pieces end."""

    def __init__(self, chunk_bytes: int) -> None:
        self._cutter = FastCDC(chunk_bytes, min_size=chunk_bytes // 4, max_size=4 * chunk_bytes)
        self._rest = b""

    def add(self, piece: Buffer, is_last: bool = False) -> bytes:
        """Return the signatures of the chunks that this piece completes."""
        data = memoryview(self._rest + piece)
        chunks = [it.data for it in self._cutter.cut_buf(data)] if data else []
        self._rest = bytes(chunks.pop()) if chunks and not is_last else b""
        return b"".join([_SIGNATURE.pack(xxh3_64_intdigest(it), len(it)) for it in chunks])


def sign(pieces: Iterable[Buffer], chunk_bytes: int) -> bytes:
    """Return the signatures of one range."""
    signer = Signer(chunk_bytes)
    return b"".join([*map(signer.add, pieces), signer.add(b"", is_last=True)])


def parse_chunks(files: Sequence[FileRanges], signatures: bytes) -> list[list[Chunk]]:
    """Return the chunks of each file, given the signatures of all their ranges in order. Raises ProtocolError."""
    if len(signatures) % _SIGNATURE.size:
        raise errors.ProtocolError("the description of a file ends within a chunk")
    rows, result = _SIGNATURE.iter_unpack(signatures), []
    for file in files:
        result.append(chunks := list[Chunk]())
        for offset, stop in file.ranges:
            while offset < stop:
                digest, length = next(rows, (0, 0))
                if not 0 < length <= stop - offset:
                    raise errors.ProtocolError(f"the chunks of {file.ref[:200]!r} do not fit its ranges")
                chunks.append((offset, length, digest))
                offset += length
    if next(rows, None):
        raise errors.ProtocolError("more chunks were described than were asked for")
    return result


def max_signature_bytes(files: Iterable[FileRanges]) -> int:
    """Return the length that no true description of these ranges exceeds."""
    return _SIGNATURE.size * sum(4 * it.size // it.chunk_bytes + len(it.ranges) for it in files)


def find_copies(new: Iterable[Chunk], old: Sequence[Chunk]) -> list[Copy]:
    """Return the ranges of `new` that `old` has, each as long as possible."""
    numbers: dict[int, int] = {}
    repeats: dict[int, list[int]] = {}
    for number, (_, _, digest) in enumerate(old):
        if (first := numbers.setdefault(digest, number)) != number:
            repeats.setdefault(digest, [first]).append(number)
    copies: list[list[int]] = []
    following, ends = 0, None
    for offset, length, digest in new:
        # Of a chunk that repeats, take the next one in the old file. It may continue the last copy, as in a run of
        # zeros, and otherwise is likely to be in the leaf that the node has just read.
        if same := repeats.get(digest):
            number = same[min(bisect.bisect_left(same, following), len(same) - 1)]
        else:
            number = numbers.get(digest, -1)
        if number < 0 or old[number][1] != length:
            continue
        if (offset, source := old[number][0]) == ends:
            copies[-1][1] += length
        else:
            copies.append([offset, length, source])
        following, ends = number + 1, (offset + length, source + length)
    return [Copy(*it) for it in copies]


Describe = Callable[[list[FileRanges]], list[list[Chunk]]]
"""Asks the other side for the chunks of these ranges."""


def describe_related(pairs: Sequence[tuple[FileRanges, Sequence[Chunk]]], describe: Describe) -> list[list[Chunk]]:
    """Return the chunks of remote ranges, each given with the local chunks to compare them with, in two round trips.

    Large ranges get no chunks unless samples of them have one in common. So unrelated content is hardly read.
    """
    related = {number for number, (remote, local) in enumerate(pairs) if remote.ranges and local}
    if large := [number for number in sorted(related) if pairs[number][0].size > MAX_UNSAMPLED_BYTES]:
        for number, sample in zip(large, describe([_samples(pairs[it][0]) for it in large]), strict=True):
            if {digest for _, _, digest in sample}.isdisjoint(digest for _, _, digest in pairs[number][1]):
                related.remove(number)
    wanted = sorted(related)
    found = dict(zip(wanted, describe([pairs[it][0] for it in wanted]) if wanted else (), strict=True))
    return [found.get(number, []) for number in range(len(pairs))]


def _samples(file: FileRanges) -> FileRanges:
    """Spread samples evenly, from the first byte to the last: around a changed region, only the edges are shared."""
    step = (file.size - SAMPLE_BYTES) // (SAMPLES - 1)
    samples, before = [], 0
    for start, stop in file.ranges:
        positions = (start + number * step - before for number in range(SAMPLES))
        samples += [(it, min(it + SAMPLE_BYTES, stop)) for it in positions if start <= it < stop]
        before += stop - start
    return file._replace(ranges=samples)
