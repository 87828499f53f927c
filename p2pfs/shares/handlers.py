"""Handles the verbs that make, list, revoke and open share links (docs/internals/TRUST.md#share-links)."""

import hmac
import itertools
import logging
import math
import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.access import auto_https
from p2pfs.access.gateway_endpoints import Gateways
from p2pfs.access.node_identity import Identity
from p2pfs.access.revocations import ID_BYTES, encode_id
from p2pfs.access.revoker import Revoker
from p2pfs.access.token_handlers import Logins
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.gossip import Gossip
from p2pfs.cluster.swim.revocation import ID
from p2pfs.config import Config
from p2pfs.ledger.bulk import row_pages
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import ABSENT, MAX_VALUE_BYTES, Row, RowKey, Txn
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins.limited import Limiter
from p2pfs.protocol import wire
from p2pfs.protocol.limits import Limit
from p2pfs.protocol.rights import ROLES, Right, denial_reason
from p2pfs.shares import share_links, verbs
from p2pfs.shares.dead_links import read_links
from p2pfs.shares.share_links import CONTENT, KIND, NAMES, PIN, SEND_LINKS, Link, SentLink, Target
from p2pfs.shares.targets import Lookup, Targets
from p2pfs.shares.verbs import EndedShare, Opened, Share, ShareRequest, Visit, Visits
from p2pfs.transfers.streams import send_rows

log = logging.getLogger(__name__)
MIN_VALIDITY_S, MAX_VALIDITY_S = 60, 365 * 24 * 3600
MAX_LINKS = 10_000
PAGE_ROWS = 200
PATHS_PER_TURN = 16
LOCAL_USER = "local"
"""The issuer for users of the control socket who are not administrators."""


class Caller(NamedTuple):
    """Who manages links: the holder of the token or admin key that a gateway names, or else the connection's client."""

    id: str
    is_admin: bool
    expires: float
    limit: Limit | None = None


