"""Handles the verbs that issue, verify and end tokens, and GRANT, which signs a client certificate.

Only the node has the signing keys, and a client's private key never leaves the client.
"""

import datetime
import hashlib
import logging
import os
import re
import time
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.access import temporary_credentials, tokens, verbs
from p2pfs.access.access_keys import AccessKeys
from p2pfs.access.gateway_endpoints import Gateways
from p2pfs.access.grant_list import GrantList
from p2pfs.access.node_identity import Identity
from p2pfs.access.principal import user_name
from p2pfs.access.revoker import Revoker
from p2pfs.access.verbs import AccessToken, ByToken, GrantRequest, Signed, TokenRequest, VerifiedToken
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.net import certificates
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.net.tls import PeerIdentity
from p2pfs.protocol import limits
from p2pfs.protocol.limits import LIMITED, Limit
from p2pfs.protocol.rights import ROLES, Right

log = logging.getLogger(__name__)
MAX_TOKEN_S = 3650 * 24 * 3600
NAME_RE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,62}")
MAX_CERTIFICATE_S = certificates.LIFETIME_DAYS * 24 * 3600


@dataclass
class Logins:
    """Issues and checks the credentials that the cluster signs."""

    identity: Identity
    cluster: Cluster
    revoker: Revoker
    access_keys: AccessKeys
    gateways: Gateways
    grants: GrantList

    @handles(verbs.TOKEN, admits_limited=True)
    def issue_token(self, session: Session, request: TokenRequest) -> AccessToken:
        """Issue a token, and return it with the URL of this node's HTTP gateway."""
        role, seconds, user, subject, read, write = request
        if (user or subject) and (Right.ADMINISTER | Right.LOCAL) not in session.peer.rights:
            raise errors.Forbidden("only the node's own gateway can make a token for a person")
        is_own = role == LIMITED and not (read or write)
        limit = (is_own and session.peer.limit) or limits.requested(role, read, write)
        _check_grantable(session.peer, limit or role)
        if not 60 <= seconds <= MAX_TOKEN_S:
            raise errors.UsageError(f"a token must be valid for a minute to {MAX_TOKEN_S // 86400} days")
        # A token must not outlive the caller's own credentials either.
        expires = int(min(time.time() + seconds, session.peer.expires))
        shared_id = _shared_id(session, subject)
        id_bytes = shared_id or os.urandom(tokens.ID_BYTES)
        key = self.identity.token_keys[0]
        text, claims = tokens.issue(key, limit or role, expires, id_bytes, user and user_name(user))
        if not shared_id:
            self.revoker.note_new_token(claims.id)
        log.info("made a token", extra={"id": claims.id, "role": str(limit or role)})
        gateways, is_local = self.gateways, session.peer.kind == "local"
        return AccessToken(
            text, claims.id, role, expires, gateways.url_of(gateways.http, is_local), gateways.http.closed_reason,
            gateways.authorities_for(gateways.http), *limit or Limit(),
        )

    @handles(verbs.LIMIT)
    def take_limit(self, session: Session, request: Limit) -> None:
        """Treat this connection as one of a limited client from now on."""
        limit = Limit.of(*request)
        session.peer = session.peer._replace(rights=limit.rights | Right.LOCAL, limit=limit)

    @handles(verbs.VERIFYTOKEN)
    def verify_token(self, session: Session, request: ByToken) -> VerifiedToken:
        """Return the claims of a valid token."""
        text, is_login = request
        claims, doubt = self.checked_token(text)
        cookie = ""
        if is_login:
            key = next(it for it in self.identity.token_keys if tokens.is_signed_by(it, text))
            cookie = tokens.login_for(key, text, os.urandom(tokens.LOGIN_NONCE_BYTES))
        return VerifiedToken(claims.id, claims.role, claims.expires, claims.user, doubt, cookie, claims.limit)

    @handles(verbs.LOGOUT)
    def log_out(self, session: Session, request: ByToken) -> None:
        """End the cookie `token` on every gateway. Fails with IDENTITY if it is not authentic."""
        cookie = request.token
        if cookie.startswith(temporary_credentials.PREFIX):
            expires = self._verified_session(cookie).claims.expires
        else:
            expires = tokens.verify(self.identity.token_keys, cookie, time.time()).expires
        self.revoker.log_out(cookie, expires)

    def _verified_session(self, cookie: str) -> temporary_credentials.Session:
        try:
            parent = self.access_keys.find(temporary_credentials.parse(cookie)[0].parent)
            return temporary_credentials.verify(self.access_keys.session_key(parent), cookie)
        except (errors.NotFound, errors.Refused) as error:
            raise errors.IdentityRefused(str(error)) from None

    def checked_token(self, text: str) -> tuple[tokens.Token, str]:
        """Return the claims of a token, and why this node may have missed its end, or "". Raises IdentityRefused."""
        claims, revoker = tokens.verify(self.identity.token_keys, text, time.time()), self.revoker
        doubt = revoker.catch_up()
        try:
            if revoker.is_revoked(claims.id):
                raise errors.IdentityRefused(f"the token {claims.id} was revoked; p2pfs-cli token makes another one")
            if revoker.is_logged_out(text, claims.expires):
                raise errors.IdentityRefused("this login has ended; log in again")
        except errors.Unready as error:  # its replica of the ledger is incomplete
            doubt = doubt or str(error)
        return claims, "" if revoker.vouches_for(claims.id) else doubt

    @handles(verbs.GRANT)
    def grant(self, session: Session, request: GrantRequest) -> Signed:
        """Sign a client's certificate request, and return the certificate together with the CA."""
        name, role, seconds, pem, read, write = request
        limit = limits.requested(role, read, write)
        if not NAME_RE.fullmatch(name):
            raise errors.UsageError(f"{name[:80]!r} cannot be a client's name: up to 63 letters, digits and . _ @ -")
        if not 60 <= seconds <= MAX_CERTIFICATE_S:
            raise errors.UsageError(f"a certificate is valid for a minute to {certificates.LIFETIME_DAYS} days")
        try:
            key = certificates.verify_csr(pem.encode("ascii", "replace"))
        except ValueError as error:
            raise errors.UsageError(f"invalid certificate request: {error}") from None
        now = datetime.datetime.now(datetime.UTC)
        end = now + datetime.timedelta(seconds=seconds)
        certificate, ca = self.identity.issue_client(key, name, limit or role, now, end)
        issued = certificates.read_pem(certificate)
        id = issued.id
        until = end.isoformat("T", "seconds")
        log.info("granted a certificate", extra={"client": name, "role": str(limit or role), "id": id, "until": until})
        signed = Signed(id, name, role, int(end.timestamp()), certificate.decode(), ca.decode(), *limit or Limit())
        return signed._replace(is_recorded=self.grants.note_granted(issued))


def _check_grantable(caller: PeerIdentity, wanted: str | Limit) -> None:
    """Raise Forbidden for a token that could do more than its maker. Writing within a limit includes removing."""
    if isinstance(wanted, str):
        if ROLES[wanted] & ~caller.rights:
            raise errors.Forbidden(f"you have fewer rights than the role {wanted}, and cannot grant it")
    elif caller.limit and not caller.limit.includes(wanted):
        raise errors.Forbidden(f"you may only {caller.limit}, and cannot grant more")
    elif not caller.limit and wanted.write and Right.ADMINISTER not in caller.rights:
        raise errors.Forbidden("a token that may write a prefix may also remove there, which you may not")


def _shared_id(session: Session, subject: str) -> bytes | None:
    """Return the one token ID of a person or a non-admin client, whose revocation ends all its tokens."""
    if subject:
        return hashlib.sha256(f"p2pfs person {subject}".encode(errors="surrogatepass")).digest()[: tokens.ID_BYTES]
    caller = session.peer
    if caller.kind == "client" and caller.id is not None and Right.ADMINISTER not in caller.rights:
        return tokens.id_bytes(caller.id)
    return None
