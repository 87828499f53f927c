"""Temporary credentials of an access key. They are signed, not stored, so every node accepts them.

A session token is PREFIX and the URL-safe base64 of: a JSON line of claims, the session policy, and their HMAC-SHA256.
The session's access key ID and secret are derived from the same bytes. The HMAC key belongs to the parent's row in the
ledger, so sessions end with their parent, also if a key with the same name and secret replaces it.
"""

import base64
import hmac
import json
from typing import Literal, NamedTuple

from p2pfs import errors
from p2pfs.access.key_format import ACCESS_KEY
from p2pfs.access.principal import Principal
from p2pfs.base import base64url
from p2pfs.formats.json_records import decode

PREFIX = "p2pfs-session-"
MAX_POLICY_BYTES = 4096
"""With this, a token still fits into a presigned URL."""
MAX_TOKEN_CHARS = 7000
_MAC_BYTES = 32

Audience = Literal["s3", "console"]
"""A console's token is a credential by itself. That of S3 is not: presigned URLs show it."""


class Claims(NamedTuple):
    """What a session token says."""

    audience: Audience
    parent: str
    expires: int
    """Unix time in seconds."""
    user: str
    nonce: str
    """Random digits. A space and a provider's subject may follow: older nodes would refuse that as a new claim."""


class Session(NamedTuple):
    """Authentic temporary credentials."""

    claims: Claims
    policy: str
    access_key: str
    """Older nodes ignore the token, and refuse the session because they do not know this ID."""
    secret: str
    token: str

    @property
    def name(self) -> str:
        """Its `Principal.session_name`."""
        claims = self.claims
        provider, slash, _ = claims.user.partition("/")
        if slash:  # before 0.9 there is no subject, and a person's name could be chosen to be another's subject
            return claims.nonce.partition(" ")[2] or f"{provider}/{self.access_key}"
        return claims.user or (self.access_key if claims.audience == "s3" else "")

    def principal(self, parent: Principal) -> Principal:
        """Return its holder, given the access key."""
        return parent._replace(id=self.access_key, user=self.claims.user, policy=self.policy, session_name=self.name)


def derive_key(secret: str, stored_secret: str, created_ms: int) -> bytes:
    """Return the key for a parent's sessions. The parent's holder cannot compute it if `stored_secret` is encrypted."""
    return hmac.digest(secret.encode(), f"p2pfs sessions, version 1 {created_ms} {stored_secret}".encode(), "sha256")


def issue(key: bytes, claims: Claims, policy: str = "") -> Session:
    """Sign a session with its parent's `derive_key`."""
    body = f"{json.dumps(claims._asdict(), separators=(',', ':'))}\n{policy}".encode()
    mac, id, secret = (hmac.digest(key, purpose + body, "sha256") for purpose in (b"mac ", b"id ", b"secret "))
    return Session(
        claims, policy, "ASIA" + base64.b32encode(id[:10]).decode(), base64url.encode(secret[:30]),
        PREFIX + base64url.encode(body + mac),
    )


def parse(token: str) -> tuple[Claims, str]:
    """Return a token's unverified claims and policy. Raises IdentityRefused."""
    if not (token.startswith(PREFIX) and token.isascii() and len(token) <= MAX_TOKEN_CHARS):
        raise _invalid()
    try:
        body = base64url.decode(token.removeprefix(PREFIX))[:-_MAC_BYTES]
        line, _, policy = body.decode().partition("\n")
        claims = decode(Claims, json.loads(line), strict=True)  # a later version's claim may be a restriction
    except (ValueError, RecursionError, errors.ProtocolError):
        raise _invalid() from None
    if not ACCESS_KEY.fullmatch(claims.parent):
        raise _invalid()
    return claims, policy


def verify(key: bytes, token: str) -> Session:
    """Return the session of a token, which may have expired. Raises IdentityRefused."""
    session = issue(key, *parse(token))
    if not hmac.compare_digest(session.token, token):
        raise _invalid()
    return session


def _invalid() -> errors.IdentityRefused:
    return errors.IdentityRefused("the session token is damaged or of another cluster, or its access key was replaced")
