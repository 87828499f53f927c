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
from p2pfs.gateway.common.node_client import NodeClient, Pieces
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.rows import Object

NAMES = "x-amz-server-side-encryption-customer-"
OF_SOURCE = "x-amz-copy-source-server-side-encryption-customer-"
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
        return {f"{NAMES}algorithm": "AES256", f"{NAMES}key-md5": self.md5}

    def mark(self) -> dict[str, Any]:
        """Return a random salt and a check value to store. They verify the key but do not reveal it."""
        salt = os.urandom(_CHECK_BYTES)
        return {"salt": salt.hex(), "check": self._check(salt)}

    def has_made(self, mark: Mapping[str, Any]) -> bool:
        """Return whether the stored salt and check value match this key."""
        return hmac.compare_digest(self._check(bytes.fromhex(mark["salt"])), mark["check"])

    def mask(self, mark: Mapping[str, Any], sums: Mapping[str, str]) -> dict[str, str]:
        """Encrypt or decrypt a part's checksums. Each part's `mark` has a random salt, so no keystream is reused."""
        def masked(name: str, digest: bytes) -> str:
            stream = hkdf(self.key, len(digest), bytes.fromhex(mark["salt"]), _MASK + name.encode())
            return base64.b64encode(bytes(a ^ b for a, b in zip(digest, stream, strict=True))).decode()

        return {name: masked(name, base64.b64decode(value)) for name, value in sums.items()}

    def _check(self, salt: bytes) -> str:
        return hkdf(self.key, _CHECK_BYTES, salt, _CHECK).hex()


def read_key(headers: Mapping[str, str], names: str = NAMES) -> CustomerKey | None:
    """Return the request's SSE-C key, or None if it has none. Raises S3Error InvalidArgument."""
    algorithm, text, md5 = (headers.get(names + name) for name in ("algorithm", "key", "key-md5"))
    if algorithm is None and text is None and md5 is None:
        return None
    try:
        key = base64.b64decode(text or "", validate=True)
    except ValueError:
        key = b""
    right = base64.b64encode(hashlib.md5(key, usedforsecurity=False).digest()).decode()
    if algorithm != "AES256" or len(key) != KEY_BYTES or md5 != right:
        raise S3Error("InvalidArgument", f"{names}algorithm is AES256, {names}key has 32 bytes in base64, and "
                                         f"{names}key-md5 their MD5", ArgumentName=f"{names}key")
    return CustomerKey(key, right)


def check_key(mark: Mapping[str, Any], key: CustomerKey | None) -> None:
    """Raise S3Error InvalidRequest unless the key matches the stored check value, or both are absent."""
    if bool(mark) != (key is not None):
        raise S3Error("InvalidRequest", "The object was stored with SSE-C: the request must include its key"
                      if mark else "The object was stored without SSE-C")
    if key is not None and not key.has_made(mark):
        raise S3Error("InvalidRequest", "The object was stored with a different key")


# --- encryption ------------------------------------------------------------------------------------------------------

def keep(node: NodeClient, pieces: Pieces, described: Object, key: CustomerKey) -> Object:
    """Encrypt and store content. Return `described` with the content's fields filled in."""
    sealer = _Sealer(key.key)
    stored = node.keep(partial(sealer.pieces, pieces), {"pinned": False, "sha256": False, "chunker": "fixed-1MiB"})
    return described.but(
        cid=str(stored.cid), size=stored.size, blocks=stored.blocks, replicas=stored.replicas,
        etag=sealer.md5.hexdigest(), sums={}, seal={**key.mark(), "size": sealer.length},
    )


class _Sealer:
    """Encrypts content of unknown length as one stream."""

    def __init__(self, key: bytes) -> None:
        self.length = 0
        """The number of plaintext bytes so far."""
        self.md5 = hashlib.md5(usedforsecurity=False)
        """The MD5 of the ciphertext."""
        self._cipher = Cipher(key, segments.new_header(os.urandom(SALT_BYTES + PREFIX_BYTES)))
        self._number = 0

    def pieces(self, plain: Pieces, stay: Callable[[], None]) -> Generator[bytes, None, None]:
        """Yield encrypted segments. A full segment is held back until more data shows that it is not the last."""
        waiting = bytearray()
        for piece in plain(stay):
            waiting += piece
            while len(waiting) > (fits := segments.capacity(self._number)):
                yield self._seal(bytes(waiting[:fits]), is_last=False)
                del waiting[:fits]
        yield self._seal(bytes(waiting), is_last=True)

    def _seal(self, plain: bytes, is_last: bool) -> bytes:
        segment = Segment(self._number, self.length, len(plain), is_last)
        sealed = bytes(self._cipher.seal(segment, plain, memoryview(bytearray(SEGMENT_BYTES))))
        self.md5.update(sealed)
        self.length += len(plain)
        self._number += 1
        return sealed


# --- decryption ------------------------------------------------------------------------------------------------------

def read(node: NodeClient, found: Object, key: CustomerKey, start: int, length: int) -> Iterator[bytes]:
    """Yield a range of an object's plaintext. Raises Corrupt if decryption fails."""
    stop, begin, sealed_begin = start + length, 0, 0
    for size in found.part_sizes or [found.length]:
        if begin < stop and start < begin + size:
            part = Part(CID.parse(found.cid), sealed_begin, size)
            yield from _read_part(node, part, key, max(0, start - begin), min(size, stop - begin))
        begin += size
        sealed_begin += segments.sealed_size(size)


class Part(NamedTuple):
    """One of the encrypted streams that make up an object."""

    cid: CID
    begin: int
    """The stream's offset in the stored content."""
    size: int
    """The plaintext size in bytes."""


def _read_part(node: NodeClient, part: Part, key: CustomerKey, start: int, stop: int) -> Iterator[bytes]:
    cipher = Cipher(key.key, b"".join(node.read(part.cid, part.begin, HEADER_BYTES)))
    wanted = list(segments.segments(part.size, start, stop))
    begin, end = wanted[0].sealed_start, wanted[-1].sealed_start + wanted[-1].sealed_length
    coming, waiting = node.read(part.cid, part.begin + begin, end - begin), bytearray()
    for segment in wanted:
        while len(waiting) < segment.sealed_length:
            if not (piece := next(coming, b"")):
                raise errors.ProtocolError("the node sent fewer bytes than it has")
            waiting += piece
        sealed = memoryview(bytes(waiting[: segment.sealed_length]))
        del waiting[: segment.sealed_length]
        plain = cipher.open(segment, sealed, memoryview(bytearray(len(sealed))))
        yield bytes(plain[max(0, start - segment.start) : max(0, stop - segment.start)])
