"""Encrypts the notes of an encrypted version, which name its files: a nonce, then AES-256-GCM under a derived key."""

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from p2pfs import errors
from p2pfs.formats.crypt.segments import KEY_BYTES, hkdf

NONCE_BYTES = 12


def seal(root_key: bytes, nonce: bytes, data: bytes) -> bytes:
    """Encrypt the notes. `nonce` is random, because a convergent key is used again."""
    return nonce + _cipher(root_key).encrypt(nonce, data, None)


def unseal(root_key: bytes, data: bytes) -> bytes:
    """The inverse of `seal`. Raises Malformed."""
    try:
        return _cipher(root_key).decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], None)
    except (InvalidTag, ValueError):
        raise errors.Malformed("the notes of a version do not belong to its key") from None


def _cipher(root_key: bytes) -> AESGCM:
    return AESGCM(hkdf(root_key, KEY_BYTES, b"", b"p2pfs 1 notes"))
