"""What a file here has of a stored one already: its blocks' hashes say so, and no node has to be believed."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.core.ipld import branch, dag
from p2pfs.core.ipld.branch import Load
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.multihash import Buffer, matches
from p2pfs.crypt.segments import SEGMENT_BYTES, Cipher, Segment, sealed_size, segments

ENDLESS = 1 << 63


class Part(NamedTuple):
    """A stretch of a file that is in one block."""

    start: int
    length: int
    is_right: Callable[[memoryview], bool]
    """Are these its bytes?"""

    def is_in(self, fd: int) -> bool:
        """Does a file have it, in its place?"""
        data = b""
        while len(data) < self.length and (more := os.pread(fd, self.length - len(data), self.start + len(data))):
            data += more
        return len(data) == self.length and self.is_right(memoryview(data))


def loader(calls: Calls, deadline: Deadline) -> Load:
    """Gives the blocks above the leaves, verified. Raises UnknownVerb where the node is too old to give them."""
    def load(cid: CID) -> bytes:
        with calls.pool.connection(deadline) as connection:
            block = connection.request("BLOCK", cid)
        if not matches(cid.multihash, block):
            raise errors.Corrupt(f"{cid}: the node sent other bytes")
        return block

    return load


def parts(load: Load, cid: CID, size: int) -> Iterator[Part]:
    """Those of a file; `size` is believed of a single block alone, where other bytes would have another hash."""
    if branch.is_plain(cid):
        yield Part(0, size, partial(matches, cid.multihash))
        return
    for span in dag.spans(load, cid, 0, ENDLESS):
        if branch.is_plain(span.cid):
            yield Part(span.offset, span.length, partial(matches, span.cid.multihash))
        else:  # the branch has them itself
            yield Part(span.offset, span.length, partial(_equals, dag.span_payload(span, load(span.cid))))


def sealed_parts(load: Load, cid: CID, size: int, cipher: Cipher) -> Iterator[Part]:
    """Those of an encrypted file, in its plain bytes: they are right when they seal to the block that is stored."""
    leaves = parts(load, cid, sealed_size(size))
    for segment in segments(size):
        leaf = next(leaves, None)
        yield Part(segment.start, segment.length, partial(_seals_to, leaf, segment, cipher))


def missing(fd: int, wanted: Iterable[Part], right: Callable[[int], object]) -> Iterator[tuple[int, int]]:
    """(start, stop) of what the file lacks or has wrong; neighbours are one. `right` hears of bytes that may stay."""
    held = os.fstat(fd).st_size
    start = stop = 0
    for part in wanted:
        end = part.start + part.length
        if end <= held and part.is_in(fd):
            if start < stop:
                yield start, stop
            right(part.length)
            start = end
        stop = end
    if start < stop:
        yield start, stop


def _equals(wanted: Buffer, data: memoryview) -> bool:
    return data == wanted


def _seals_to(leaf: Part | None, segment: Segment, cipher: Cipher, plain: memoryview) -> bool:
    if leaf is None or (leaf.start, leaf.length) != (segment.sealed_start, segment.sealed_length):
        return False  # another program stored it, in blocks of other sizes
    # What is sealed here goes nowhere, so that no number of the stream is used twice.
    return leaf.is_right(cipher.seal(segment, plain, memoryview(bytearray(SEGMENT_BYTES))))
