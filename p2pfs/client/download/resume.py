"""Finds the ranges of a local file that already match a stored file, using block hashes instead of trusting a node."""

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
    """A range of a file that lies in one block."""

    start: int
    length: int
    is_right: Callable[[memoryview], bool]
    """Returns whether the given bytes are correct for this range."""

    def is_in(self, fd: int) -> bool:
        """Return whether the file has the correct bytes in this range."""
        data = b""
        while len(data) < self.length and (more := os.pread(fd, self.length - len(data), self.start + len(data))):
            data += more
        return len(data) == self.length and self.is_right(memoryview(data))


def loader(calls: Calls, deadline: Deadline) -> Load:
    """Return a function that loads and verifies branch blocks. It raises UnknownVerb if the node is too old."""
    def load(cid: CID) -> bytes:
        with calls.pool.connection(deadline) as connection:
            block = connection.request("BLOCK", cid)
        if not matches(cid.multihash, block):
            raise errors.Corrupt(f"{cid}: the node sent different bytes than requested")
        return block

    return load


def parts(load: Load, cid: CID, size: int) -> Iterator[Part]:
    """Yield the ranges of a file. `size` is trusted only for a single block, whose hash would expose a wrong size."""
    if branch.is_plain(cid):
        yield Part(0, size, partial(matches, cid.multihash))
        return
    for span in dag.spans(load, cid, 0, ENDLESS):
        if branch.is_plain(span.cid):
            yield Part(span.offset, span.length, partial(matches, span.cid.multihash))
        else:  # the data is inline in the branch block
            yield Part(span.offset, span.length, partial(_equals, dag.span_payload(span, load(span.cid))))


def sealed_parts(load: Load, cid: CID, size: int, cipher: Cipher) -> Iterator[Part]:
    """Yield the plaintext ranges of an encrypted file. A range is correct if it encrypts to the stored block."""
    leaves = parts(load, cid, sealed_size(size))
    for segment in segments(size):
        leaf = next(leaves, None)
        yield Part(segment.start, segment.length, partial(_seals_to, leaf, segment, cipher))


def missing(fd: int, wanted: Iterable[Part], right: Callable[[int], object]) -> Iterator[tuple[int, int]]:
    """Yield merged (start, stop) ranges that are missing or wrong. `right` gets the length of each correct range."""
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
        return False  # another program stored it with different block sizes
    # This ciphertext is only compared and never leaves the process, so reusing the nonce is safe.
    return leaf.is_right(cipher.seal(segment, plain, memoryview(bytearray(SEGMENT_BYTES))))
