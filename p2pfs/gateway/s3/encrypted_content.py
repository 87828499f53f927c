"""Encrypts and decrypts the content of objects, for all kinds of server-side encryption.

Nodes store the same as for `p2pfs-cli store --encrypt`: each part of an object is an encrypted stream
(docs/ENCRYPTION.md). Only a few segments are in memory at a time, and large ones are processed in native threads.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Generator, Iterator

from p2pfs import errors
from p2pfs.core.checksums import Hash
from p2pfs.core.ipld.cid import CID
from p2pfs.crypt import segments
from p2pfs.crypt.segments import HEADER_BYTES, PREFIX_BYTES, SALT_BYTES, Cipher, Segment
from p2pfs.crypt.streams import Stream, streams
from p2pfs.gateway.common.node_client import ChunkSource, NodeClient
from p2pfs.gateway.http.streaming import Read
from p2pfs.gateway.http.threads import compute
from p2pfs.gateway.s3.rows import Object

CHUNKER = "fixed-1MiB"
"""Makes each segment a leaf."""


class Encryptor:
    """Encrypts content of unknown length as one stream."""

    def __init__(self, key: bytes, hasher: Hash | None = None) -> None:
        """`hasher` is fed the ciphertext."""
        self.length = 0
        """The number of plaintext bytes so far."""
        self._hasher = hasher
        self._cipher = Cipher(key, segments.new_header(os.urandom(SALT_BYTES + PREFIX_BYTES)))
        self._index = 0

    def chunks(self, plain: ChunkSource, keepalive: Callable[[], None]) -> Generator[bytes, None, None]:
        """Yield encrypted segments. A full segment is held back until more data shows that it is not the last."""
        buffer = bytearray()
        for chunk in plain(keepalive):
            buffer += chunk
            while len(buffer) > (capacity := segments.capacity(self._index)):
                yield self.encrypt(bytes(memoryview(buffer)[:capacity]), is_last=False)
                del buffer[:capacity]
        yield self.encrypt(bytes(buffer), is_last=True)

    def encrypt(self, plain: bytes, is_last: bool) -> bytes:
        """Encrypt the next segment."""
        segment = Segment(self._index, self.length, len(plain), is_last)
        self.length += len(plain)
        self._index += 1
        return compute(len(plain), self._encrypt, segment, plain)

    def _encrypt(self, segment: Segment, plain: bytes) -> bytes:
        ciphertext = bytes(self._cipher.encrypt(segment, plain, memoryview(bytearray(segment.cipher_length))))
        if self._hasher is not None:
            self._hasher.update(ciphertext)
        return ciphertext


def read(node: NodeClient, obj: Object, key: bytes, start: int, length: int) -> Iterator[bytes]:
    """Yield a range of an object's plaintext. Raises Corrupt if decryption fails."""
    cid = CID.parse(obj.cid)
    return _read(lambda offset, count: node.read(cid, offset, count), obj, key, start, length)


def decrypt(stored: bytes, obj: Object, key: bytes) -> bytes:
    """Return the plaintext of a small object, given all of its stored content. Raises Corrupt."""
    return b"".join(_read(lambda offset, count: iter([stored[offset : offset + count]]), obj, key, 0, obj.length))


def _read(read_stored: Read, obj: Object, key: bytes, start: int, length: int) -> Iterator[bytes]:
    for stream in streams(obj.part_sizes or [obj.length], start, start + length):
        yield from _read_stream(read_stored, stream, key)


def _read_stream(read_stored: Read, stream: Stream, key: bytes) -> Iterator[bytes]:
    first, last = (next(segments.segments(stream.size, at, at + 1)) for at in (stream.start, stream.stop - 1))
    cipher = Cipher(key, b"".join(read_stored(stream.offset, HEADER_BYTES))) if first.number else None
    length = last.cipher_start + last.cipher_length - first.cipher_start
    chunks, buffer = read_stored(stream.offset + first.cipher_start, length), bytearray()
    for segment in segments.segments(stream.size, stream.start, stream.stop):
        while len(buffer) < segment.cipher_length:
            if not (chunk := next(chunks, b"")):
                raise errors.ProtocolError("the node's response ended before the requested range")
            buffer += chunk
        if segment == last:
            next(chunks, None)  # a finished response leaves its connection reusable
        ciphertext, buffer = memoryview(buffer)[: segment.cipher_length], buffer[segment.cipher_length :]
        cipher = cipher or Cipher(key, bytes(ciphertext[:HEADER_BYTES]))
        plain = compute(segment.length, cipher.decrypt, segment, ciphertext, memoryview(bytearray(len(ciphertext))))
        yield bytes(plain[max(0, stream.start - segment.start) : stream.stop - segment.start])
