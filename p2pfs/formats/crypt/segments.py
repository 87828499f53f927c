"""Encrypts and decrypts a stream segment by segment, in Tink's streaming AEAD format AES256_GCM_HKDF_1MB.

    header    length 40, salt (32 bytes), nonce prefix (7 bytes)
    segments  AES-256-GCM, 1 MiB each including the tag and, in the first, the header; the last may be shorter
    key       HKDF-SHA256(key, salt, info = context), 32 bytes; Tink calls the context "associated data"
    nonce     nonce prefix, segment number (4 bytes, big-endian), 1 for the last segment and 0 for the others

A segment therefore decrypts only at its own position in its own stream, and truncation, reordering and appending are
all detected. Each segment is one leaf, so a range read needs only the header and the leaves that it covers.

Source: developers.google.com/tink/streaming-aead/aes_gcm_hkdf_streaming; tests/vectors/crypt holds Tink's own output.
"""

import contextlib
from collections.abc import Iterator
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import ciphers, hashes
from cryptography.hazmat.primitives.ciphers import algorithms, modes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from p2pfs import errors

SEGMENT_BYTES = 1024 * 1024
KEY_BYTES = 32
SALT_BYTES = 32
PREFIX_BYTES = 7
HEADER_BYTES = 1 + SALT_BYTES + PREFIX_BYTES
TAG_BYTES = 16
MAX_SEGMENTS = 2**32
_PAYLOAD_BYTES = SEGMENT_BYTES - TAG_BYTES
"""Plaintext bytes in a segment that is neither the first nor the last."""


class Segment(NamedTuple):
    """A segment's position and length in the plaintext."""

    number: int
    start: int
    length: int
    is_last: bool

    @property
    def cipher_start(self) -> int:
        """Its offset in the ciphertext."""
        return self.number * SEGMENT_BYTES

    @property
    def cipher_length(self) -> int:
        """Its length in the ciphertext, which for the first segment includes the header."""
        return self.length + TAG_BYTES + (0 if self.number else HEADER_BYTES)


def capacity(number: int) -> int:
    """Return the maximum plaintext size of segment `number`."""
    return _PAYLOAD_BYTES - (0 if number else HEADER_BYTES)


