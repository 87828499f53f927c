"""Wraps master keys under the secrets that a recovery kit has and no data disk does (RFC 3394).

The ledger keeps the result, a version's *escrow*. It goes wherever the rows of objects go: to the copies on the disks,
into exports and to mirrors. So a kit also recovers the keys that were made after it.
"""

import base64
import contextlib
import hashlib
import hmac
import itertools
import re
from collections.abc import Iterable

lazy from cryptography.hazmat.primitives import keywrap

from p2pfs.buckets.master_keys.wrapping import fingerprint_of

MAX_WRAPS = 8
"""For one version. Further secrets are later than the version, so a kit that has one has the version itself."""
WRAP = re.compile(r"[A-Za-z0-9+/]{54}==")

Escrow = tuple[str, ...]


def recovery_key(secret: bytes) -> bytes:
    """Derive the key that wraps master keys from one of a kit's secrets."""
    return hmac.digest(secret, b"p2pfs 1 recovery key", "sha256")


def wraps(material: bytes, recovery_keys: Iterable[bytes]) -> Escrow:
    """Wrap a master key under each of these. The same keys always give the same result."""
    return tuple(base64.b64encode(keywrap.aes_key_wrap(it, material)).decode() for it in recovery_keys)


def merged(old: Escrow, new: Escrow) -> Escrow:
    """Add as many as fit. None is ever dropped, since an old kit may be the only one left."""
    return tuple(dict.fromkeys((*old, *new)))[:MAX_WRAPS]


def unwrap(escrow: Escrow, fingerprint: str, recovery_keys: Iterable[bytes]) -> bytes | None:
    """Return the master key with this fingerprint, or None if none of the recovery keys fits."""
    for key, wrap in itertools.product(recovery_keys, escrow):
        with contextlib.suppress(keywrap.InvalidUnwrap, ValueError):
            if fingerprint_of(material := keywrap.aes_key_unwrap(key, base64.b64decode(wrap))) == fingerprint:
                return material
    return None


def kit_digest(secret: bytes) -> str:
    """Return how a node remembers that a kit has this."""
    return hashlib.sha256(b"p2pfs-recovery-kit" + secret).hexdigest()[:16]
