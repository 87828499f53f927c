"""Keeps the list of client certificates, shares it among the members, and handles GRANTS.

The list is not in the ledger: granting needs no majority, and must not give a cluster of pins its first ledger.
docs/internals/TRUST.md#grants has the design.
"""

import logging
import time
from collections.abc import Iterable
from itertools import batched, islice
from pathlib import Path

from p2pfs import errors, green
from p2pfs.access.grant_records import MAX_RECORDS, GrantRecords, load_grants, save_grants
from p2pfs.access.grant_verbs import (
    GRANTS,
    MAX_PUSHED,
    MAX_TEXT_CHARS,
    PULLGRANTS,
    PUSHGRANTS,
    Grant,
    GrantRecord,
    GrantsEnd,
    KnownGrants,
    PushedGrants,
)
from p2pfs.access.node_identity import Identity
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_view import QUERY_TIMEOUT_S, Cluster
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.disks.local_store import LocalStore
from p2pfs.net.certificates import CertInfo
from p2pfs.net.client_connection import Connection
from p2pfs.net.handler_session import Session, handles
from p2pfs.net.tls import PeerIdentity
from p2pfs.protocol import wire
from p2pfs.protocol.limits import LIMITED, Limit
from p2pfs.protocol.rights import CERTIFICATE_ROLES
from p2pfs.transfers.streams import send_rows
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

EXCHANGE_TIMEOUT_S = 10.0
PAUSE_S = 1.0
"""Between two rounds of the worker, so that many changes share one."""


