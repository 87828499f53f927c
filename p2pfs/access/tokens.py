"""Bearer tokens for the HTTP gateway, which carry a role and an expiry, and after a single sign-on a name.

A token is authenticated by an HMAC whose key all nodes of a cluster derive, so any node accepts another's tokens and
none keeps a list. Like a client, a token is revoked by its id (`cluster/swim/revocation.py`).
"""

import base64
import hashlib
import hmac
import re
from collections.abc import Iterable
from typing import NamedTuple

from p2pfs import errors
from p2pfs.protocol.limits import LIMITED, Limit

PREFIX = "p2pfs-token-"
KEY_CONTEXT = b"p2pfs token for HTTP, version 1"
"""The context string for deriving the key."""
VERSION, LOGIN_VERSION = 1, 2
"""A login is a token with LOGIN_NONCE_BYTES after its ID, so that it can end apart from the token."""
LOGIN_NONCE_BYTES = 10
ID_BYTES = 20
_ROLES = ("read", "store", "admin", LIMITED)
"""A token stores an index into this tuple, so new roles go at the end. A node refuses an index that it lacks."""
_EXPIRES_BYTES = 5
_MAC_BYTES = 16
_FIXED_BYTES = 2 + _EXPIRES_BYTES + ID_BYTES
_TOKEN_PATTERN = re.compile(re.escape(PREFIX) + "[a-z2-7]{69,1730}")
"""Up to version 0.5 there was no name, so those nodes refuse all but the shortest."""


class Token(NamedTuple):
    """The claims of a token."""

    id: str
    role: str
    expires: int
    """Unix time in seconds."""
    user: str = ""
    limit: Limit | None = None
    """It is stored in the place of `user`."""


def issue(key: bytes, role: str | Limit, expires: int, id_bytes: bytes, user: str = "") -> tuple[str, Token]:
    """Return a new token's text and claims. `id_bytes` has ID_BYTES bytes, and `user` up to 128."""
    name, tail = (role, user) if isinstance(role, str) else (LIMITED, " ".join(role.words()))
    body = bytes([VERSION, _ROLES.index(name)]) + expires.to_bytes(_EXPIRES_BYTES, "big") + id_bytes + tail.encode()
    return PREFIX + _base32(body + _mac(key, body)), _claims(body)


def is_signed_by(key: bytes, text: str) -> bool:
    """Return whether a well-formed token was issued with this key."""
    data = _decode(text.removeprefix(PREFIX))
    return hmac.compare_digest(data[-_MAC_BYTES:], _mac(key, data[:-_MAC_BYTES]))


def login_for(key: bytes, text: str, nonce: bytes) -> str:
    """Return the cookie for a verified token, which does not reveal it. That for a cookie is the cookie itself."""
    body = _decode(text.removeprefix(PREFIX))[:-_MAC_BYTES]
    if body[0] == LOGIN_VERSION:
        return text
    body = bytes([LOGIN_VERSION]) + body[1:_FIXED_BYTES] + nonce + body[_FIXED_BYTES:]
    return PREFIX + _base32(body + _mac(key, body))


def verify(keys: Iterable[bytes], text: str, now: float) -> Token:
    """Verify a token against any of `keys` and return its claims. Raises IdentityRefused, without quoting the token."""
    digits = text.removeprefix(PREFIX)
    if not _TOKEN_PATTERN.fullmatch(text) or len(digits) % 8 in (1, 3, 6):  # base32 has no such lengths
        raise errors.IdentityRefused("not a valid token; p2pfs-cli token prints one")
    data = _decode(digits)
    body, is_authentic = data[:-_MAC_BYTES], any(is_signed_by(key, text) for key in keys)
    # The last digit has unused bits; accept only the canonical encoding.
    if not is_authentic or _base32(data) != digits or body[0] not in (VERSION, LOGIN_VERSION) or body[1] >= len(_ROLES):
        raise errors.IdentityRefused(
            "the token is from another cluster, or its secret is no longer accepted; p2pfs-cli token makes a new one"
        )
    if (token := _claims(body)).expires <= now:
        raise errors.IdentityRefused("the token has expired; p2pfs-cli token makes another one")
    return token


def _claims(body: bytes) -> Token:
    id, role = _base32(body[2 + _EXPIRES_BYTES : _FIXED_BYTES]), _ROLES[body[1]]
    token = Token(id, role, int.from_bytes(body[2 : 2 + _EXPIRES_BYTES], "big"))
    tail = body[_FIXED_BYTES + LOGIN_NONCE_BYTES * (body[0] == LOGIN_VERSION) :].decode()
    return token._replace(limit=Limit.from_words(tail.split())) if role == LIMITED else token._replace(user=tail)


def id_bytes(id: str) -> bytes:
    """Decode a token or client id into the bytes that `issue` takes."""
    return base64.b32decode(id.upper())


def _mac(key: bytes, body: bytes) -> bytes:
    return hmac.digest(key, body, hashlib.sha256)[:_MAC_BYTES]


def _decode(digits: str) -> bytes:
    return base64.b32decode(digits.upper() + "=" * (-len(digits) % 8))


def _base32(data: bytes) -> str:
    return base64.b32encode(data).decode("ascii").rstrip("=").lower()
