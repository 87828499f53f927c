"""Handles KEYS and SIGNER, which manage S3 access keys and give them to gateways."""

from __future__ import annotations

import base64
import itertools
import json
import os
import secrets
import string
from typing import Any

from p2pfs import errors
from p2pfs.core.auth import sessions
from p2pfs.core.auth.key_format import ACCESS_KEY, ACCESS_KEY_RULE, REGION, SECRET_KEY, SECRET_KEY_RULE
from p2pfs.core.auth.rights import KEY_ROLES
from p2pfs.core.buckets.names import SCHEME, is_bucket_name
from p2pfs.core.ledger_merge import KEY, LIMITED_KEY, RESTRICTED_KEY, is_restricted
from p2pfs.core.meta.ledger import ABSENT, MAX_KEY_BYTES, Row, RowKey, Txn, value_of
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.requests import check_role
from p2pfs.node.keys.access_keys import PAGE_ROWS, last_use_ms, row_keys, use_row_key
from p2pfs.node.services import Services, gateway_url

_MAX_BUCKETS = 50
_MAX_NAME_CHARS = 100
_MAX_LIFETIME_S = 36500 * 24 * 3600


def keys(services: Services, session: Session, line: Line) -> None:
    """KEYS: create, list or remove access keys, or record a use.

    `create` and `create-restricted` are `new` under names that the versions which would ignore a limit refuse.
    """
    request = wire.parse_json(session.body(), dict)
    action = {
        "new": _create, "create": _create, "create-restricted": _create,
        "list": _list, "remove": _remove, "used": _used,
    }.get(str(request.get("do")))
    if action is None:
        raise errors.ProtocolError("the KEYS action must be new, create, create-restricted, list, remove or used")
    session.reply(wire.dump_json(action(services, request)))


def signer(services: Services, session: Session, line: Line) -> None:
    """SIGNER: return an access key's permissions and secret to a gateway, which checks the signature and the expiry."""
    request = wire.parse_json(session.body(), dict)
    row = services.access_keys.find(str(request.get("access_key")))
    if row.row_key.kind == RESTRICTED_KEY and not request.get("restricted"):  # a gateway process after a downgrade
        raise errors.NotFound(f"the access key {row.row_key.key} has a prefix or the role backup")
    used_ms, secret, value = services.access_keys.last_use_of(row), services.access_keys.decrypt(row), value_of(row)
    session.reply(wire.dump_json({
        **_describe(row, used_ms), "secret_key": secret, "is_use_due": services.access_keys.is_use_due(used_ms),
        "session_key": sessions.derive_key(secret, value["secret"], value["at"]).hex(),
    }))


def _create(services: Services, request: dict[str, Any]) -> dict[str, Any]:
    role, label = check_role(request.get("role") or "store", KEY_ROLES), request.get("name") or ""
    name = request.get("access_key") or "".join(
        secrets.choice(string.ascii_uppercase + string.digits) for _ in range(20)
    )
    secret = request.get("secret_key") or base64.b64encode(os.urandom(30)).decode()
    if not isinstance(name, str) or not ACCESS_KEY.fullmatch(name):
        raise errors.UsageError(ACCESS_KEY_RULE)
    if not isinstance(secret, str) or not SECRET_KEY.fullmatch(secret):
        raise errors.UsageError(SECRET_KEY_RULE)
    if not isinstance(label, str) or len(label) > _MAX_NAME_CHARS or not label.isprintable():
        raise errors.UsageError(f"the name of a key can have up to {_MAX_NAME_CHARS} printable characters")
    buckets, now_ms = _parse_buckets(request.get("bucket") or ""), services.clock.object_stamp_ms()
    encrypted = services.access_keys.encrypt(name, secret)
    value = {"role": role, "bucket": ",".join(buckets), "at": now_ms, "secret": encrypted}
    if label:
        value["name"] = label
    if (prefix := request.get("prefix")) is not None:
        value["prefix"] = _parse_prefix(prefix, buckets)
    if (lifetime_s := request.get("expires_s")) is not None:
        if type(lifetime_s) not in (int, float) or not 1 <= lifetime_s <= _MAX_LIFETIME_S:
            raise errors.UsageError("a key's lifetime must be from a second to 100 years")
        value["expires"] = now_ms + int(lifetime_s * 1000)
    kind = RESTRICTED_KEY if is_restricted(value) else LIMITED_KEY if "expires" in value or len(buckets) > 1 else KEY
    row = Row(RowKey(kind, "", name), 0, json.dumps(value))
    services.raft_cluster.ensure_ledger()
    change = Txn(((row.row_key, row.value),), tuple((it, ABSENT) for it in row_keys(name)))
    if isinstance(services.proposer.commit(change), RowKey):
        raise errors.Refused(f"there is an access key {name} already; to replace it, remove it first")
    return {**_describe(row, None), "secret_key": secret, "endpoint": _endpoint(services), "region": REGION}


