"""Derives the key of an encrypted root from a key file, a passphrase or the content. Each root gets its own key."""

import re

lazy from Crypto.Hash import SHA256
lazy from Crypto.Protocol.KDF import HKDF, scrypt

from p2pfs import errors
from p2pfs.formats.crypt.segments import HEADER_BYTES, KEY_BYTES, hkdf, new_header

ROOT_SALT_BYTES = 16
"""Size of the salt that distinguishes the keys derived from one key file or passphrase."""
SCRYPT_LOG_N = 17
"""2^17 blocks of 1 KiB: each guess costs 128 MiB and a few tenths of a second."""
MIN_SCRYPT_LOG_N = 14
MAX_SCRYPT_LOG_N = 20
"""A link can make its reader allocate at most 1 GiB."""
SCRYPT_R = 8
_KEY_FILE_INFO = b"p2pfs 1 key file"
_CONTENT_INFO = b"p2pfs 1 content"
_CONTENT_HEADER_INFO = b"p2pfs 1 content header"
_HEX_KEY = re.compile(rb"(?:\xef\xbb\xbf)?([0-9A-Fa-f]{64})\s*")
"""Allows the byte order mark and trailing whitespace that editors add."""


def parse_key_file(data: bytes) -> bytes:
    """Return the secret in a key file, which has 32 bytes or a line of 64 hex digits. Raises UsageError."""
    if len(data) == KEY_BYTES:
        return data
    if match := _HEX_KEY.fullmatch(data):
        return bytes.fromhex(match[1].decode("ascii"))
    raise errors.UsageError("a key file must hold 32 bytes, or 64 hex digits")


def key_from_file(secret: bytes, salt: bytes) -> bytes:
    """Derive a root's key from a key file's secret and the root's salt with HKDF-SHA256 (RFC 5869)."""
    return HKDF(secret, KEY_BYTES, salt, SHA256, context=_KEY_FILE_INFO)


def key_from_passphrase(passphrase: bytes, salt: bytes, log_n: int) -> bytes:
    """Derive a root's key from a passphrase with scrypt (RFC 7914), r = 8 and p = 1. Raises UsageError."""
    if not MIN_SCRYPT_LOG_N <= log_n <= MAX_SCRYPT_LOG_N:
        raise errors.UsageError(f"scrypt with 2^{log_n} blocks; {MIN_SCRYPT_LOG_N} to {MAX_SCRYPT_LOG_N} are valid")
    if not passphrase:
        raise errors.UsageError("an empty passphrase protects nothing")
    return scrypt(passphrase, salt, KEY_BYTES, N=1 << log_n, r=SCRYPT_R, p=1)


def convergent_key(secret: bytes, digest: bytes) -> bytes:
    """Derive a convergent key: with the same secret, equal files get equal keys.

    `digest` is the SHA-256 of the SHA-256 digests of the file's segments.
    """
    return hkdf(secret, KEY_BYTES, digest, _CONTENT_INFO)


def convergent_header(key: bytes) -> bytes:
    """Derive the header of a stream whose key comes from `convergent_key`.

    The header, and so the nonces, are deterministic. That is safe because the key belongs to a single content, so no
    nonce ever encrypts two different plaintexts.
    """
    return new_header(hkdf(key, HEADER_BYTES - 1, b"", _CONTENT_HEADER_INFO))
