"""Implements SSE-C: the gateway encrypts content with a key that the client sends and that is never stored.

Nodes see the same as with `p2pfs-cli store --encrypt`: each part of an object is an encrypted stream
(docs/ENCRYPTION.md) under the client's key. The ETag is computed over the ciphertext and no plaintext checksum is
stored, because either would let someone who knows a file confirm that it is here. Until an upload is completed, the
checksums of its parts are stored encrypted.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import os
from collections.abc import Callable, Generator, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core.ipld.cid import CID
from p2pfs.crypt import segments
from p2pfs.crypt.segments import HEADER_BYTES, KEY_BYTES, PREFIX_BYTES, SALT_BYTES, SEGMENT_BYTES, Cipher, Segment, hkdf
from p2pfs.gateway.common.node_client import ChunkSource, NodeClient
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.rows import Object

HEADER_PREFIX = "x-amz-server-side-encryption-customer-"
SOURCE_PREFIX = "x-amz-copy-source-server-side-encryption-customer-"
"""The header prefix for the key of a copy's source."""
_CHECK = b"p2pfs 1 s3 customer key"
_MASK = b"p2pfs 1 s3 part checksum "
_CHECK_BYTES = 16


class CustomerKey(NamedTuple):
    """The SSE-C key of a request."""

    key: bytes
    md5: str
    """The key's MD5 in base64, as the client sent it."""

    def headers(self) -> dict[str, str]:
        """Return the SSE-C response headers."""
        return {f"{HEADER_PREFIX}algorithm": "AES256", f"{HEADER_PREFIX}key-md5": self.md5}

    def new_verifier(self) -> dict[str, Any]:
        """Return a random salt and a check value to store. They verify the key but do not reveal it."""
        salt = os.urandom(_CHECK_BYTES)
        return {"salt": salt.hex(), "check": self._check(salt)}

    def matches(self, verifier: Mapping[str, Any]) -> bool:
        """Return whether the stored salt and check value match this key."""
        return hmac.compare_digest(self._check(bytes.fromhex(verifier["salt"])), verifier["check"])

    def mask(self, verifier: Mapping[str, Any], sums: Mapping[str, str]) -> dict[str, str]:
        """Encrypt or decrypt a part's checksums. Its `verifier` has a random salt, so no keystream is reused."""
        def masked(name: str, digest: bytes) -> str:
            stream = hkdf(self.key, len(digest), bytes.fromhex(verifier["salt"]), _MASK + name.encode())
            return base64.b64encode(bytes(a ^ b for a, b in zip(digest, stream, strict=True))).decode()

        return {name: masked(name, base64.b64decode(value)) for name, value in sums.items()}

    def _check(self, salt: bytes) -> str:
        return hkdf(self.key, _CHECK_BYTES, salt, _CHECK).hex()


def read_key(headers: Mapping[str, str], prefix: str = HEADER_PREFIX) -> CustomerKey | None:
    """Return the request's SSE-C key, or None if it has none. Raises S3Error InvalidArgument."""
    algorithm, text, md5 = map(headers.get, (f"{prefix}algorithm", f"{prefix}key", f"{prefix}key-md5"))
    if algorithm is None and text is None and md5 is None:
        return None
    try:
        key = base64.b64decode(text or "", validate=True)
    except ValueError:
        key = b""
    expected = base64.b64encode(hashlib.md5(key, usedforsecurity=False).digest()).decode()
    if algorithm != "AES256" or len(key) != KEY_BYTES or md5 != expected:
        raise S3Error("InvalidArgument", f"{prefix}algorithm is AES256, {prefix}key has 32 bytes in base64, and "
                                         f"{prefix}key-md5 their MD5", ArgumentName=f"{prefix}key")
    return CustomerKey(key, expected)


def check_key(verifier: Mapping[str, Any], key: CustomerKey | None) -> None:
    """Raise S3Error InvalidRequest unless the key matches the stored check value, or both are absent."""
    if bool(verifier) != (key is not None):
        raise S3Error("InvalidRequest", "The object was stored with SSE-C: the request must include its key"
                      if verifier else "The object was stored without SSE-C")
    if key is not None and not key.matches(verifier):
        raise S3Error("InvalidRequest", "The object was stored with a different key")


