"""Handles TOKEN and ADMIT, which issue and verify HTTP tokens. Gateways call the node, which keeps the signing key."""

from __future__ import annotations

import hashlib
import logging
import os
import time
from typing import Annotated, NamedTuple

from p2pfs import errors
from p2pfs.core.auth import tokens
from p2pfs.core.auth.principal import user_name
from p2pfs.core.auth.rights import ROLES, Right
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import check_role, valid_claims
from p2pfs.node.services import Services, gateway_url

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
    text, claims = tokens.issue(services.identity.token_keys[0], role, expires, _new_id(session, subject), user)
    log.info("made a token", extra={"id": claims.id, "role": role})
    session.reply(wire.dump_json({
        "token": text, **claims._asdict(),
        "url": gateway_url(services, services.http_gateway, session.peer.kind == "local"),
        "why_closed": services.http_gateway.closed_reason,
    }))


def _new_id(session: Session, subject: str) -> bytes:
    """Return a random token ID. A person or a non-admin client has one ID, so that revoking it ends all its tokens."""
    if subject:
        return hashlib.sha256(f"p2pfs person {subject}".encode(errors="surrogatepass")).digest()[: tokens.ID_BYTES]
    caller = session.peer
    if caller.kind == "client" and caller.id is not None and Right.ADMINISTER not in caller.rights:
        return tokens.id_bytes(caller.id)
    return os.urandom(tokens.ID_BYTES)


def verify_token(services: Services, session: Session, line: Line) -> None:
    """ADMIT: return `{id, role, expires, user}` for a valid token of this cluster; otherwise fail with IDENTITY."""
    text = wire.decode_body(_Admit, session.body()).token
    session.reply(wire.dump_json(valid_claims(services, text)._asdict()))
