"""Finds the ranges of a local file that already match a stored file, using block hashes instead of trusting a node."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.crypt.encrypted_content import EncryptedContent, ReadStored
from p2pfs.formats.crypt.segments import SEGMENT_BYTES, Cipher, Segment, segments
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Buffer, matches

MAX_OFFSET = 1 << 63


class BlockRange(NamedTuple):
    """A range of a file that lies in one block."""

    start: int
    length: int
    verify: Callable[[memoryview], bool]
    """Returns whether the given bytes are correct for this range."""

    def is_valid_in(self, fd: int) -> bool:
        """Return whether the file has the correct bytes in this range."""
        data = b""
        while len(data) < self.length and (more := os.pread(fd, self.length - len(data), self.start + len(data))):
            data += more
        return len(data) == self.length and self.verify(memoryview(data))


def loader(calls: Calls, deadline: Deadline) -> BlockLoader:
    """Return a function that loads and verifies branch blocks."""
    def load(cid: CID) -> bytes:
        block = calls.request(deadline, "BLOCK", cid)
        if not matches(cid.multihash, block):
            raise errors.Corrupt(f"{cid}: the node sent different bytes than requested")
        return block

    return load


def block_ranges(load: BlockLoader, cid: CID, size: int) -> Iterator[BlockRange]:
    """Yield the ranges of a file. `size` is trusted only for a single block, whose hash would expose a wrong size."""
    if branch.is_plain(cid):
        yield BlockRange(0, size, partial(matches, cid.multihash))
        return
    for span in dag.spans(load, cid, 0, MAX_OFFSET):
        if branch.is_plain(span.cid):
            yield BlockRange(span.offset, span.length, partial(matches, span.cid.multihash))
        else:  # the data is inline in the branch block
            yield BlockRange(span.offset, span.length, partial(_equals, dag.span_payload(span, load(span.cid))))


def encrypted_ranges(load: BlockLoader, file: EncryptedContent, read: ReadStored) -> Iterator[BlockRange]:
    """Yield the plaintext ranges of an encrypted file. A range is correct if it encrypts to the stored block."""
    leaves = block_ranges(load, file.cid, file.stored_size)
    for stream in file.streams():
        cipher = file.cipher(read, stream)
        for segment in segments(stream.size):
            leaf = next(leaves, None)
            leaf = leaf and leaf._replace(start=leaf.start - stream.offset)
            yield BlockRange(stream.start + segment.start, segment.length, partial(_encrypts_to, leaf, segment, cipher))


def missing_ranges(
    fd: int, ranges: Iterable[BlockRange], on_valid: Callable[[int], object]
) -> Iterator[tuple[int, int]]:
    """Yield merged (start, stop) ranges that are missing or wrong. `on_valid` gets the length of each correct range."""
    file_size = os.fstat(fd).st_size
    start = stop = 0
    for part in ranges:
        end = part.start + part.length
        if end <= file_size and part.is_valid_in(fd):
            if start < stop:
                yield start, stop
            on_valid(part.length)
            start = end
        stop = end
    if start < stop:
        yield start, stop


def _equals(expected: Buffer, data: memoryview) -> bool:
    return data == expected


def _encrypts_to(leaf: BlockRange | None, segment: Segment, cipher: Cipher, plain: memoryview) -> bool:
    if leaf is None or (leaf.start, leaf.length) != (segment.cipher_start, segment.cipher_length):
        return False  # another program stored it with different block sizes
    # This ciphertext is only compared and never leaves the process, so reusing the nonce is safe.
    return leaf.verify(cipher.encrypt(segment, plain, memoryview(bytearray(SEGMENT_BYTES))))
