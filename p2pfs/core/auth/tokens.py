"""Bearer tokens for the HTTP gateway, which carry a role and an expiry.

A token is authenticated by an HMAC whose key all nodes of a cluster derive, so any node accepts another's tokens and
none keeps a list. Like a client, a token is revoked by its id (`core/swim/revocation.py`).
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
from collections.abc import Iterable
from typing import NamedTuple

from p2pfs import errors

PREFIX = "p2pfs-token-"
KEY_CONTEXT = b"p2pfs token for HTTP, version 1"
"""The context string for deriving the key."""
VERSION = 1
ID_BYTES = 20
MAX_TEXT = 128
_ROLES = ("read", "store", "admin")
"""A token stores an index into this tuple, so new roles go at the end."""
_EXPIRES_BYTES = 5
_MAC_BYTES = 16
_FIXED_BYTES = 2 + _EXPIRES_BYTES + ID_BYTES
_TOKEN_PATTERN = re.compile(re.escape(PREFIX) + "[a-z2-7]{69}")


class Token(NamedTuple):
    """The claims of a token."""

    id: str
    role: str
    expires: int
    """Unix time in seconds."""


def issue(key: bytes, role: str, expires: int, id_bytes: bytes) -> tuple[str, Token]:
    """Return a new token's text and claims. `id_bytes` must be ID_BYTES random bytes."""
    body = bytes([VERSION, _ROLES.index(role)]) + expires.to_bytes(_EXPIRES_BYTES, "big") + id_bytes
    return PREFIX + _base32(body + _mac(key, body)), Token(_base32(id_bytes), role, expires)


def verify(keys: Iterable[bytes], text: str, now: float) -> Token:
    """Verify a token against any of `keys` and return its claims. Raises IdentityRefused, without quoting the token."""
    if not _TOKEN_PATTERN.fullmatch(text):
        raise errors.IdentityRefused("not a valid token; p2pfs-cli token prints one")
    digits = text.removeprefix(PREFIX)
    data = base64.b32decode(digits.upper() + "=" * (-len(digits) % 8))
    body, mac = data[:_FIXED_BYTES], data[_FIXED_BYTES:]
    is_authentic = any(hmac.compare_digest(mac, _mac(key, body)) for key in keys)
    # The last digit has an unused bit; accept only the canonical encoding.
    if not is_authentic or _base32(data) != digits or body[0] != VERSION or body[1] >= len(_ROLES):
        raise errors.IdentityRefused(
            "the token is from another cluster, or its secret is no longer accepted; p2pfs-cli token makes a new one"
        )
    token = Token(
        _base32(body[2 + _EXPIRES_BYTES :]), _ROLES[body[1]], int.from_bytes(body[2 : 2 + _EXPIRES_BYTES], "big")
    )
    if token.expires <= now:
        raise errors.IdentityRefused("the token has expired; p2pfs-cli token makes another one")
    return token


def id_bytes(id: str) -> bytes:
    """Decode a token or client id into the bytes that `issue` takes."""
    return base64.b32decode(id.upper())


def _mac(key: bytes, body: bytes) -> bytes:
    return hmac.digest(key, body, hashlib.sha256)[:_MAC_BYTES]


def _base32(data: bytes) -> str:
    return base64.b32encode(data).decode("ascii").rstrip("=").lower()