# --- encryption ------------------------------------------------------------------------------------------------------

def store(node: NodeClient, bucket: str, chunks: ChunkSource, template: Object, key: CustomerKey) -> Object:
    """Encrypt and store content. Return `template` with the content's fields filled in."""
    encryptor = _Encryptor(key.key)
    stored = node.store_object(partial(encryptor.chunks, chunks), bucket, chunker="fixed-1MiB")
    return template.replace(
        **stored._asdict(),
        etag=encryptor.md5.hexdigest(), sums={}, seal={**key.new_verifier(), "size": encryptor.length},
    )


class _Encryptor:
    """Encrypts content of unknown length as one stream."""

    def __init__(self, key: bytes) -> None:
        self.length = 0
        """The number of plaintext bytes so far."""
        self.md5 = hashlib.md5(usedforsecurity=False)
        """The MD5 of the ciphertext."""
        self._cipher = Cipher(key, segments.new_header(os.urandom(SALT_BYTES + PREFIX_BYTES)))
        self._index = 0

    def chunks(self, plain: ChunkSource, keepalive: Callable[[], None]) -> Generator[bytes, None, None]:
        """Yield encrypted segments. A full segment is held back until more data shows that it is not the last."""
        buffer = bytearray()
        for chunk in plain(keepalive):
            buffer += chunk
            while len(buffer) > (capacity := segments.capacity(self._index)):
                yield self._encrypt(bytes(buffer[:capacity]), is_last=False)
                del buffer[:capacity]
        yield self._encrypt(bytes(buffer), is_last=True)

    def _encrypt(self, plain: bytes, is_last: bool) -> bytes:
        segment = Segment(self._index, self.length, len(plain), is_last)
        ciphertext = bytes(self._cipher.encrypt(segment, plain, memoryview(bytearray(SEGMENT_BYTES))))
        self.md5.update(ciphertext)
        self.length += len(plain)
        self._index += 1
        return ciphertext


# --- decryption ------------------------------------------------------------------------------------------------------

def read(node: NodeClient, obj: Object, key: CustomerKey, start: int, length: int) -> Iterator[bytes]:
    """Yield a range of an object's plaintext. Raises Corrupt if decryption fails."""
    stop, offset, stored_offset = start + length, 0, 0
    for size in obj.part_sizes or [obj.length]:
        if offset < stop and start < offset + size:
            part = EncryptedPart(CID.parse(obj.cid), stored_offset, size)
            yield from _read_part(node, part, key, max(0, start - offset), min(size, stop - offset))
        offset += size
        stored_offset += segments.ciphertext_size(size)


class EncryptedPart(NamedTuple):
    """One of the encrypted streams that make up an object."""

    cid: CID
    offset: int
    """The stream's offset in the stored content."""
    size: int
    """The plaintext size in bytes."""


def _read_part(node: NodeClient, part: EncryptedPart, key: CustomerKey, start: int, stop: int) -> Iterator[bytes]:
    cipher = Cipher(key.key, b"".join(node.read(part.cid, part.offset, HEADER_BYTES)))
    needed = list(segments.segments(part.size, start, stop))
    begin, end = needed[0].cipher_start, needed[-1].cipher_start + needed[-1].cipher_length
    stream, buffer = node.read(part.cid, part.offset + begin, end - begin), bytearray()
    for segment in needed:
        while len(buffer) < segment.cipher_length:
            if not (chunk := next(stream, b"")):
                raise errors.ProtocolError("the node's response ended before the requested range")
            buffer += chunk
        ciphertext = memoryview(bytes(buffer[: segment.cipher_length]))
        del buffer[: segment.cipher_length]
        plain = cipher.decrypt(segment, ciphertext, memoryview(bytearray(len(ciphertext))))
        yield bytes(plain[max(0, start - segment.start) : max(0, stop - segment.start)])
