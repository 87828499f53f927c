"""How long gateways may rely on a credential, and the ledger rows that say which ones have ended.

docs/internals/TRUST.md#revocation has the design.
"""

import base64
import hashlib

from p2pfs.ledger.rows import Row, RowKey, value_of

KEY_LEASE_S = 10.0
"""How long a gateway may go on with an access key, counted from the start of its request to the node."""
LOGIN_LEASE_S = 2.0
"""The same for a token or a login. It is shorter, since a person who logs out may have to wait for it."""
REVOKED = "revoked"
"""The kind of the row that a revoked ID leaves for good."""
LOGOUT = "logout"
"""The kind of the row that a cookie leaves until it would have expired."""
SHARE_LINK = "share"
"""The kind of the rows of share links, which end with their issuer."""
WAS_REVOKED = "this access key was removed or changed since, and stays so; p2pfs-cli s3 key new makes another"
ID_BYTES = 20
"""The size of the ID of a token, a key or a link, as the revocation list accepts it."""


def revoked_key(id: str) -> RowKey:
    """Return the key of the row that says that an ID is revoked."""
    return RowKey(REVOKED, "", id)


def logout_key(cookie: str, expires: int) -> RowKey:
    """Return the key of the row that says that a cookie is logged out. These rows are in the order of expiry."""
    return RowKey(LOGOUT, "", f"{expires:013d} {_id_of(cookie)}")


def logout_expiry(row: Row) -> int:
    """Return the `expires` of `logout_key`."""
    return int(row.row_key.key.partition(" ")[0])


def access_key_id(key: Row) -> str:
    """Return the ID that tells an access key from others of that name, and from itself with other rights or secrets."""
    value = value_of(key)
    return _id_of(f"access key {key.row_key.key} {value.get('at')} {value.get('revision', 0)}")


def _id_of(text: str) -> str:
    return encode_id(hashlib.sha256(text.encode()).digest()[:ID_BYTES])


def encode_id(data: bytes) -> str:
    """Encode 20 bytes as 32 characters."""
    return base64.b32encode(data).decode().lower()
