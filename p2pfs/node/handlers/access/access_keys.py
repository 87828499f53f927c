"""Handles KEYS and SIGNER, which manage S3 access keys and give them to gateways."""

from __future__ import annotations

import base64
import itertools
import os
import secrets
import string
from typing import Any

from p2pfs import errors
from p2pfs.access import sessions
from p2pfs.access.access_keys import PAGE_ROWS, last_use_ms, replacement
from p2pfs.access.key_format import KEY, REGION, RESTRICTED_KEY
from p2pfs.access.key_rows import check_credentials, checked_fields, key_row
from p2pfs.access.revocations import access_key_id
from p2pfs.ledger.rows import Row, RowKey, value_of
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.requests import check_role
from p2pfs.node.services import Services, authorities_for, gateway_url
from p2pfs.protocol import wire
from p2pfs.protocol.rights import KEY_ROLES
from p2pfs.protocol.wire import Line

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
    """SIGNER: return an access key's permissions and secret to a gateway, which checks the signature and the expiry.

    With `login`, a console's session of that key, it fails after a logout.
    """
    request = wire.parse_json(session.body(), dict)
    row = services.access_keys.find(str(request.get("access_key")))
    if row.row_key.kind == RESTRICTED_KEY and not request.get("restricted"):  # a gateway process after a downgrade
        raise errors.NotFound(f"the access key {row.row_key.key} has a prefix or the role backup")
    if (login := request.get("login")) is not None and _is_logged_out(services, str(login)):
        raise errors.IdentityRefused("this login has ended; log in again")
    used_ms, secret, value = services.access_keys.last_use_of(row), services.access_keys.decrypt(row), value_of(row)
    if services.is_key_replaced and services.is_key_replaced(services.config, row.row_key.key, secret):
        raise errors.Refused(f"the access key {row.row_key.key} was replaced in the node's environment")
    session.reply(wire.dump_json({
        **_describe(row, used_ms), "secret_key": secret, "is_use_due": services.access_keys.is_use_due(used_ms),
        "session_key": services.access_keys.session_key(row).hex(),
        "id": access_key_id(row), "is_confined": value.get("confined_until", 0) > (services.clock.confirmed_ms() or 0),
    }))


def _is_logged_out(services: Services, cookie: str) -> bool:
    return services.revoker.is_logged_out(cookie, sessions.parse(cookie)[0].expires)


def _create(services: Services, request: dict[str, Any]) -> dict[str, Any]:
    role = check_role(request.get("role") or "store", KEY_ROLES)
    name = request.get("access_key") or "".join(
        secrets.choice(string.ascii_uppercase + string.digits) for _ in range(20)
    )
    secret = request.get("secret_key") or base64.b64encode(os.urandom(30)).decode()
    check_credentials(name, secret)
    now_ms, encrypted = services.clock.object_stamp_ms(), services.access_keys.encrypt(name, secret)
    value = {"role": role, **checked_fields(request), "at": now_ms, "secret": encrypted}
    if (lifetime_s := request.get("expires_s")) is not None:
        if type(lifetime_s) not in (int, float) or not 1 <= lifetime_s <= _MAX_LIFETIME_S:
            raise errors.UsageError("a key's lifetime must be from a second to 100 years")
        value["expires"] = now_ms + int(lifetime_s * 1000)
    row = key_row(name, value)
    services.raft_cluster.ensure_ledger()
    old = services.access_keys.stored(name)
    is_taken = old is not None and services.access_keys.unrevoked([old])
    if is_taken or isinstance(services.proposer.commit(replacement(name, old, row)), RowKey):
        raise errors.Refused(f"there is an access key {name} already; to replace it, remove it first")
    return {
        **_describe(row, None), "secret_key": secret, "endpoint": _endpoint(services), "region": REGION,
        "ca": authorities_for(services, services.s3_gateway),
    }


def _list(services: Services, request: dict[str, Any]) -> dict[str, Any]:
    """Return a page of keys. If more may follow, `next` is the `after` of the next request."""
    services.proposer.refresh()
    rows = services.access_keys.rows_after(str(request.get("after", "")))
    uses = services.raft_node.read(lambda reader: [last_use_ms(reader, it) for it in rows])
    described = list(map(_describe, rows, uses))
    sizes = itertools.accumulate(len(wire.dump_json(it)) for it in described)
    page = [it for it, size in zip(described, sizes, strict=True) if size < wire.MAX_MESSAGE]
    is_last = len(page) == len(rows) < PAGE_ROWS
    names = {row.row_key.key for row in services.access_keys.unrevoked(rows)}
    live = [it for it in page if it["access_key"] in names]
    return {"keys": live, "endpoint": _endpoint(services), "next": "" if is_last else page[-1]["access_key"]}


def _remove(services: Services, request: dict[str, Any]) -> dict[str, Any]:
    row = services.access_keys.find(str(request.get("access_key")))
    name, used_ms = row.row_key.key, services.access_keys.last_use_of(row)
    # An older version may have left a row of another kind, which must not stop the removal.
    change = replacement(name, row, None)._replace(seen=((row.row_key, row.seq),))
    if isinstance(services.proposer.commit(change), RowKey):
        raise errors.Refused(f"the access key {name} was changed or removed meanwhile; try again")
    services.revoker.finish_keys([access_key_id(row)])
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
