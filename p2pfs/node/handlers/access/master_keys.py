"""Handles KMS, by which administrators and gateways manage and use master keys, and KEYRING, between members."""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Callable, Mapping
from typing import Annotated, Any, NamedTuple

from p2pfs import errors
from p2pfs.backup.ledger_merge import Scope
from p2pfs.buckets.master_keys import key_text, wrapping
from p2pfs.buckets.master_keys.keyring import KeyringState, Keys
from p2pfs.buckets.master_keys.master_key_status import exportable_keys, holders, mark_exported, warnings
from p2pfs.buckets.master_keys.master_key_worker import erase_time_s, find_uses
from p2pfs.buckets.master_keys.registry import Registry, Version
from p2pfs.content.progress import Work, report_progress
from p2pfs.formats.json_records import at_most
from p2pfs.ledger.rows import Txn
from p2pfs.net.handler_session import Session
from p2pfs.node.recovery.lost_bindings import rebind
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

log = logging.getLogger(__name__)

Fields = dict[str, Any]
_SLOW = "import", "remove", "rebind"


def _parse_recovery_key(text: object) -> bytes:
    if not re.fullmatch("[0-9a-f]{64}", str(text)):
        raise errors.ProtocolError("a recovery key has 64 hex digits")
    return bytes.fromhex(str(text))


_RecoveryKey = Annotated[Any, _parse_recovery_key]


class _Request(NamedTuple):
    do: str = ""
    name: str = ""
    version: int | None = None
    keys: Keys = ()
    want: tuple[str, ...] = ()
    fingerprints: tuple[str, ...] = ()
    recovery_keys: Annotated[tuple[_RecoveryKey, ...], at_most(256)] = ()


def keyring(services: Services, session: Session, line: Line) -> None:
    """KEYRING: save the master keys that a member sends, or return those that it wants."""
    request = wire.decode_body(_Request, session.body())
    session.reply(services.master_keys.keyring.handle(request.keys, request.want).to_wire())


def kms(services: Services, session: Session, line: Line) -> None:
    """KMS: run one action on master keys. Those that may take long send empty progress records."""
    request = wire.decode_body(_Request, session.body())
    if (do := request.do) not in _ACTIONS:
        raise errors.ProtocolError(f"the KMS action must be one of {', '.join(_ACTIONS)}")
    with report_progress(session, dict, Work().fail) if do in _SLOW else contextlib.nullcontext():
        response = _ACTIONS[do](services, request)
    session.reply(wire.dump_json(response))


def _current(services: Services, request: _Request) -> Fields:
    services.proposer.refresh()
    return {"material": services.master_keys.current(wrapping.key_name(request.name)).material.hex()}


def _material(services: Services, request: _Request) -> Fields:
    fingerprint = wrapping.master_of({"master": request.name})
    return {"material": services.master_keys.key(fingerprint).material.hex()}


def _new(services: Services, request: _Request) -> Fields:
    material = next((key.material for key in request.keys), None)
    return _listing(services, [services.master_keys.create(wrapping.key_name(request.name), material)])


def _rotate(services: Services, request: _Request) -> Fields:
    return _listing(services, [services.master_keys.rotate(wrapping.key_name(request.name))])


def _list(services: Services, request: _Request) -> Fields:
    return _listing(services, services.master_keys.fresh_registry().kept())


def _export(services: Services, request: _Request) -> Fields:
    keys, missing = exportable_keys(services.master_keys)
    log.info("exporting the master keys", extra={"versions": len(keys)})
    return {"keys": key_text.encode(keys).decode(), "missing": missing}


def _mark_exported(services: Services, request: _Request) -> Fields:
    mark_exported(services.master_keys, set(request.fingerprints))
    return {}


def _import(services: Services, request: _Request) -> Fields:
    services.ledger.prepare_import()  # after the loss of the ledger, the keys come before the backup
    keys, given = services.master_keys, {key.fingerprint for key in request.keys}
    registry = keys.fresh_registry()
    in_escrow = {it.fingerprint for it in (*registry.foreign.values(), *registry.in_use())} - given
    later = keys.opened(in_escrow, request.recovery_keys) if request.recovery_keys else []
    added = keys.add([*request.keys, *later], is_exported=False)  # a key's last version becomes the current one
    mark_exported(keys, given)
    added = [keys.registry().versions[it.fingerprint] for it in added]
    return _listing(services, added)


def _remove(services: Services, request: _Request) -> Fields:
    """Mark a key, or one earlier version, as removed. A row that is written meanwhile prevents the erasure later."""
    keys, name, number = services.master_keys, wrapping.key_name(request.name), request.version
    before = keys.fresh_registry()
    named = before.existing(name)
    versions = [it for it in before.in_use(name) if number in (None, it.number)]
    if not versions:
        raise errors.NotFound(f"the master key {name} has no version {number}")
    if number is not None and versions[0].fingerprint == named.current:
        raise errors.Refused(f"{versions[0].label} is the current one; rotate the key first, or remove all of it")
    uses = find_uses(services.master_keys)
    if number is None and (buckets := uses.buckets.get(name)):
        raise errors.Refused(f"the bucket {buckets[0]} encrypts with {name} by default; change that first")
    if count := sum(uses.rows[it.fingerprint] for it in versions):
        advice = "delete them first" if number is None else f"`p2pfs-cli s3 kms rotate --wait {name}` rewraps them"
        raise errors.Refused(f"it is used by {count} of the objects, versions, uploads and conflicts; {advice}")
    removed = [it._replace(removed_at=services.clock.object_stamp_ms()) for it in versions]

    def plan(registry: Registry) -> Txn | None:
        now = registry.named(name)
        if now.current != named.current or len(registry.in_use(name)) > len(before.in_use(name)):
            raise errors.Refused(f"the master key {name} was changed meanwhile; try again")
        return (now._replace(current="", is_rewrapping=False) if number is None else now).change(*removed)

    keys.change(plan)
    log.warning("removed the master key %s", name if number is None else removed[0].label)
    return _listing(services, removed)


def _rebind(services: Services, request: _Request) -> Fields:
    if not (scope := Scope.parse(request.name)).bucket:
        raise errors.UsageError("name the objects as s3://BUCKET/KEY, or with a prefix of their keys")
    return rebind(services, scope)


def _listing(services: Services, versions: list[Version]) -> Fields:
    registry, states = services.master_keys.registry(), {}
    if registry.versions:
        states = services.master_keys.keyring.share()
    return {
        "versions": [_describe(services, registry, it, states) for it in versions],
        "warnings": list(warnings(services.master_keys, registry, states)),
    }


def _describe(services: Services, registry: Registry, version: Version, states: Mapping[str, KeyringState]) -> Fields:
    named = registry.named(version.name)
    earlier = "rewrapping" if named.is_rewrapping else "earlier"
    return {
        "name": version.name, "version": version.number, "fingerprint": version.fingerprint,
        "state": "removed" if version.removed_at else "current" if named.current == version.fingerprint else earlier,
        "created": version.at / 1000, "is_exported": version.is_exported,
        "members": sorted(map(services.cluster.name_of, holders(version, states))),
        "erased_after": erase_time_s(services.master_keys, version) if version.removed_at else None,
    }


_ACTIONS: dict[str, Callable[[Services, _Request], Fields]] = {
    "current": _current, "material": _material, "new": _new, "list": _list, "rotate": _rotate, "export": _export,
    "exported": _mark_exported, "import": _import, "remove": _remove, "rebind": _rebind,
}
