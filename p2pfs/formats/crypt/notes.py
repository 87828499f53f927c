"""Encrypts the notes of an encrypted version, which name its files: a nonce, then AES-256-GCM under a derived key.

The notes of a convergent file begin with its key, wrapped under the key file. Its header has no room for that.
"""

import functools
import json
import zlib

lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives import keywrap
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from p2pfs import errors
from p2pfs.formats.source_notes import MAX_JSON_BYTES
lazy from p2pfs.formats.crypt.segments import KEY_BYTES, hkdf

NONCE_BYTES = 12
UNKNOWN = b"\xff"
"""Notes that say only that the content is encrypted."""
_WRAPPED_MARK = b"\xffp2pfs1w"
"""No deflate stream begins with this byte."""
_WRAPPED_END = len(_WRAPPED_MARK) + 40


def seal(root_key: bytes, nonce: bytes, data: bytes, secret: bytes | None = None) -> bytes:
    """Encrypt the notes. `nonce` is random, because a convergent key is used again. `secret` wraps the key."""
    sealed = nonce + _cipher(root_key).encrypt(nonce, data, None)
    if secret is None:
        return sealed
    return _WRAPPED_MARK + keywrap.aes_key_wrap(_wrapping_key(secret), root_key) + sealed


def unseal(root_key: bytes, data: bytes) -> bytes:
    """The inverse of `seal`. Raises Malformed."""
    if has_wrapped_key(data):
        data = data[_WRAPPED_END:]
    try:
        return _cipher(root_key).decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], None)
    except (InvalidTag, ValueError):
        raise errors.Malformed("the notes of a version do not belong to its key") from None


@functools.lru_cache(16)  # most pins of a listing have the same notes
def are_sealed(data: bytes) -> bool:
    """Return whether these are the notes of encrypted content. Those of other content are empty, or deflated JSON."""
    if not data:
        return False
    try:
        return not isinstance(json.loads(zlib.decompressobj(-15).decompress(data, MAX_JSON_BYTES)), dict)
    except (zlib.error, ValueError, RecursionError):
        return True


def has_wrapped_key(data: bytes) -> bool:
    """Return whether a key file can get the root key from these notes."""
    return data.startswith(_WRAPPED_MARK)


def unwrap_key(secret: bytes, data: bytes) -> bytes | None:
    """Return the root key in notes that have one, or None if it is wrapped under another key file."""
    try:
        return keywrap.aes_key_unwrap(_wrapping_key(secret), data[len(_WRAPPED_MARK) : _WRAPPED_END])
    except keywrap.InvalidUnwrap:
        return None


def _cipher(root_key: bytes) -> AESGCM:
    return AESGCM(hkdf(root_key, KEY_BYTES, b"", b"p2pfs 1 notes"))


def _wrapping_key(secret: bytes) -> bytes:
    return hkdf(secret, KEY_BYTES, b"", b"p2pfs 1 wrapped key")
