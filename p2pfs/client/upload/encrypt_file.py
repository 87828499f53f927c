"""Encrypts a regular file segment by segment, and can start over if the file changed meanwhile."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import IO

import xxhash

from p2pfs.client.thread_map import map_ordered
from p2pfs.crypt import keys, segments
from p2pfs.crypt.segments import PREFIX_BYTES, SALT_BYTES, Cipher, Segment
from p2pfs.local_tree import ReadFailed, reading

SPOOL_BYTES = 1024 * 1024
"""Bytes of an index or of digests kept in memory. More spills to an anonymous temporary file.

Only digests are written there unencrypted, and only for convergent files over 32 GiB.
"""
DIGEST_BYTES = 32


class FileEncryptor:
    """Encrypts one open file. With `secret`, the key is convergent (derived from the content)."""

    def __init__(self, fd: int, label: str, key: bytes, secret: bytes | None, keepalive: Callable[[], None]) -> None:
        """`keepalive` is called to send keepalives during long periods without output."""
        self.key = key
        self.size = 0
        """Plaintext size in the last pass."""
        self.checksums: list[int] = []
        """Checksums of the segments, which show whether two passes read the same data."""
        self._fd = fd
        self._label = label
        self._secret = secret
        self._keepalive = keepalive

    def chunks(self, size: int) -> Iterator[memoryview]:
        """Yield the ciphertext of the first `size` bytes. Raises Unread if the file has shrunk."""
        import tempfile

        self.size, self.checksums = size, [0] * sum(1 for _ in segments.segments(size))
        with tempfile.SpooledTemporaryFile(SPOOL_BYTES) as digests:
            if self._secret is None:
                cipher = Cipher(self.key, new_header())
                expected: Iterator[bytes] = iter(bytes, None)  # endless empty digests
            else:
                self.key = self._content_key(self._secret, size, digests)
                cipher = Cipher(self.key, keys.convergent_header(self.key))
                expected = iter(partial(digests.read, DIGEST_BYTES), b"")
            pairs = zip(segments.segments(size), expected, strict=False)
            yield from map_ordered(partial(self._encrypt, cipher, *pair) for pair in pairs)

    def reread_checksums(self, size: int) -> list[int]:
        """Reread the first `size` bytes and return their current checksums."""
        return [xxhash.xxh3_64_intdigest(self._read(segment)) for segment in segments.segments(size)]

    def _content_key(self, secret: bytes, size: int, digests: IO[bytes]) -> bytes:
        """Derive the key in a first pass. Segment digests are saved to check that the second encrypts the same data."""
        file_hash = hashlib.sha256()
        for digest in map_ordered(partial(self._digest, one) for one in segments.segments(size)):
            file_hash.update(digest)
            digests.write(digest)
            self._keepalive()
        digests.seek(0)
        return keys.convergent_key(secret, file_hash.digest())

    def _read(self, segment: Segment) -> bytes:
        with reading(self._label):
            data = os.pread(self._fd, segment.length, segment.start)
            while len(data) < segment.length:
                piece = os.pread(self._fd, segment.length - len(data), segment.start + len(data))
                if not piece:
                    raise ReadFailed(f"{self._label} became shorter while it was read; store it again")
                data += piece
            return data

    def _digest(self, segment: Segment, out: memoryview) -> memoryview:
        out[:DIGEST_BYTES] = hashlib.sha256(self._read(segment)).digest()
        return out[:DIGEST_BYTES]

    def _encrypt(self, cipher: Cipher, segment: Segment, digest: bytes, out: memoryview) -> memoryview:
        data = self._read(segment)
        # Never encrypt different data under the first pass's key and nonce, because that would leak both plaintexts.
        if digest and hashlib.sha256(data).digest() != digest:
            raise ReadFailed(f"{self._label} was changed between the two read passes; store it again")
        self.checksums[segment.number] = xxhash.xxh3_64_intdigest(data)
        return cipher.encrypt(segment, data, out)


def new_header() -> bytes:
    """Return a stream header with a fresh random salt and nonce prefix."""
    return segments.new_header(os.urandom(SALT_BYTES + PREFIX_BYTES))