class GrantList(Worker):
    """Records the certificates that this node signs or sees, and passes them on to each member once it is alive."""

    def __init__(
        self, data_dir: Path, identity: Identity, local: LocalStore, cluster: Cluster, clock: ClusterClock
    ) -> None:
        super().__init__("grants")
        self._data_dir, self._identity, self._local = data_dir, identity, local
        self._cluster, self._clock = cluster, clock
        self._records = GrantRecords()
        self._records.merge(local.run(load_grants, data_dir), now_s=0)
        self._saved_digest = self._records.digest()
        self._saving = green.Semaphore(1)
        self._informed: set[str] = set()
        """The members that have been alive since they got all that this node has signed or seen."""
        self._changed = green.Signal()
        self._add_loop("share", self._step, wakes_on=[self._changed, cluster.changes])

    # --- recording -----------------------------------------------------------------------------------

    def note_granted(self, certificate: CertInfo) -> bool:
        """Record a new certificate, and return whether a node has it on disk. A failure does not stop the grant."""
        record = _record_of(certificate.id, certificate)._replace(granted=self._clock.now_ms() // 1000)
        self._add_own(record)
        if not self._records.has(record):
            return False
        pushed = self._cluster.ask_peers(lambda peer: _push(peer, [record]), QUERY_TIMEOUT_S)
        return self._try_to_save() or bool(pushed.results)

    def note_use(self, peer: PeerIdentity) -> None:
        """Record the certificate of a caller, which an older node or the operator may have signed. Never blocks."""
        if peer.kind == "client" and peer.id is not None:
            self._add_own(_record_of(peer.id, peer))

    def _add_own(self, record: GrantRecord) -> None:
        if not self._records.has(record) and self._merge([record]):
            self._informed = set()

    def _merge(self, records: Iterable[GrantRecord]) -> bool:
        has_changed = self._records.merge(records, self._confirmed_s())
        if has_changed:
            self._changed.notify()
        return has_changed

    def _confirmed_s(self) -> float:
        """While the time is in doubt, nothing counts as expired."""
        return (self._clock.confirmed_ms() or 0) / 1000

    def _save(self) -> None:
        with self._saving:
            digest = self._records.digest()
            if digest != self._saved_digest:
                self._local.run(save_grants, self._data_dir, self._records.all())
                self._saved_digest = digest

    def _try_to_save(self) -> bool:
        try:
            self._save()
        except errors.P2pfsError as error:
            log.warning("the list of certificates is not saved yet: %s", error)
            return False
        return True

    # --- between members -----------------------------------------------------------------------------

    def _step(self) -> green.Idle:
        self._records.drop_expired(self._confirmed_s())
        self._try_to_save()
        alive = {peer.member.id for peer in self._cluster.live_peers()}
        # `_add_own` replaces the set, so an exchange that began before a new record does not count for that record.
        informed = self._informed
        informed &= alive
        if not self._records.is_empty:
            responses = self._cluster.ask_peers(self._exchange, EXCHANGE_TIMEOUT_S, sorted(alive - informed))
            informed.update(responses.results)
        return green.Idle(PAUSE_S)

    def _exchange(self, peer: PeerClient) -> None:
        """Give both nodes the union of their records."""
        def pull(connection: Connection) -> list[GrantRecord] | None:
            stream = connection.stream(PULLGRANTS.name, body=wire.encode_body(KnownGrants(self._records.digest())))
            rows = (record for part in stream for record in wire.decode_rows(GrantRecord, part))
            records = list(islice(rows, MAX_RECORDS + 1))
            if len(records) > MAX_RECORDS:
                raise errors.ProtocolError(f"a member has sent over {MAX_RECORDS} certificates")
            is_same = wire.decode_body(bool, stream.result)
            return None if is_same else records

        theirs = peer.call("bulk", pull)
        if theirs is not None:
            self._merge(theirs)
            known = set(theirs)
            _push(peer, [record for record in self._records.all() if record not in known])

    @handles(PULLGRANTS)
    def _send_records(self, session: Session, request: KnownGrants) -> bool:
        is_same = request.digest == self._records.digest()
        if not is_same:
            send_rows(session, self._records.all())
        return is_same

    @handles(PUSHGRANTS)
    def _take_records(self, session: Session, request: PushedGrants) -> None:
        self._merge(request.records)
        self._save()

    # --- listing -------------------------------------------------------------------------------------

    @handles(GRANTS)
    def list_grants(self, session: Session, _: None) -> GrantsEnd:
        """Send what all members that answer know, and say who did not."""
        cluster = self._cluster
        responses = cluster.ask_peers(self._exchange, EXCHANGE_TIMEOUT_S)
        older = {id for id, error in responses.failures.items() if isinstance(error, errors.UnknownVerb)}
        silent = {member.id for member in cluster.members()} - {cluster.id, *responses.results, *older}
        gaps = []
        if silent:
            gaps.append(f"no answer from {cluster.names(silent)}: certificates that no other node knows are missing")
        if older:
            gaps.append(f"not upgraded yet: {cluster.names(older)}; certificates are not recorded there")
        if self._records.is_full:
            gaps.append(f"the list is full with {MAX_RECORDS:,} certificates, so later ones are missing")
        send_rows(session, map(self._with_state, self._records.all()))
        return GrantsEnd(gaps, sorted(self._identity.issuers or ()), session.peer.id)

    def _with_state(self, record: GrantRecord) -> Grant:
        """The checks are those that a connection has to pass at this node."""
        grant = Grant(
            record.id, record.name, record.role, record.read, record.write, record.expires, record.granted, "valid"
        )
        issuers = self._identity.issuers
        if record.id in self._cluster.membership.revoked:
            return grant._replace(state="revoked")
        if record.expires < time.time():
            return grant._replace(state="expired")
        if issuers is not None and record.issuer not in issuers:
            return grant._replace(state="void")
        return grant


def _push(peer: PeerClient, records: list[GrantRecord]) -> None:
    def send(connection: Connection) -> None:
        for batch in batched(records, MAX_PUSHED, strict=False):
            connection.call(PUSHGRANTS, PushedGrants(list(batch)))

    if records:
        peer.call("bulk", send)


def _record_of(id: str, holder: CertInfo | PeerIdentity) -> GrantRecord:
    """An operator's own authority may sign texts of any length, and roles that give no rights."""
    if holder.limit:
        role = LIMITED
    else:
        role = next((name for name, rights in CERTIFICATE_ROLES.items() if rights == holder.rights), "none")
    read, write = holder.limit or Limit()
    name, issuer = holder.name[:MAX_TEXT_CHARS], holder.issuer[:MAX_TEXT_CHARS]
    return GrantRecord(id, name, role, read, write, issuer, int(holder.expires))
