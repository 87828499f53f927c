"""Encrypts the notes of an encrypted version, which name its files: a nonce, then AES-256-GCM under a derived key.

The notes of a convergent file begin with its key, wrapped under the key file. Its header has no room for that.
"""

import functools
import json
import zlib
lazy import hmac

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
_EMPTY_MARK = b"\xffp2pfs1e"
"""It comes first. A node could not tell by the size of a ciphertext that a directory is empty."""
_WRAPPED_END = len(_WRAPPED_MARK) + 40


def seal(root_key: bytes, data: bytes, secret: bytes | None = None, is_empty: bool = False) -> bytes:
    """Encrypt the notes. `secret` wraps the key, and `is_empty` says that the content has no bytes.

    A convergent key is used again. So the nonce follows from the notes: only the same ones share it, and look the same.
    """
    nonce = hmac.digest(hkdf(root_key, KEY_BYTES, b"", b"p2pfs 1 notes nonce"), data, "sha256")[:NONCE_BYTES]
    sealed = nonce + _cipher(root_key).encrypt(nonce, data, None)
    if secret is not None:
        sealed = _WRAPPED_MARK + keywrap.aes_key_wrap(_wrapping_key(secret), root_key) + sealed
    return _EMPTY_MARK + sealed if is_empty else sealed


def unseal(root_key: bytes, data: bytes) -> bytes:
    """The inverse of `seal`. Raises Malformed."""
    data = data.removeprefix(_EMPTY_MARK)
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


def are_of_empty_content(data: bytes) -> bool:
    """Return whether these are the notes of encrypted content whose plaintext has no bytes."""
    return data.startswith(_EMPTY_MARK)


def has_wrapped_key(data: bytes) -> bool:
    """Return whether a key file can get the root key from these notes."""
    return data.removeprefix(_EMPTY_MARK).startswith(_WRAPPED_MARK)


def unwrap_key(secret: bytes, data: bytes) -> bytes | None:
    """Return the root key in notes that have one, or None if it is wrapped under another key file."""
    wrapped = data.removeprefix(_EMPTY_MARK)[len(_WRAPPED_MARK) : _WRAPPED_END]
    try:
        return keywrap.aes_key_unwrap(_wrapping_key(secret), wrapped)
    except keywrap.InvalidUnwrap:
        return None


def _cipher(root_key: bytes) -> AESGCM:
    return AESGCM(hkdf(root_key, KEY_BYTES, b"", b"p2pfs 1 notes"))


def _wrapping_key(secret: bytes) -> bytes:
    return hkdf(secret, KEY_BYTES, b"", b"p2pfs 1 wrapped key")
