"""Handles the verbs that make, list, revoke and open share links (docs/internals/TRUST.md#share-links)."""

from __future__ import annotations

import hmac
import logging
import os
from collections.abc import Iterator
from typing import Annotated, Any, NamedTuple

from p2pfs import errors
from p2pfs.access.revocations import ID_BYTES, encode_id
from p2pfs.cluster.swim.revocation import ID
from p2pfs.formats.json_records import at_most, decode, encode
from p2pfs.ledger.bulk import row_pages
from p2pfs.ledger.rows import ABSENT, MAX_VALUE_BYTES, Row, RowKey, Txn
from p2pfs.net.server import Session
from p2pfs.node import auto_https
from p2pfs.node.handlers.requests import checked_token
from p2pfs.node.handlers.responses import send_rows
from p2pfs.node.pins import share_targets
from p2pfs.node.services import Services, gateway_url
from p2pfs.protocol import wire
from p2pfs.protocol.rights import ROLES, Right, denial_reason
from p2pfs.protocol.wire import Line
from p2pfs.shares import share_links
from p2pfs.shares.dead_links import read_links
from p2pfs.shares.share_links import CONTENT, KIND, Link, SentLink

log = logging.getLogger(__name__)

MIN_VALIDITY_S, MAX_VALIDITY_S = 60, 365 * 24 * 3600
MAX_LINKS = 10_000
PAGE_ROWS = 200
LOCAL_USER = "local"
"""The issuer for users of the control socket who are not administrators."""
_Text = Annotated[str, at_most(MAX_VALUE_BYTES)]


class _Request(NamedTuple):
    do: str = ""
    token: str | None = None
    ref: _Text = ""
    seconds: int = 0
    id: _Text = ""
    dry_run: bool = False
    key_id: _Text = ""


class _Visit(NamedTuple):
    secret: _Text
    path: _Text


class Caller(NamedTuple):
    """Who manages links: the holder of the token or admin key that a gateway names, or else the connection's client."""

    id: str
    is_admin: bool
    expires: float

    def may_manage(self, link: Link) -> bool:
        """Return whether the caller may see and revoke a link."""
        return self.is_admin or link.issuer == self.id


def shares(services: Services, session: Session, line: Line) -> None:
    """SHARES: make, list or revoke links, and send one line for each; `do` is `new`, `list` or `revoke`."""
    request = decode(_Request, wire.parse_json(session.body(), dict), error=errors.UsageError)
    action = {"new": _create, "list": _list, "revoke": _revoke}.get(request.do)
    if action is None:
        raise errors.ProtocolError("the SHARES action must be new, list or revoke")
    own = services.config.gateway.share_url or gateway_url(services, services.share_gateway)
    url = (own or gateway_url(services, services.http_gateway)).rstrip("/")
    gateway, fragment = services.share_gateway if services.share_gateway.url else services.http_gateway, ""
    if gateway.has_auto_https and url.startswith("https:"):
        fragment = auto_https.link_fragment(services.config, services.identity.https_roots[0], url)
    rows = action(services, _caller(services, session, request), request)
    send_rows(session, (
        {**row, "url": url and url + row["path"] + fragment, "has_own_address": bool(own)} for row in rows
    ))
    session.reply()


def shared(services: Services, session: Session, line: Line) -> None:
    """SHARED: return what a link opens at a path. It reads the newest ledger, so that a revocation acts at once."""
    secret, path = decode(_Visit, wire.parse_json(session.body(), dict), error=errors.UsageError)
    share_links.parse_request([secret, *path.split("/")])
    services.proposer.refresh()
    row = _row(services, share_links.id_in(secret))
    link = row and _working_link(services, row)
    if not row or not link or not hmac.compare_digest(secret, _secret(services, row, link)):
        raise share_links.invalid_link()
    found = share_targets.find(services, link.target, path)
    session.reply(wire.dump_json({"name": link.target.name, "expires": link.expires, **found}))


def links(services: Services, session: Session, line: Line) -> None:
    """LINKS: send what each link opens, for a member whose own ledger is incomplete."""
    for row_key, target in services.raft_node.read(lambda reader: list(read_links(reader))):
        session.part(wire.dump_json(encode(SentLink(row_key.key, target))))
    session.reply()


def _caller(services: Services, session: Session, request: _Request) -> Caller:
    peer = session.peer
    if request.token is None:
        is_admin = Right.ADMINISTER in peer.rights
        if (Right.ADMINISTER | Right.LOCAL) in peer.rights and ID.fullmatch(request.key_id):
            return Caller(request.key_id, is_admin, peer.expires)
        return Caller(peer.id or ("" if is_admin else LOCAL_USER), is_admin, peer.expires)
    claims, doubt = checked_token(services, request.token)
    if doubt:
        raise errors.Unready(doubt)
    rights = ROLES[claims.role] & peer.rights
    if reason := denial_reason(Right.STORE, rights):
        raise errors.Forbidden(f"sharing {reason}")
    return Caller(claims.id, Right.ADMINISTER in rights, claims.expires)


