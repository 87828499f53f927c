"""Manages S3 access keys, which are ledger rows whose secrets are encrypted under the cluster secret."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import re
import secrets
import string
import time
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from p2pfs import errors
from p2pfs.core.auth.rights import ROLES
from p2pfs.core.meta.ledger import ABSENT, Row, RowKey, Txn
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.services import Services

KIND = "key"
_ACCESS_KEY_RE = re.compile(r"[A-Za-z0-9._-]{3,128}")
_SECRET_KEY_RE = re.compile(r"[\x21-\x7e]{8,128}")
PLAINTEXT_PREFIX = "open:"
_NONCE_BYTES = 12
_MAX_KEYS = 1000


def keys(services: Services, session: Session, line: Line) -> None:
    """KEYS: create, list or remove access keys; `action` is `new`, `list` or `remove`."""
    request = wire.parse_json(session.body(), dict)
    action = {"new": _create, "list": _list, "remove": _remove}.get(str(request.get("do")))
    if action is None:
        raise errors.ProtocolError("the KEYS action must be new, list or remove")
    session.reply(wire.dump_json(action(services, request)))


def signer(services: Services, session: Session, line: Line) -> None:
    """SIGNER: return an access key's permissions and secret to a gateway that has to verify a signature."""
    name = str(wire.parse_json(session.body(), dict).get("access_key"))
    services.proposer.refresh()
    row = services.raft_node.read(lambda reader: reader.row(RowKey(KIND, "", name)))
    if row is None:
        raise errors.NotFound(f"there is no access key {name[:128]!r}")
    session.reply(wire.dump_json({**_describe(row), "secret_key": _decrypt(services, row)}))


def unusable_keys(services: Services) -> list[str]:
    """Return the access keys whose secrets this node cannot decrypt; none if the ledger is not readable now."""
    def is_unusable(row: Row) -> bool:
        with contextlib.suppress(errors.Refused):
            return not _decrypt(services, row)
        return True

    with contextlib.suppress(errors.Unready):
        rows = services.raft_node.read(lambda reader: reader.after(RowKey(KIND), _MAX_KEYS))
        return [row.row_key.key for row in rows if is_unusable(row)]
    return []


def reencrypted(services: Services, row: Row) -> Row:
    """Re-encrypt an access key from a backup for this cluster. Raises Refused if it is invalid or undecryptable."""
    value, name = json.loads(row.value or "{}"), row.row_key.key
    if value["role"] not in ROLES or not _ACCESS_KEY_RE.fullmatch(name):
        raise errors.Refused("its name or role is invalid")
    try:
        secret = _decrypt(services, row)
    except (errors.Refused, ValueError):
        raise errors.Refused(
            "its secret is encrypted with another cluster secret; add that one as the second line of this node's "
            "[cluster] secret_file for the import (a lone node's is the file own-secret), or make a new key"
        ) from None
    current = services.raft_node.read(lambda reader: reader.row(row.row_key))
    if current is not None:
        with contextlib.suppress(errors.Refused):
            if _decrypt(services, current) == secret:  # encrypting it again would make equal keys differ
                return row._replace(value=json.dumps({**value, "secret": json.loads(current.value or "{}")["secret"]}))
    return row._replace(value=json.dumps({**value, "secret": _encrypt(services, name, secret)}))


def _create(services: Services, request: dict[str, Any]) -> dict[str, Any]:
    role, bucket = request.get("role") or "store", request.get("bucket") or ""
    name = request.get("access_key") or "".join(
        secrets.choice(string.ascii_uppercase + string.digits) for _ in range(20)
    )
    secret = request.get("secret_key") or base64.b64encode(os.urandom(30)).decode()
    if role not in ROLES:
        raise errors.UsageError(f"{str(role)[:40]!r} is not a role; choose from: {', '.join(ROLES)}")
    if not isinstance(name, str) or not _ACCESS_KEY_RE.fullmatch(name):
        raise errors.UsageError("an access key must have 3 to 128 letters, digits, dots, hyphens and underscores")
    if not isinstance(secret, str) or not _SECRET_KEY_RE.fullmatch(secret):
        raise errors.UsageError("a secret key must have 8 to 128 visible ASCII characters")
    if not isinstance(bucket, str) or len(bucket) > 63:
        raise errors.UsageError("a bucket name can have at most 63 characters")
    value = {
        "role": role, "bucket": bucket, "at": time.time_ns() // 1_000_000, "secret": _encrypt(services, name, secret)
    }
    row_key = RowKey(KIND, "", name)
    services.raft_cluster.ensure_ledger()
    if services.proposer.commit(Txn(((row_key, json.dumps(value)),), ((row_key, ABSENT),))) == row_key:
        raise errors.Refused(f"there is an access key {name} already")
    return {"access_key": name, "secret_key": secret, "role": role, "bucket": bucket}


def _list(services: Services, request: dict[str, Any]) -> dict[str, Any]:
    services.proposer.refresh()
    rows = services.raft_node.read(lambda reader: reader.after(RowKey(KIND), _MAX_KEYS))
    return {"keys": list(map(_describe, rows))}


def _remove(services: Services, request: dict[str, Any]) -> dict[str, Any]:
    row_key = RowKey(KIND, "", str(request.get("access_key")))
    services.proposer.refresh()
    row = services.raft_node.read(lambda reader: reader.row(row_key))
    if row is None:
        raise errors.NotFound(f"there is no access key {row_key.key[:128]!r}")
    services.proposer.commit(Txn(((row_key, None),)))
    return _describe(row)


def _describe(row: Row) -> dict[str, Any]:
    value = json.loads(row.value or "{}")
    return {
        "access_key": row.row_key.key, "role": value["role"], "bucket": value["bucket"], "created": value["at"] / 1000,
    }


def _encrypt(services: Services, name: str, secret: str) -> str:
    """Encrypt a secret key. With an operator's own CA the members share no secret, so it is stored in plain text."""
    if not services.identity.encryption_keys:
        return PLAINTEXT_PREFIX + secret
    nonce = os.urandom(_NONCE_BYTES)
    ciphertext = AESGCM(services.identity.encryption_keys[0]).encrypt(nonce, secret.encode(), name.encode())
    return base64.b64encode(nonce + ciphertext).decode()


def _decrypt(services: Services, row: Row) -> str:
    text: str = json.loads(row.value or "{}")["secret"]
    if text.startswith(PLAINTEXT_PREFIX):
        return text.removeprefix(PLAINTEXT_PREFIX)
    data = base64.b64decode(text)
    for key in services.identity.encryption_keys:
        try:
            return AESGCM(key).decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], row.row_key.key.encode()).decode()
        except InvalidTag:
            continue
    raise errors.Refused(
        f"the access key {row.row_key.key} was made with a cluster secret that is not accepted any more: make another "
        "one"
    )
