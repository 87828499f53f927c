"""Encrypts the content of objects for all kinds of server-side encryption, and describes it for decryption.

Nodes store the same as for `p2pfs-cli store --encrypt`: each part of an object is an encrypted stream
(docs/internals/CIPHERS.md). Only a few segments are in memory at a time, and large ones are processed in native
threads.
"""

import contextlib
from collections.abc import Callable, Generator

from p2pfs.buckets.rows import Object
from p2pfs.formats.checksums import Hash
from p2pfs.formats.crypt import part_binding, segments
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.crypt.segments import Cipher, Segment
from p2pfs.gateway.common.node_api.uploads import ChunkSource
from p2pfs.gateway.http.threads_and_buffers import SPOOL, compute
from p2pfs.net.pacing.spool import Backlog

CHUNKER = "fixed-1MiB"
"""Makes each segment a leaf."""


class Encryptor:
    """Encrypts content of unknown length as one stream."""

    def __init__(
        self, key: bytes, hasher: Hash | None = None, binding: str = "", hashes_plaintext: bool = False
    ) -> None:
        """`hasher` is fed the ciphertext, unless it `hashes_plaintext`. A part has the `binding` of its upload."""
        self.length = 0
        """The number of plaintext bytes so far."""
        self._hasher, self._hashes_plaintext = hasher, hashes_plaintext
        self._cipher = Cipher(key, part_binding.new_header(binding))
        self._index = 0

    def chunks(self, plain: ChunkSource, keepalive: Callable[[], None]) -> Generator[bytes]:
        """Yield encrypted segments. A full segment is held back until more data shows that it is not the last."""
        with contextlib.closing(Backlog(SPOOL)) as backlog:
            for chunk in plain(keepalive):
                backlog.append(chunk)
                del chunk  # the next one may take long to arrive
                while len(backlog) > (capacity := segments.capacity(self._index)):
                    yield self.encrypt(backlog.take(capacity), is_last=False)
            yield self.encrypt(backlog.take(len(backlog)), is_last=True)

    def encrypt(self, plain: bytes, is_last: bool) -> bytes:
        """Encrypt the next segment."""
        segment = Segment(self._index, self.length, len(plain), is_last)
        self.length += len(plain)
        self._index += 1
        return compute(len(plain), self._encrypt, segment, plain)

    def _encrypt(self, segment: Segment, plain: bytes) -> bytes:
        ciphertext = bytes(self._cipher.encrypt(segment, plain, memoryview(bytearray(segment.cipher_length))))
        if self._hasher is not None:
            self._hasher.update(plain if self._hashes_plaintext else ciphertext)
        return ciphertext


def content_of(obj: Object, key: bytes) -> EncryptedContent:
    """Return what `NodeClient.read_plain` needs to decrypt an object. Raises Corrupt."""
    return EncryptedContent.of_row(obj.json_fields(), key)
