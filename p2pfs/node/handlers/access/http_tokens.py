"""Handles TOKEN and ADMIT, which issue and verify HTTP tokens. Gateways call the node, which keeps the signing key."""

from __future__ import annotations

import logging
import os
import time
from typing import Annotated, NamedTuple

from p2pfs import errors
from p2pfs.core.auth import tokens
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


class _Admit(NamedTuple):
    token: str


def issue_token(services: Services, session: Session, line: Line) -> None:
    """TOKEN: issue a token, and return it with the URL of this node's HTTP gateway."""
    role, seconds = wire.decode_body(_Issue, session.body())
    if ROLES[role] & ~session.peer.rights:
        raise errors.Forbidden(f"you have fewer rights than the role {role}, and cannot grant it")
    if not 60 <= seconds <= MAX_VALIDITY_S:
        raise errors.UsageError(f"a token must be valid for a minute to {MAX_VALIDITY_S // 86400} days")
    # A token must not outlive the caller's own credentials either.
    expires = int(min(time.time() + seconds, session.peer.expires))
    text, claims = tokens.issue(services.identity.token_keys[0], role, expires, _new_id(session))
    log.info("made a token", extra={"id": claims.id, "role": role})
    session.reply(wire.dump_json({
        "token": text, **claims._asdict(),
        "url": gateway_url(services, services.http_gateway, session.peer.kind == "local"),
        "why_closed": services.http_gateway.closed_reason,
    }))


def _new_id(session: Session) -> bytes:
    """Return a random token ID, or a non-admin client's own ID, so that revoking the client revokes its tokens."""
    caller = session.peer
    if caller.kind == "client" and caller.id is not None and Right.ADMINISTER not in caller.rights:
        return tokens.id_bytes(caller.id)
    return os.urandom(tokens.ID_BYTES)


def verify_token(services: Services, session: Session, line: Line) -> None:
    """ADMIT: return `{id, role, expires}` for a valid token of this cluster; otherwise fail with IDENTITY."""
    text = wire.decode_body(_Admit, session.body()).token
    session.reply(wire.dump_json(valid_claims(services, text)._asdict()))
