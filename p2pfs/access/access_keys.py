"""Stores S3 access keys, which are ledger rows whose secrets are encrypted under the cluster secret.

The time of a key's last use has a row of its own, so that the key's row changes only when an operator changes it.
"""

import base64
import contextlib
import json
import os
from collections.abc import Callable, Container, Iterator, Sequence

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from p2pfs import errors
from p2pfs.access import temporary_credentials
from p2pfs.access.key_format import ACCESS_KEY, KEY_KINDS, KEY_USE
from p2pfs.access.node_identity import Identity
from p2pfs.access.revocations import access_key_id, revoked_key
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import ABSENT, Row, RowKey, Txn, value_of
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.protocol.rights import KEY_ROLES

RESOLUTION_MS = 3600 * 1000
"""A use within this time of the recorded one is not recorded."""
PLAINTEXT_PREFIX = "open:"
_NONCE_BYTES = 12
PAGE_ROWS = 1000


def use_row_key(access_key: str) -> RowKey:
    """Return the key of the row with an access key's last use."""
    return RowKey(KEY_USE, "", access_key)


def last_use_ms(reader: LedgerReader, key: Row) -> int | None:
    """Return the recorded last use of a key, or the one that it was imported with, or None."""
    value, row = value_of(key), reader.row(use_row_key(key.row_key.key))
    use = {} if row is None else value_of(row)
    # An older version removes a key without this row, which a later key of that name must not inherit.
    used: int | None = use.get("at") if use.get("created") == value["at"] else value.get("used")
    return used


def with_last_use(reader: LedgerReader, rows: list[Row]) -> list[Row]:
    """Return the rows of access keys for a backup, in which each carries its last use as `used`."""
    def convert(row: Row) -> Row:
        used_ms = last_use_ms(reader, row)
        return row if used_ms is None else row._replace(value=json.dumps({**value_of(row), "used": used_ms}))

    return list(map(convert, rows))


def row_keys(name: str) -> list[RowKey]:
    """Return the row keys that an access key may have: one for each kind."""
    return [RowKey(kind, "", name) for kind in KEY_KINDS]


def replacement(name: str, old: Row | None, new: Row | None) -> Txn:
    """Return the transaction that writes or removes an access key, and revokes the former one if that differs."""
    rows: list[tuple[RowKey, str | None]] = [(new.row_key, new.value)] if new else []
    rows += ((it, None) for it in row_keys(name) if old and not (new and it == new.row_key))
    if old and (new is None or access_key_id(new) != access_key_id(old)):
        rows.append((revoked_key(access_key_id(old)), "{}"))
    if new is None:
        rows.append((use_row_key(name), None))
    return Txn(tuple(rows), tuple((it, old.seq if old and it == old.row_key else ABSENT) for it in row_keys(name)))


