"""Turns access keys, sessions and tokens into principals. The node's answers are cached under leases."""

import logging
import secrets
import time
from dataclasses import dataclass
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.access import temporary_credentials
from p2pfs.access.principal import Principal
from p2pfs.access.revocations import KEY_LEASE_S, LOGIN_LEASE_S
from p2pfs.access.temporary_credentials import Audience, Claims, Session
from p2pfs.access.verbs import KEYSECRET, NOTE_KEY_USE, VERIFYTOKEN, ByKey, ByToken, SecretRequest
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.sibling_processes import SIBLINGS
from p2pfs.gateway.common.ttl_cache import TtlCache, now_s

log = logging.getLogger(__name__)

MAX_CACHED = 1024
MAX_CACHED_SESSION_CHARS = 1024 * 1024


class UnknownKey(errors.IdentityRefused):
    """An access key does not exist, or has expired."""


class SessionExpired(errors.IdentityRefused):
    """A session is authentic, but its time is over."""


class Signer(NamedTuple):
    """A principal, and the secret with which a caller proves to be it."""

    principal: Principal
    secret: str


@dataclass(slots=True)
class _Key:
    signer: Signer
    session_key: bytes
    is_use_due: bool
    lease_end_s: float


class Credentials:
    """Looks up and issues credentials. All greenlets can share an instance."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        self._keys: TtlCache[_Key] = TtlCache(MAX_CACHED)
        self._tokens: TtlCache[Principal] = TtlCache(MAX_CACHED)
        self._sessions: TtlCache[Signer] = TtlCache(MAX_CACHED_SESSION_CHARS)
        self._group = green.Group("key-use")

    def signer(self, access_key: str, token: str = "") -> Signer:
        """Return an access key, or the session with this ID and token. Raises IdentityRefused.

        Another service's token is ignored, because SDKs send whatever is left in AWS_SESSION_TOKEN.
        """
        if not token.startswith(temporary_credentials.PREFIX):
            return self._key(access_key).signer
        signer = self._session(token, "s3")
        if signer.principal.id != access_key:
            raise errors.IdentityRefused("the session token belongs to another access key ID")
        return signer

    def bearer(self, token: str) -> Principal:
        """Return the holder of a token or of a console's session. Raises IdentityRefused."""
        if token.startswith(temporary_credentials.PREFIX):
            return self._session(token, "console").principal
        cache_key = SIBLINGS.cache_key(token)
        if (principal := self._tokens.get(cache_key)) is None:
            start_s, claims = now_s(), self._node.transport.call(VERIFYTOKEN, ByToken(token))
            principal = Principal(claims.role, claims.id, claims.user, doubt=claims.doubt, limit=claims.limit)
            # A doubt grants nothing that a lease covers, and may have taken longer than one.
            lease_end_s = (now_s() if claims.doubt else start_s) + LOGIN_LEASE_S
            self._tokens.put_until(cache_key, principal, min(lease_end_s, now_s() + claims.expires - time.time()))
        return principal

    def new_session(
        self, parent: str, audience: Audience, seconds: int, user: str = "", policy: str = "", *,
        proven_secret: str | None = None, subject: str = "",
    ) -> Session:
        """Issue a session, which ends no later than its parent. Raises UnknownKey.

        Pass the secret that authenticated the caller, if any: the name may belong to another key by now.
        `subject` is the `subject_name` of a provider's user.
        """
        key = self._key(parent)
        if proven_secret not in (None, key.signer.secret):
            raise UnknownKey("this access key was replaced")
        expires = self._node.ledger.stamp_ms() // 1000 + seconds
        expires = int(min(expires, key.signer.principal.expires or expires))
        self.note_use(parent)
        nonce = f"{secrets.token_hex(8)} {subject}".rstrip()
        return temporary_credentials.issue(key.session_key, Claims(audience, parent, expires, user, nonce), policy)

    def note_use(self, access_key: str) -> None:
        """Record an authenticated use in the background, if the node asked for that when the key was fetched."""
        key = self._keys.get(SIBLINGS.cache_key(access_key))
        if key is not None and key.is_use_due:
            key.is_use_due = False
            self._group.spawn("record", self._record_use, access_key)

    def _record_use(self, access_key: str) -> None:
        try:
            self._node.transport.call(NOTE_KEY_USE, ByKey(access_key))
        except errors.P2pfsError as error:  # the node asks again when the entry has expired
            log.info("cannot record the use of the access key %s: %s", access_key, error)

    def _session(self, token: str, audience: Audience) -> Signer:
        cache_key = SIBLINGS.cache_key(f"{audience} {token}")
        if (signer := self._sessions.get(cache_key)) is None:
            signer, lease_end_s = self._verify(token, audience)
            self._sessions.put_until(cache_key, signer, lease_end_s, len(token))
        return signer

    def _verify(self, token: str, audience: Audience) -> tuple[Signer, float]:
        claims, _ = temporary_credentials.parse(token)
        key = self._key(claims.parent)
        session, lease_end_s = temporary_credentials.verify(key.session_key, token), key.lease_end_s
        principal = session.principal(key.signer.principal)
        left_ms = min(claims.expires, principal.expires or claims.expires) * 1000 - self._node.ledger.stamp_ms()
        if left_ms <= 0:
            raise SessionExpired("the session has expired")
        if claims.audience != audience:
            raise errors.IdentityRefused(f"this session is for {claims.audience} only")
        if audience == "console":
            lease_end_s = min(lease_end_s, now_s() + LOGIN_LEASE_S)
            self._fetch(claims.parent, login=token)
        return Signer(principal, session.secret), min(lease_end_s, now_s() + left_ms / 1000)

    def _key(self, access_key: str) -> _Key:
        cache_key = SIBLINGS.cache_key(access_key)
        if (key := self._keys.get(cache_key)) is None:
            key = self._fetch(access_key)
            self._keys.put_until(cache_key, key, key.lease_end_s)
        expires = key.signer.principal.expires
        if expires is not None and expires * 1000 <= self._node.ledger.stamp_ms():
            raise UnknownKey("this access key has expired")
        return key

    def _fetch(self, access_key: str, login: str | None = None) -> _Key:
        lease_end_s = now_s() + KEY_LEASE_S
        try:
            found = self._node.transport.call(KEYSECRET, SecretRequest(access_key, login))
        except errors.NotFound:
            raise UnknownKey("this access key does not exist") from None
        key = found.key
        principal = Principal(
            key.role, access_key=key.access_key, buckets=tuple(found.buckets), prefix=key.prefix, expires=key.expires,
            is_confined=found.is_confined, key_id=found.id,
        )
        signer = Signer(principal, found.secret_key)
        return _Key(signer, bytes.fromhex(found.session_key), found.is_use_due, lease_end_s)
