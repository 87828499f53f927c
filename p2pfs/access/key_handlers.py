"""Handles KEYS and KEYSECRET, which manage S3 access keys and give them to gateways."""

import base64
import itertools
import os
import secrets
import string
from collections.abc import Callable
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.access import temporary_credentials, verbs
from p2pfs.access.access_keys import PAGE_ROWS, AccessKeys, last_use_ms, replacement
from p2pfs.access.gateway_endpoints import Gateways, Provisioning
from p2pfs.access.key_format import KEY, REGION
from p2pfs.access.key_rows import check_credentials, checked_fields, key_row
from p2pfs.access.revocations import access_key_id
from p2pfs.access.revoker import Revoker
from p2pfs.access.verbs import AccessKey, ByKey, KeyPage, KeysAfter, KeySecret, NewAccessKey, NewKey, SecretRequest
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.config import Config
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import Row, RowKey, value_of
from p2pfs.net.handler_session import Session, handles
from p2pfs.protocol import wire

_MAX_LIFETIME_S = 36500 * 24 * 3600


@dataclass
class KeyHandlers:
    """Serves access keys to administrators and gateways."""

    config: Callable[[], Config]
    clock: ClusterClock
    ledger: ReplicatedLedger
    revoker: Revoker
    access_keys: AccessKeys
    provisioning: Provisioning
    gateways: Gateways

    @handles(verbs.KEYSECRET)
    def secret(self, session: Session, request: SecretRequest) -> KeySecret:
        """Give an access key to a gateway, which checks the signature and the expiry."""
        keys = self.access_keys
        row = keys.find(request.access_key)
        if request.login is not None and self.revoker.is_logged_out(
            request.login, temporary_credentials.parse(request.login)[0].expires
        ):
            raise errors.IdentityRefused("this login has ended; log in again")
        used_ms, secret, value = keys.last_use_of(row), keys.decrypt(row), value_of(row)
        if (is_replaced := self.provisioning.is_key_replaced) and is_replaced(self.config(), row.row_key.key, secret):
            raise errors.Refused(f"the access key {row.row_key.key} was replaced in the node's environment")
        # Older versions stored any text as the one bucket. With a comma it granted nothing, and that must not change.
        buckets = [value["bucket"]] if row.row_key.kind == KEY else value["bucket"].split(",")
        return KeySecret(
            _describe(row, used_ms), buckets if value["bucket"] else [], access_key_id(row), secret,
            keys.session_key(row).hex(), is_confined=value.get("confined_until", 0) > (self.clock.confirmed_ms() or 0),
            is_use_due=keys.is_use_due(used_ms),
        )

    @handles(verbs.CREATE_KEY)
    def create(self, session: Session, request: NewKey) -> NewAccessKey:
        """Create an access key. Its name and secret are random unless given."""
        name = request.access_key or "".join(secrets.choice(string.ascii_uppercase + string.digits) for _ in range(20))
        secret = request.secret_key or base64.b64encode(os.urandom(30)).decode()
        check_credentials(name, secret)
        now_ms, encrypted = self.clock.object_stamp_ms(), self.access_keys.encrypt(name, secret)
        value = {"role": request.role, **checked_fields(request._asdict()), "at": now_ms, "secret": encrypted}
        if request.expires_s is not None:
            if not 1 <= request.expires_s <= _MAX_LIFETIME_S:
                raise errors.UsageError("a key's lifetime must be from a second to 100 years")
            value["expires"] = now_ms + int(request.expires_s * 1000)
        row = key_row(name, value)
        self.ledger.raft_cluster.ensure_ledger()
        old = self.access_keys.stored(name)
        is_taken = old is not None and self.access_keys.unrevoked([old])
        if is_taken or isinstance(self.ledger.proposer.commit(replacement(name, old, row)), RowKey):
            raise errors.Refused(f"there is an access key {name} already; to replace it, remove it first")
        key = _describe(row, None)
        return NewAccessKey(
            name, secret, key.role, key.bucket, key.name, key.created, key.expires, self._endpoint(), REGION,
            key.prefix, ca=self.gateways.authorities_for(self.gateways.s3),
        )

    @handles(verbs.LIST_KEYS)
    def list_keys(self, session: Session, request: KeysAfter) -> KeyPage:
        """Return a page of keys."""
        self.ledger.proposer.refresh()
        rows = self.access_keys.rows_after(request.after)
        uses = self.ledger.raft_node.read(lambda reader: [last_use_ms(reader, it) for it in rows])
        described = list(map(_describe, rows, uses))
        sizes = itertools.accumulate(len(wire.encode_body(it)) for it in described)
        page = [it for it, size in zip(described, sizes, strict=True) if size < wire.MAX_MESSAGE]
        is_last = len(page) == len(rows) < PAGE_ROWS
        names = {row.row_key.key for row in self.access_keys.unrevoked(rows)}
        live = [it for it in page if it.access_key in names]
        return KeyPage(live, self._endpoint(), "" if is_last else page[-1].access_key)

    @handles(verbs.REMOVE_KEY)
    def remove(self, session: Session, request: ByKey) -> AccessKey:
        """Remove a key. By the time of the response, it works on no gateway."""
        row = self.access_keys.find(request.access_key)
        name, used_ms = row.row_key.key, self.access_keys.last_use_of(row)
        # An older version may have left a row of another kind, which must not stop the removal.
        change = replacement(name, row, None)._replace(seen=((row.row_key, row.seq),))
        if isinstance(self.ledger.proposer.commit(change), RowKey):
            raise errors.Refused(f"the access key {name} was changed or removed meanwhile; try again")
        self.revoker.finish_keys([access_key_id(row)])
        return _describe(row, used_ms)

    @handles(verbs.NOTE_KEY_USE)
    def note_use(self, session: Session, request: ByKey) -> None:
        """Record that a key has signed a request."""
        self.access_keys.record_use(self.access_keys.find(request.access_key))

    def _endpoint(self) -> str:
        return self.gateways.url_of(self.gateways.s3).rstrip("/")


def _describe(row: Row, used_ms: int | None) -> AccessKey:
    value = value_of(row)
    return AccessKey(
        row.row_key.key, value["role"], value["bucket"], value["at"] / 1000, value.get("name", ""),
        expires=value["expires"] / 1000 if "expires" in value else None, prefix=value.get("prefix", ""),
        last_used=None if used_ms is None else used_ms / 1000,
    )