class AccessKeys:
    """The access keys in this node's replica of the ledger."""

    def __init__(
        self, ledger: ReplicatedLedger, identity: Identity, revoked: Container[str], stamp_ms: Callable[[], int]
    ) -> None:
        self._revoked = revoked
        self._raft_node, self._proposer = ledger.raft_node, ledger.proposer
        self._identity = identity
        self._stamp_ms = stamp_ms

    def find(self, name: str) -> Row:
        """Return a key's newest row. Raises NotFound."""
        row = self.stored(name)
        if row is None or not self.unrevoked([row]):
            raise errors.NotFound(f"there is no access key {name[:128]!r}")
        return row

    def stored(self, name: str) -> Row | None:
        """Like `find`, but the key may be revoked."""
        self._proposer.refresh()
        return self._raft_node.read(lambda reader: next(filter(None, map(reader.row, row_keys(name))), None))

    def unrevoked(self, keys: list[Row]) -> list[Row]:
        """Leave out the revoked keys, whose rows an old ledger, or an import before a newer one, has brought back."""
        ids = list(map(access_key_id, keys))
        rows = self._raft_node.read(lambda reader: reader.rows_at(list(map(revoked_key, ids)))) if ids else {}
        return [it for it, id in zip(keys, ids, strict=True) if id not in self._revoked and revoked_key(id) not in rows]

    def rows_after(self, name: str) -> list[Row]:
        """Return the rows of the next PAGE_ROWS access keys, sorted by key."""
        return self._raft_node.read(lambda reader: _rows_after(reader, name))

    def _all_rows(self) -> Iterator[Row]:
        yield from (page := self._raft_node.read_if_changed(_rows_after))
        while len(page) == PAGE_ROWS:
            yield from (page := self.rows_after(page[-1].row_key.key))

    def encrypt(self, name: str, secret: str) -> str:
        """Encrypt a secret key. With an operator's own CA the members share no secret, so it stays in plain text."""
        if not self._identity.encryption_keys:
            return PLAINTEXT_PREFIX + secret
        nonce = os.urandom(_NONCE_BYTES)
        ciphertext = AESGCM(self._identity.encryption_keys[0]).encrypt(nonce, secret.encode(), name.encode())
        return base64.b64encode(nonce + ciphertext).decode()

    def decrypt(self, row: Row, other_keys: Sequence[bytes] = ()) -> str:
        """Return a key's secret. Raises Refused if no accepted cluster secret fits."""
        text: str = value_of(row)["secret"]
        if text.startswith(PLAINTEXT_PREFIX):
            return text.removeprefix(PLAINTEXT_PREFIX)
        data = base64.b64decode(text)
        for key in (*self._identity.encryption_keys, *other_keys):
            try:
                return AESGCM(key).decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], row.row_key.key.encode()).decode()
            except InvalidTag:
                continue
        raise errors.Refused(
            f"the access key {row.row_key.key} was made with a cluster secret that is not accepted any more: "
            "make another one"
        )

    def session_key(self, row: Row) -> bytes:
        """Return the key that signs an access key's sessions. Raises like `decrypt`."""
        value = value_of(row)
        return temporary_credentials.derive_key(self.decrypt(row), value["secret"], value["at"])

    def unusable(self) -> list[str]:
        """Return the access keys whose secrets this node cannot decrypt; none if the ledger is not readable now."""
        def is_unusable(row: Row) -> bool:
            with contextlib.suppress(errors.Refused):
                return not self.decrypt(row)
            return True

        with contextlib.suppress(errors.Unready):
            return [row.row_key.key for row in self.unrevoked(list(filter(is_unusable, self._all_rows())))]
        return []

    def reencrypted(self, row: Row, other_keys: Sequence[bytes] = ()) -> Row:
        """Re-encrypt an access key from a backup for this cluster. Raises Refused if it is invalid or undecryptable."""
        value, name = value_of(row), row.row_key.key
        if value["role"] not in KEY_ROLES or not ACCESS_KEY.fullmatch(name):
            raise errors.Refused("its name or role is invalid")
        try:
            secret = self.decrypt(row, other_keys)
        except (errors.Refused, ValueError):
            raise errors.Refused(
                "its secret is encrypted with another cluster secret; add that one as the second line of this node's "
                "[cluster] secret_file for the import (a lone node's is the file own-secret), or make a new key"
            ) from None
        current = self._raft_node.read(lambda reader: reader.row(row.row_key))
        if current is not None:
            with contextlib.suppress(errors.Refused):
                if self.decrypt(current) == secret:  # encrypting it again would make equal keys differ
                    return row._replace(value=json.dumps({**value, "secret": value_of(current)["secret"]}))
        return row._replace(value=json.dumps({**value, "secret": self.encrypt(name, secret)}))

    def last_use_of(self, row: Row) -> int | None:
        """Like `last_use_ms`, from this node's replica."""
        return self._raft_node.read(lambda reader: last_use_ms(reader, row))

    def is_use_due(self, used_ms: int | None) -> bool:
        """Return whether a use would be recorded now. A time in the future, from a wrong clock, is replaced too."""
        return used_ms is None or abs(self._stamp_ms() - used_ms) >= RESOLUTION_MS

    def record_use(self, key: Row) -> None:
        """Record a use if it is due, unless the key is removed or another node records one meanwhile."""
        row_key = use_row_key(key.row_key.key)
        current, used_ms = self._raft_node.read(lambda reader: (reader.row(row_key), last_use_ms(reader, key)))
        if self.is_use_due(used_ms):
            value = json.dumps({"at": self._stamp_ms(), "created": value_of(key)["at"]})
            seen = (key.row_key, key.seq), (row_key, ABSENT if current is None else current.seq)
            self._proposer.commit(Txn(((row_key, value),), seen))


def _rows_after(reader: LedgerReader, name: str = "") -> list[Row]:
    rows = {it.row_key.key: it for row_key in reversed(row_keys(name)) for it in reader.after(row_key, PAGE_ROWS)}
    return [rows[name] for name in sorted(rows)[:PAGE_ROWS]]
