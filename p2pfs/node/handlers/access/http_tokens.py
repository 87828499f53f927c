"""Handles TOKEN, ADMIT and LOGOUT, which issue, verify and end logins. Only the node has the signing key."""

from __future__ import annotations

import hashlib
import logging
import os
import time
from typing import Annotated, NamedTuple

from p2pfs import errors
from p2pfs.access import sessions, tokens
from p2pfs.access.principal import user_name
from p2pfs.cluster.features import Feature, lacking
from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import check_role, checked_token
from p2pfs.node.services import Services, authorities_for, gateway_url
from p2pfs.protocol import wire
from p2pfs.protocol.rights import ROLES, Right
from p2pfs.protocol.wire import Line

log = logging.getLogger(__name__)

MAX_VALIDITY_S = 3650 * 24 * 3600


class _Issue(NamedTuple):
    role: Annotated[str, check_role]
    seconds: int
    user: Annotated[str, user_name] = ""
    subject: str = ""
    """With `user`, the person whom a provider has logged in."""


class _Admit(NamedTuple):
    token: str
    is_login: bool = False


def issue_token(services: Services, session: Session, line: Line) -> None:
    """TOKEN: issue a token, and return it with the URL of this node's HTTP gateway."""
    role, seconds, user, subject = wire.decode_body(_Issue, session.body())
    if (user or subject) and (Right.ADMINISTER | Right.LOCAL) not in session.peer.rights:
        raise errors.Forbidden("only the node's own gateway can make a token for a person")
    if ROLES[role] & ~session.peer.rights:
        raise errors.Forbidden(f"you have fewer rights than the role {role}, and cannot grant it")
    if not 60 <= seconds <= MAX_VALIDITY_S:
        raise errors.UsageError(f"a token must be valid for a minute to {MAX_VALIDITY_S // 86400} days")
    # A token must not outlive the caller's own credentials either.
    expires = int(min(time.time() + seconds, session.peer.expires))
    shared_id = _shared_id(session, subject)
    id_bytes = shared_id or os.urandom(tokens.ID_BYTES)
    text, claims = tokens.issue(services.identity.token_keys[0], role, expires, id_bytes, user)
    if not shared_id:
        services.revoker.note_new_token(claims.id)
    log.info("made a token", extra={"id": claims.id, "role": role})
    session.reply(wire.dump_json({
        "token": text, **claims._asdict(),
        "url": gateway_url(services, services.http_gateway, session.peer.kind == "local"),
        "why_closed": services.http_gateway.closed_reason, "ca": authorities_for(services, services.http_gateway),
    }))


def _shared_id(session: Session, subject: str) -> bytes | None:
    """Return the one token ID of a person or a non-admin client, whose revocation ends all its tokens."""
    if subject:
        return hashlib.sha256(f"p2pfs person {subject}".encode(errors="surrogatepass")).digest()[: tokens.ID_BYTES]
    caller = session.peer
    if caller.kind == "client" and caller.id is not None and Right.ADMINISTER not in caller.rights:
        return tokens.id_bytes(caller.id)
    return None


def verify_token(services: Services, session: Session, line: Line) -> None:
    """ADMIT: return `{id, role, expires, user, doubt}` for a valid token, and with `is_login` also a `cookie`."""
    text, is_login = wire.decode_body(_Admit, session.body())
    claims, doubt = checked_token(services, text)
    response = {**claims._asdict(), "doubt": doubt}
    if is_login and not lacking(Feature.RECALL, services.cluster.members()):
        key = next(it for it in services.identity.token_keys if tokens.is_signed_by(it, text))
        response["cookie"] = tokens.login_for(key, text, os.urandom(tokens.LOGIN_NONCE_BYTES))
    session.reply(wire.dump_json(response))


def log_out(services: Services, session: Session, line: Line) -> None:
    """LOGOUT: end the cookie `token` on every gateway. Fails with IDENTITY if it is not authentic."""
    cookie = wire.decode_body(_Admit, session.body()).token
    if cookie.startswith(sessions.PREFIX):
        expires = _verified_session(services, cookie).claims.expires
    else:
        expires = tokens.verify(services.identity.token_keys, cookie, time.time()).expires
    services.revoker.log_out(cookie, expires)
    session.reply(b"{}")


def _verified_session(services: Services, cookie: str) -> sessions.Session:
    try:
        parent = services.access_keys.find(sessions.parse(cookie)[0].parent)
        return sessions.verify(services.access_keys.session_key(parent), cookie)
    except (errors.NotFound, errors.Refused) as error:
        raise errors.IdentityRefused(str(error)) from None