@dataclass
class ShareHandlers:
    """Keeps share links in the ledger."""

    config: Callable[[], Config]
    identity: Identity
    cluster: Cluster
    gossip: Gossip
    clock: ClusterClock
    ledger: ReplicatedLedger
    revoker: Revoker
    gateways: Gateways
    logins: Logins
    targets: Targets
    limiter: Limiter

    @handles(verbs.SHARED)
    def shared(self, session: Session, request: Visit) -> Opened:
        """Return what a link opens at a path."""
        secret, path = request
        share_links.parse_request([secret, *path.split("/")])
        link = self._link_of(secret)
        return Lookup(self.targets).find(link.target, path)._replace(name=link.target.name, expires=link.expires)

    @handles(verbs.SHARED_PATHS)
    def shared_paths(self, session: Session, request: Visits) -> None:
        """Send a row for each path, by the rules of SHARED."""
        target, lookup = self._link_of(request.secret).target, Lookup(self.targets, is_batch=True)

        def find(number: int, path: str) -> Opened:
            if number % PATHS_PER_TURN == 0:
                green.sleep(0)  # cached directories need no read, at which others would get their turn
            try:
                share_links.parse_request([request.secret, *path.split("/")])
                return lookup.find(target, path)
            except errors.NotFound:
                return Opened()

        send_rows(session, itertools.starmap(find, enumerate(request.paths, 1)))

    @handles(verbs.WITHHELD)
    def withheld(self, session: Session, request: verbs.Listing) -> list[int]:
        """Check a listing by the rules of SHARED. A name outside the link is withheld, so it tells nothing."""
        target, lookup = self._link_of(request.secret).target, Lookup(self.targets)
        return [
            number for number, (name, cid) in enumerate(request.pins)
            if target.source != NAMES or not name.startswith(target.root) or lookup.withholds(target, name, cid)
        ]

    def _link_of(self, secret: str) -> Link:
        """Raises NotFound. It reads the newest ledger, so that a revocation acts at once."""
        share_links.parse_request([secret])
        self.ledger.proposer.refresh()
        row = self._row(share_links.id_in(secret))
        link = row and self._working_link(row)
        if not row or not link or not hmac.compare_digest(secret, self._secret(row, link)):
            raise share_links.invalid_link()
        if link.target.source in (PIN, NAMES):
            self._require_current()
        return link

    def _require_current(self) -> None:
        try:
            self.targets.freshness.require_current()
        except errors.Unavailable:  # its text has the names of members
            raise errors.Unavailable("this node cannot tell which version is the newest; try again later") from None

    def oldest_link_ms(self) -> float:
        """Return when the oldest working link to names was made. Later tombstones show it that a name has fallen back.
        """
        try:
            rows = itertools.chain.from_iterable(row_pages(self.ledger.raft_node, RowKey(KIND), PAGE_ROWS))
            links = filter(None, map(self._working_link, rows))
            return min((link.at for link in links if link.target.source in (PIN, NAMES)), default=math.inf)
        except errors.P2pfsError:
            return 0

    @handles(SEND_LINKS)
    def links(self, session: Session, request: None) -> None:
        """Send what each link opens, for a member whose own ledger is incomplete."""
        for row_key, target in self.ledger.raft_node.read(lambda reader: list(read_links(reader))):
            session.part(wire.encode_body(SentLink(row_key.key, target)))

    def _caller(self, session: Session, request: ShareRequest) -> Caller:
        peer = session.peer
        if request.token is None:
            is_admin = Right.ADMINISTER in peer.rights
            if (Right.ADMINISTER | Right.LOCAL) in peer.rights and ID.fullmatch(request.key_id):
                return Caller(request.key_id, is_admin, peer.expires)
            return Caller(peer.id or ("" if is_admin else LOCAL_USER), is_admin, peer.expires, peer.limit)
        claims, doubt = self.logins.checked_token(request.token)
        if doubt:
            raise errors.Unready(doubt)
        if claims.limit or peer.limit:
            if not claims.limit or not session.limit.includes(claims.limit):
                raise errors.Forbidden("the token may do more than you")
            return Caller(claims.id, False, claims.expires, claims.limit)
        rights = ROLES[claims.role] & peer.rights
        if reason := denial_reason(Right.STORE, rights):
            raise errors.Forbidden(f"sharing {reason}")
        return Caller(claims.id, Right.ADMINISTER in rights, claims.expires)

    def _target_of(self, session: Session, caller: Caller, ref: str) -> Target:
        """A limited caller shares only what it may write, as the role `read` shares nothing."""
        if (limit := caller.limit) is None:
            return self.targets.target_of(ref)
        if not limit.write or (limit.may_read(ref) and not limit.may_write(ref)):
            raise errors.Forbidden(f"you can share only what you may write, and may only {limit}")
        writable = self.limiter.narrowed(self.targets, session, Limit(write=limit.write))
        target = writable.target_of(ref, is_limited=True)
        if not self.targets.is_within(target, limit):
            raise errors.Forbidden(f"{ref[:200]!r} is more than you may write: you may only {limit}")
        return target

    def _may_manage(self, caller: Caller, link: Link) -> bool:
        """A token has the ID of the certificate that made it, whose links may open more than the token."""
        is_own = link.issuer == caller.id and (not caller.limit or self.targets.is_within(link.target, caller.limit))
        return caller.is_admin or is_own

    @handles(verbs.NEW_SHARE, admits_limited=True)
    def create(self, session: Session, request: ShareRequest) -> None:
        """Make a link, and send it as a row."""
        caller = self._caller(session, request)
        if not MIN_VALIDITY_S <= request.seconds <= MAX_VALIDITY_S:
            raise errors.UsageError(f"a share link must be valid for a minute to {MAX_VALIDITY_S // 86400} days")
        target = self._target_of(session, caller, request.ref)
        now_ms = self.clock.require_ms()
        expires = now_ms // 1000 + request.seconds
        if not caller.is_admin:  # an administrator could issue itself a longer credential anyway
            expires = int(min(expires, caller.expires))
        link = Link(target, now_ms, expires, caller.id, next(iter(self._keys())), os.urandom(ID_BYTES).hex())
        row = Row(RowKey(KIND, "", encode_id(os.urandom(ID_BYTES))), 0, link.to_value())
        if len(row.value or "") > MAX_VALUE_BYTES:
            raise errors.UsageError("this path is too long for a share link; share a folder above it")
        self.ledger.raft_cluster.ensure_ledger()
        self._make_room(now_ms // 1000)
        self.ledger.proposer.commit(Txn(((row.row_key, row.value),), ((row.row_key, ABSENT),)))
        log.info("made a share link", extra={"id": row.row_key.key, "ref": target.ref, "issuer": caller.id})
        send_rows(session, [self._describer()(row, link)])

    def _make_room(self, now_s: int) -> None:
        """Delete the rows of dead links: a sample of them, or all at the limit. Raises Refused if that frees nothing.
        """
        def is_dead(row: Row) -> bool:
            link = Link.from_row(row)
            return link is not None and (link.expires <= now_s or self._is_revoked(row, link))

        def is_full() -> bool:
            self.ledger.proposer.refresh()
            return self.ledger.raft_node.read(lambda reader: reader.usage(KIND, "")).rows >= MAX_LINKS

        was_full = is_full()
        after = "" if was_full else encode_id(os.urandom(ID_BYTES))
        for page in row_pages(self.ledger.raft_node, RowKey(KIND, "", after), PAGE_ROWS):
            if dead := tuple((row.row_key, None) for row in page if is_dead(row)):
                self.ledger.proposer.commit(Txn(dead))
            if not was_full:
                break
        if was_full and is_full():
            raise errors.Refused(f"there are {MAX_LINKS} share links already; revoke some, or share folders instead")

    @handles(verbs.LIST_SHARES, admits_limited=True)
    def list_links(self, session: Session, request: ShareRequest) -> None:
        """Send a row for each link that works, and that the caller may manage."""
        caller = self._caller(session, request)
        self.ledger.proposer.refresh()
        describe = self._describer()
        send_rows(session, (
            describe(row, link) for page in row_pages(self.ledger.raft_node, RowKey(KIND), PAGE_ROWS)
            for row in page if (link := self._working_link(row)) and self._may_manage(caller, link)
        ))

    @handles(verbs.REVOKE_SHARE, admits_limited=True)
    def revoke(self, session: Session, request: ShareRequest) -> None:
        """Put the id on the revocation list, which needs no majority and outlasts an old ledger, and delete the row."""
        caller, id = self._caller(session, request), share_links.id_in(request.id)
        if (row := self._row(id)) is None:
            self.ledger.proposer.refresh()
            row = self._row(id)
        link = row and Link.from_row(row)
        if not row or not link or not self._may_manage(caller, link):
            raise errors.NotFound("there is no such share link; p2pfs-cli share ls lists yours with their ids")
        is_permanent = self.revoker.has_room_for(id)
        if not request.dry_run:
            has_reached_all = is_permanent and not self.gossip.revoke(id)
            try:
                self.ledger.proposer.commit(Txn(((row.row_key, None),)))
            except errors.Unreachable as error:
                if not is_permanent:
                    raise
                if not has_reached_all:
                    raise errors.Unready(
                        "the link is revoked on the nodes that answer, and the others follow when they are back: "
                        f"{error}"
                    ) from None
            log.info("revoked a share link", extra={"id": id, "by": caller.id})
        send_rows(session, [EndedShare(self._describer()(row, link), is_permanent)])

    def _working_link(self, row: Row) -> Link | None:
        link = Link.from_row(row)
        if link is None or link.key_id not in self._keys() or self._is_revoked(row, link):
            return None
        # While the clocks disagree this is the latest plausible time, so a link may end early but not late.
        return link if self.clock.stamp_ms() < link.expires * 1000 else None

    def _is_revoked(self, row: Row, link: Link) -> bool:
        is_listed = row.row_key.key in self.cluster.membership.revoked
        return is_listed or bool(ID.fullmatch(link.issuer) and self.revoker.is_revoked(link.issuer))

    def _describer(self) -> Callable[[Row, Link], Share]:
        """Return a function that describes links. What they have in common is computed once."""
        config, gateways, keys = self.config(), self.gateways, self._keys()
        own = config.gateway.share_url or gateways.url_of(gateways.share)
        base, fragment = (own or gateways.url_of(gateways.http)).rstrip("/"), ""
        if (gateways.share if gateways.share.url else gateways.http).has_auto_https and base.startswith("https:"):
            fragment = auto_https.link_fragment(config, self.identity.https_roots[0], base)

        def describe(row: Row, link: Link) -> Share:
            secret = share_links.secret_of(keys[link.key_id], row) if link.key_id in keys else row.row_key.key
            target = link.target
            path = share_links.url_path(secret, target)
            return Share(
                row.row_key.key, target.ref, "folder" if target.is_folder else "file", base and base + path + fragment,
                path, link.at / 1000, link.expires, follows=target.source != CONTENT, issuer=link.issuer,
                has_own_address=bool(own),
            )

        return describe

    def _keys(self) -> dict[str, bytes]:
        return share_links.signing_keys(self.identity.encryption_keys)

    def _secret(self, row: Row, link: Link) -> str:
        return share_links.secret_of(self._keys()[link.key_id], row)

    def _row(self, id: str) -> Row | None:
        return self.ledger.raft_node.read(lambda reader: reader.row(RowKey(KIND, "", id))) if ID.fullmatch(id) else None