def ciphertext_size(plain_bytes: int) -> int:
    """Return the ciphertext size for a plaintext size. Raises Refused if it is too large for one stream."""
    count = -(-(plain_bytes + HEADER_BYTES) // _PAYLOAD_BYTES)
    if count > MAX_SEGMENTS:
        raise errors.Refused(f"{plain_bytes} bytes are more than one encrypted file can hold (4 PiB)")
    return plain_bytes + HEADER_BYTES + max(1, count) * TAG_BYTES


def plaintext_size(cipher_bytes: int) -> int:
    """Return the plaintext size for a ciphertext size. Raises Corrupt if no stream has that size."""
    count = -(-cipher_bytes // SEGMENT_BYTES)
    plain_bytes = cipher_bytes - HEADER_BYTES - count * TAG_BYTES
    if plain_bytes < 0 or count > MAX_SEGMENTS or ciphertext_size(plain_bytes) != cipher_bytes:
        raise errors.Corrupt(f"{cipher_bytes} bytes cannot be an encrypted file: it is truncated or not encrypted")
    return plain_bytes


def segments(plain_bytes: int, start: int = 0, stop: int | None = None) -> Iterator[Segment]:
    """Yield the segments that cover plaintext bytes `start` to `stop` of a stream of `plain_bytes`.

    There is always at least one: an empty range yields the segment at its start, and one past the end yields the last.
    """
    stop = plain_bytes if stop is None else min(stop, plain_bytes)
    number = (min(start, max(0, plain_bytes - 1)) + HEADER_BYTES) // _PAYLOAD_BYTES
    while True:
        begin = number * _PAYLOAD_BYTES - HEADER_BYTES if number else 0
        length = min(capacity(number), plain_bytes - begin)
        yield Segment(number, begin, length, begin + length == plain_bytes)
        number += 1
        if begin + length >= stop:
            return


class Cipher:
    """Encrypts and decrypts the segments of one stream. Calls share no mutable state, so it is thread-safe."""

    def __init__(self, key: bytes, header: bytes, context: bytes = b"") -> None:
        """`context` is the associated data, which must match on decryption. Raises Corrupt for an invalid header."""
        if len(header) != HEADER_BYTES or header[0] != HEADER_BYTES:
            raise errors.Corrupt("not an encrypted file: the header is missing")
        self.header = header
        self._prefix = header[1 + SALT_BYTES :]
        salt = header[1 : 1 + SALT_BYTES]
        self._key = hkdf(key, KEY_BYTES, salt, context)

    def encrypt(self, segment: Segment, plaintext: bytes | memoryview, out: memoryview) -> memoryview:
        """Encrypt a segment into the start of `out`, which has SEGMENT_BYTES, and return that part.

        Each segment number may be encrypted only once per stream, or its nonce would be reused.
        """
        begin = 0 if segment.number else HEADER_BYTES
        end = begin + len(plaintext)
        if begin:
            out[:begin] = self.header
        out[end : end + TAG_BYTES] = self._encrypt(self._nonce(segment), plaintext, out[begin:])
        return out[: end + TAG_BYTES]

    def decrypt(self, segment: Segment, ciphertext: memoryview, out: memoryview) -> memoryview:
        """Decrypt and authenticate a segment into the start of `out`, and return that part.

        `out` must be at least as long as `ciphertext`. Raises Corrupt on failure, leaving no plaintext in `out`.
        """
        begin = 0 if segment.number else HEADER_BYTES
        end = len(ciphertext) - TAG_BYTES
        if end >= begin:
            if self._decrypt(self._nonce(segment), ciphertext[begin:end], bytes(ciphertext[end:]), out):
                return out[: end - begin]
            out[: end - begin] = bytes(end - begin)
        raise errors.Corrupt(
            f"encrypted bytes {segment.cipher_start} to {segment.cipher_start + len(ciphertext)} cannot be decrypted: "
            "the key is wrong, or they were changed, moved or truncated"
        )

    def _encrypt(self, nonce: bytes, plaintext: bytes | memoryview, out: memoryview) -> bytes:
        """Encrypt with AES-256-GCM into the start of `out`, which may be longer than needed, and return the tag."""
        cipher = ciphers.Cipher(algorithms.AES(self._key), modes.GCM(nonce)).encryptor()
        cipher.update_into(plaintext, out)
        cipher.finalize()
        return cipher.tag

    def _decrypt(self, nonce: bytes, ciphertext: memoryview, tag: bytes, out: memoryview) -> bool:
        """Decrypt into `out` and return whether the tag is valid. If it is not, `out` must not be used."""
        cipher = ciphers.Cipher(algorithms.AES(self._key), modes.GCM(nonce, tag)).decryptor()
        cipher.update_into(ciphertext, out)
        with contextlib.suppress(InvalidTag):
            cipher.finalize()
            return True
        return False

    def _nonce(self, segment: Segment) -> bytes:
        return self._prefix + segment.number.to_bytes(4, "big") + (b"\1" if segment.is_last else b"\0")


def hkdf(secret: bytes, length: int, salt: bytes, info: bytes) -> bytes:
    """Derive an independent key for each salt and info with HKDF-SHA256 (RFC 5869)."""
    return HKDF(hashes.SHA256(), length, salt, info).derive(secret)


def new_header(random: bytes) -> bytes:
    """Build a header from SALT_BYTES + PREFIX_BYTES bytes, which must be unique among streams with the same key."""
    if len(random) != SALT_BYTES + PREFIX_BYTES:
        raise ValueError(f"a header takes {SALT_BYTES + PREFIX_BYTES} bytes")
    return bytes([HEADER_BYTES]) + random
