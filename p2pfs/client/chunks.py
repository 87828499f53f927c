"""Asks what the cluster lacks, and gets the chunks of local and of stored files for `formats/delta.py` to compare."""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import batched
from typing import NamedTuple

from p2pfs import errors
from p2pfs.base.thread_pool import ThreadPool
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats import delta
from p2pfs.formats.delta import Chunk, FileRanges, Range
from p2pfs.formats.ipld.cid import CID
from p2pfs.pins.delta_verbs import CHUNKS, MAX_ASKED, MISSING, Asked, Described
from p2pfs.protocol.verbs import MAX_PART

MIN_OVERLAPPED_BYTES = 32 << 20
"""Cutting this much takes longer than the round trip that a wrong guess costs."""


class Pair(NamedTuple):
    """Ranges of a stored file, and those of a local one to compare them with."""

    stored: FileRanges
    local: Sequence[Range]
    cut: Callable[[FileRanges], list[Chunk]]
    """Returns the chunks of ranges of the local file."""


def missing(calls: Calls, deadline: Deadline, cids: Iterable[CID], is_deep: bool = False) -> set[CID]:
    """Return the blocks that the cluster lacks."""
    result = set[CID]()
    for batch in map(list, batched(dict.fromkeys(cids), MAX_ASKED)):
        numbers = set(calls.call(deadline, MISSING, Asked(batch, is_deep)).numbers)
        result.update(cid for number, cid in enumerate(batch) if number in numbers)
    return result


def stored_chunks(calls: Calls, deadline: Deadline, files: list[FileRanges]) -> list[list[Chunk]]:
    """Ask the node, in one request. With the first two arguments bound, this is a `delta.Describe`."""
    signatures, limit = bytearray(), delta.max_signature_bytes(files)
    for part in calls.stream(deadline, CHUNKS, Described(files)):
        signatures += part
        if len(signatures) > limit:
            raise errors.ProtocolError("the node describes more chunks than the ranges can have")
    return delta.parse_chunks(files, bytes(signatures))


def of_both(pairs: Sequence[Pair], describe: delta.Describe) -> Iterable[tuple[list[Chunk], list[Chunk]]]:
    """Return the stored and the local chunks of each pair. For a large one, both sides work at the same time."""
    def cut(pair: Pair, ranges: Sequence[Range]) -> list[Chunk]:
        return pair.cut(pair.stored._replace(ranges=[*ranges])) if pair.stored.ranges else []

    def related(local: list[list[Chunk]]) -> list[list[Chunk]]:
        return delta.describe_related([*zip((it.stored for it in pairs), local, strict=True)], describe)

    if len(pairs) != 1 or delta.total_bytes(pairs[0].local) < MIN_OVERLAPPED_BYTES:
        local = [cut(it, it.local) for it in pairs]
        return zip(related(local), local, strict=True)
    # Related versions mostly show that in their first bytes, so the other side need not wait for the rest.
    (pair,), (start, stop) = pairs, pairs[0].local[0]
    head = cut(pair, [(start, min(stop, start + 2 * delta.SAMPLE_BYTES))])
    with ThreadPool(1, "chunks") as pool:
        whole = pool.submit(lambda: cut(pair, pair.local))
        (stored,) = related([head])
        return [(stored or related([whole.result()])[0], whole.result())]


def local_chunks(fd: int, file: FileRanges) -> list[Chunk]:
    """Describe ranges of an open file. If it is too short for them by now, it has no chunks. Raises OSError."""
    signatures = b"".join(delta.sign(read_range(fd, start, stop), file.chunk_bytes) for start, stop in file.ranges)
    try:
        return delta.parse_chunks([file], signatures)[0]
    except errors.ProtocolError:
        return []


def read_range(fd: int, start: int, stop: int, part_bytes: int = MAX_PART) -> Iterator[bytes]:
    """Yield a range of an open file in parts, or what the file has of it. Raises OSError."""
    while start < stop and (piece := os.pread(fd, min(stop - start, part_bytes), start)):
        yield piece
        start += len(piece)