def _create(services: Services, caller: Caller, request: _Request) -> Iterator[dict[str, Any]]:
    if not MIN_VALIDITY_S <= request.seconds <= MAX_VALIDITY_S:
        raise errors.UsageError(f"a share link must be valid for a minute to {MAX_VALIDITY_S // 86400} days")
    target = share_targets.target_of(services, request.ref)
    now_ms = services.clock.require_ms()
    expires = now_ms // 1000 + request.seconds
    if not caller.is_admin:  # an administrator could issue itself a longer credential anyway
        expires = int(min(expires, caller.expires))
    link = Link(target, now_ms, expires, caller.id, next(iter(_keys(services))), os.urandom(ID_BYTES).hex())
    row = Row(RowKey(KIND, "", encode_id(os.urandom(ID_BYTES))), 0, link.to_value())
    if len(row.value or "") > MAX_VALUE_BYTES:
        raise errors.UsageError("this path is too long for a share link; share a folder above it")
    services.raft_cluster.ensure_ledger()
    _make_room(services, now_ms // 1000)
    services.proposer.commit(Txn(((row.row_key, row.value),), ((row.row_key, ABSENT),)))
    log.info("made a share link", extra={"id": row.row_key.key, "ref": target.ref, "issuer": caller.id})
    yield _describe(services, row, link)


def _make_room(services: Services, now_s: int) -> None:
    """Delete the rows of dead links: a sample of them, or all at the limit. Raises Refused if that frees nothing."""
    def is_dead(row: Row) -> bool:
        link = Link.from_row(row)
        return link is not None and (link.expires <= now_s or _is_revoked(services, row, link))

    def is_full() -> bool:
        services.proposer.refresh()
        return services.raft_node.read(lambda reader: reader.usage(KIND, "")).rows >= MAX_LINKS

    was_full = is_full()
    after = "" if was_full else encode_id(os.urandom(ID_BYTES))
    for page in row_pages(services.raft_node, RowKey(KIND, "", after), PAGE_ROWS):
        if dead := tuple((row.row_key, None) for row in page if is_dead(row)):
            services.proposer.commit(Txn(dead))
        if not was_full:
            break
    if was_full and is_full():
        raise errors.Refused(f"there are {MAX_LINKS} share links already; revoke some, or share folders instead")


def _list(services: Services, caller: Caller, request: _Request) -> Iterator[dict[str, Any]]:
    services.proposer.refresh()
    for page in row_pages(services.raft_node, RowKey(KIND), PAGE_ROWS):
        for row in page:
            if (link := _working_link(services, row)) and caller.may_manage(link):
                yield _describe(services, row, link)


def _revoke(services: Services, caller: Caller, request: _Request) -> Iterator[dict[str, Any]]:
    """Put the id on the revocation list, which needs no majority and outlasts an old ledger, and delete the row."""
    id = share_links.id_in(request.id)
    if (row := _row(services, id)) is None:
        services.proposer.refresh()
        row = _row(services, id)
    link = row and Link.from_row(row)
    if not row or not link or not caller.may_manage(link):
        raise errors.NotFound("there is no such share link; p2pfs-cli share ls lists yours with their ids")
    is_permanent = services.revoker.has_room_for(id)
    if not request.dry_run:
        has_reached_all = is_permanent and not services.gossip.revoke(id)
        try:
            services.proposer.commit(Txn(((row.row_key, None),)))
        except errors.Unreachable as error:
            if not is_permanent:
                raise
            if not has_reached_all:
                raise errors.Unready(
                    f"the link is revoked on the nodes that answer, and the others follow when they are back: {error}"
                ) from None
        log.info("revoked a share link", extra={"id": id, "by": caller.id})
    yield {**_describe(services, row, link), "is_permanent": is_permanent}


def _working_link(services: Services, row: Row) -> Link | None:
    link = Link.from_row(row)
    if link is None or link.key_id not in _keys(services) or _is_revoked(services, row, link):
        return None
    # While the clocks disagree this is the latest plausible time, so a link may end early but not late.
    return link if services.clock.stamp_ms() < link.expires * 1000 else None


def _is_revoked(services: Services, row: Row, link: Link) -> bool:
    is_listed = row.row_key.key in services.cluster.membership.revoked
    return is_listed or bool(ID.fullmatch(link.issuer) and services.revoker.is_revoked(link.issuer))


def _describe(services: Services, row: Row, link: Link) -> dict[str, Any]:
    target = link.target
    secret = _secret(services, row, link) if link.key_id in _keys(services) else row.row_key.key
    return {
        "id": row.row_key.key, "ref": target.ref, "type": "folder" if target.is_folder else "file",
        "path": share_links.url_path(secret, target), "created": link.at / 1000, "expires": link.expires,
        "follows": target.source != CONTENT, "issuer": link.issuer,
    }


def _keys(services: Services) -> dict[str, bytes]:
    return share_links.signing_keys(services.identity.encryption_keys)


def _secret(services: Services, row: Row, link: Link) -> str:
    return share_links.secret_of(_keys(services)[link.key_id], row)


def _row(services: Services, id: str) -> Row | None:
    return services.raft_node.read(lambda reader: reader.row(RowKey(KIND, "", id))) if ID.fullmatch(id) else None