def _parse_buckets(text: object) -> list[str]:
    """Parse bucket names that are separated by commas or spaces. Only "" means all buckets. Raises UsageError."""
    if not isinstance(text, str):
        raise errors.ProtocolError("bucket must be a string")
    names = sorted({it.removeprefix(SCHEME).rstrip("/") for it in text.replace(",", " ").split()})
    for name in names or ([text] if text else []):
        if not is_bucket_name(name):
            raise errors.UsageError(
                f"{name[:70]!r} is not a bucket name (3 to 63 lowercase letters, digits, hyphens and dots); "
                "give whole buckets, such as photos,backups, and a prefix apart from them"
            )
    if len(names) > _MAX_BUCKETS:
        raise errors.UsageError(f"a key can be limited to at most {_MAX_BUCKETS} buckets")
    return names


def _parse_prefix(text: object, buckets: list[str]) -> str:
    """Return a prefix with a final slash, so that `app` does not include `app2/`. Raises UsageError."""
    if not isinstance(text, str):
        raise errors.ProtocolError("prefix must be a string")
    if not buckets:
        raise errors.UsageError("a key with a prefix needs one or more buckets")
    prefix = text.removesuffix("/") + "/"
    if prefix.startswith(("/", SCHEME)) or "*" in prefix or text != text.strip() or not prefix.isprintable():
        raise errors.UsageError(
            f"{text[:70]!r} is not a prefix; give a folder such as logs/loki/, without the bucket, a leading slash or *"
        )
    if len(prefix.encode()) >= MAX_KEY_BYTES:
        raise errors.UsageError(f"a prefix must be shorter than {MAX_KEY_BYTES} bytes")
    return prefix


def _list(services: Services, request: dict[str, Any]) -> dict[str, Any]:
    """Return a page of keys. If more may follow, `next` is the `after` of the next request."""
    services.proposer.refresh()
    rows = services.access_keys.rows_after(str(request.get("after", "")))
    uses = services.raft_node.read(lambda reader: [last_use_ms(reader, it) for it in rows])
    described = list(map(_describe, rows, uses))
    sizes = itertools.accumulate(len(wire.dump_json(it)) for it in described)
    page = [it for it, size in zip(described, sizes, strict=True) if size < wire.MAX_MESSAGE]
    is_last = len(page) == len(rows) < PAGE_ROWS
    return {"keys": page, "endpoint": _endpoint(services), "next": "" if is_last else page[-1]["access_key"]}


def _remove(services: Services, request: dict[str, Any]) -> dict[str, Any]:
    row = services.access_keys.find(str(request.get("access_key")))
    name, used_ms = row.row_key.key, services.access_keys.last_use_of(row)
    services.proposer.commit(Txn(tuple((it, None) for it in (*row_keys(name), use_row_key(name)))))
    return _describe(row, used_ms)


def _used(services: Services, request: dict[str, Any]) -> dict[str, Any]:
    services.access_keys.record_use(services.access_keys.find(str(request.get("access_key"))))
    return {}


def _endpoint(services: Services) -> str:
    return gateway_url(services, services.s3_gateway).rstrip("/")


def _describe(row: Row, used_ms: int | None) -> dict[str, Any]:
    value = value_of(row)
    # Older versions stored any text as the one bucket. With a comma it granted nothing, and that must not change.
    buckets = [value["bucket"]] if row.row_key.kind == KEY else value["bucket"].split(",")
    return {
        "access_key": row.row_key.key, "role": value["role"], "bucket": value["bucket"], "created": value["at"] / 1000,
        "name": value.get("name", ""), "buckets": buckets if value["bucket"] else [],
        "expires": value["expires"] / 1000 if "expires" in value else None,
        "prefix": value.get("prefix", ""), "last_used": None if used_ms is None else used_ms / 1000,
    }
