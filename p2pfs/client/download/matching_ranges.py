"""Finds the ranges of a local file that already match a stored file, using block hashes instead of trusting a node."""

import itertools
import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

from p2pfs import errors
from p2pfs.base.batched import batched_by_weight
from p2pfs.client.map_ahead import map_ahead
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Buffer, Multihash, match_each, matches
from p2pfs.pins.verbs import BLOCK, ByCid
from p2pfs.protocol.verbs import MAX_BLOCK

MAX_OFFSET = 1 << 63
_PAGE_BYTES = 4096
"""A tiny range, or one past the end of a file, costs about as much as hashing this much."""


class BlockRange(NamedTuple):
    """A range of a file that lies in one block."""

    start: int
    length: int
    expected: Multihash | Callable[[memoryview], bool]
    """The hash of the correct bytes, or a function that says whether the given ones are."""

    def verify(self, data: memoryview) -> bool:
        """Return whether the bytes are correct for this range."""
        return matches(self.expected, data) if isinstance(self.expected, bytes) else self.expected(data)

    def read(self, fd: int) -> bytes | None:
        """Return the file's bytes in this range, if it has all of them."""
        if self.length > MAX_BLOCK:  # a link may claim any size for its leaf
            return None
        data = b""
        while len(data) < self.length and (more := os.pread(fd, self.length - len(data), self.start + len(data))):
            data += more
        return data if len(data) == self.length else None


def loader(calls: Calls, deadline: Deadline) -> BlockLoader:
    """Return a function that loads and verifies branch blocks."""
    def load(cid: CID) -> bytes:
        block = calls.call(deadline, BLOCK, ByCid(cid))
        if not matches(cid.multihash, block):
            raise errors.Corrupt(f"{cid}: the node sent different bytes than requested")
        return block

    return load


def block_ranges(load: BlockLoader, cid: CID, size: int) -> Iterator[BlockRange]:
    """Yield the ranges of a file. `size` is trusted only for a single block, whose hash would expose a wrong size."""
    if branch.is_plain(cid):
        yield BlockRange(0, size, cid.multihash)
        return
    for span in dag.spans(load, cid, 0, MAX_OFFSET):
        if branch.is_plain(span.cid):
            yield BlockRange(span.offset, span.length, span.cid.multihash)
        else:  # the data is inline in the branch block
            yield BlockRange(span.offset, span.length, partial(_equals, dag.span_payload(span, load(span.cid))))


def read_all(fd: int, ranges: Iterable[BlockRange]) -> Iterator[tuple[BlockRange, bytes | None]]:
    """Yield each range with the file's bytes there, if they are correct. A large file is hashed on several cores."""
    size = os.fstat(fd).st_size
    batches = batched_by_weight(ranges, lambda it: max(min(it.length, size - it.start), _PAGE_BYTES), MAX_BLOCK)
    return itertools.chain.from_iterable(map_ahead(partial(_read_batch, fd, it) for it in batches))


def _read_batch(fd: int, batch: list[BlockRange]) -> list[tuple[BlockRange, bytes | None]]:
    found = [(it, it.read(fd)) for it in batch]
    # Hashing two leaves at once takes a third less time.
    hashed = iter(match_each([(it.expected, data) for it, data in found if data and isinstance(it.expected, bytes)]))

    def is_right(part: BlockRange, data: bytes) -> bool:
        return next(hashed) if data and isinstance(part.expected, bytes) else part.verify(memoryview(data))

    return [(it, data if data is not None and is_right(it, data) else None) for it, data in found]


def missing_ranges(
    fd: int, ranges: Iterable[BlockRange], on_valid: Callable[[int], object]
) -> Iterator[tuple[int, int]]:
    """Yield merged (start, stop) ranges that are missing or wrong. `on_valid` gets the length of each correct range."""
    start = stop = 0
    for part, data in read_all(fd, ranges):
        end, is_valid = part.start + part.length, data is not None
        if is_valid or part.start != stop:
            if start < stop:
                yield start, stop
            start = end if is_valid else part.start
        if is_valid:
            on_valid(part.length)
        stop = end
    if start < stop:
        yield start, stop


def _equals(expected: Buffer, data: memoryview) -> bool:
    return data == expected
