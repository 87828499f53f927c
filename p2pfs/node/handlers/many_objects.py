"""Handles LISTOBJECTS and PUTOBJECTS, with which clients list and fill the folders of a bucket."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Iterator
from typing import Any

from p2pfs import errors
from p2pfs.core.buckets import seals
from p2pfs.core.buckets.names import check_text, split_name, version_name
from p2pfs.core.content_coding import redundancy_fields
from p2pfs.core.meta.ledger import Row, value_of
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.redundancy import Coding
from p2pfs.crypt.segments import KEY_BYTES
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.bucket_parity import bucket_policy
from p2pfs.node.handlers.link_and_snapshot import guess_headers
from p2pfs.node.handlers.read_encrypted import content_of
from p2pfs.node.handlers.read_requests import objects, send_rows
from p2pfs.node.handlers.services import Services
from p2pfs.node.handlers.small_objects import read_objects, store_contents
from p2pfs.node.handlers.write_encrypted import encrypt_small, new_seal


def list_objects(services: Services, session: Session, line: Line) -> None:
    """LISTOBJECTS: list the objects with a key prefix, optionally with older versions, or with their keys."""
    match request := wire.parse_json(session.body(), dict):
        case {"prefix": str(name), "versions": bool(with_versions)}:
            bucket, prefix = split_name(check_text(name))
        case _:
            raise errors.ProtocolError("LISTOBJECTS requires a prefix, and whether to include versions")
    backend = objects(services)
    rows = (backend.list_versions if with_versions else backend.list_objects)(bucket, prefix)
    send_rows(session, _describe(services, rows, with_keys=request.get("keys") is True))
    session.reply()


def _describe(services: Services, rows: Iterable[Row], with_keys: bool) -> Iterator[dict[str, Any]]:
    last_key = None
    unavailable: dict[str, str] = {}
    for row in rows:
        key, value = row.row_key.key, value_of(row)
        fields = {
            "name": key, "cid": value.get("cid"), "size": seals.plain_size(value), "created": value.get("at", 0) / 1000,
            "version": "null" if value.get("is_null") else f"{value.get('id', 0):016x}", "is_latest": key != last_key,
            "is_encrypted": "seal" in value,
        }
        if seal := value.get("seal"):
            ref = version_name(row.row_key.bucket, key, value.get("id", 0))
            fields |= {"encryption": seals.mode(seal), "ref": ref}
            if with_keys and seals.is_managed(seal):
                fields |= _content_or_error(services, value, unavailable)
        yield fields
        last_key = key


def _content_or_error(services: Services, value: dict[str, Any], unavailable: dict[str, str]) -> dict[str, Any]:
    """`unavailable` collects the errors by master key, so that the members are asked only once for each."""
    master = str(value["seal"].get("master"))
    if master not in unavailable:
        try:
            return {"content": content_of(services, value).to_wire()}
        except errors.Corrupt as error:
            return {"error": str(error)}
        except errors.Unready as error:
            unavailable[master] = str(error)
    return {"error": unavailable[master]}


def put_objects(services: Services, session: Session, line: Line) -> None:
    """PUTOBJECTS: store small contents as objects, sharing fsyncs and Raft rounds. After an error, some may exist."""
    backend, bucket = objects(services), line.args[0]
    with read_objects(services, session, line.length) as (keys, contents):
        if not all(isinstance(key, str) and key for key in keys) or not 0 < len(keys) == len(set(keys)):
            raise errors.ProtocolError("PUTOBJECTS requires distinct keys")
        if max(map(len, contents)) > wire.MAX_SMALL:
            raise errors.TooBig(f"an object of PUTOBJECTS may have up to {wire.MAX_SMALL} bytes")
        for key in keys:
            split_name(check_text(f"{bucket}/{key}"))
        settings = backend.bucket(bucket)
        services.replicated_catalog.check_space()
        policy = bucket_policy(services, bucket)
        redundancy = redundancy_fields(policy, Coding(policy) if policy.is_coded else None)
        values, object_keys, blocks = {}, {}, contents
        if seals.requires_encryption(value_of(settings)):
            object_keys = {key: os.urandom(KEY_BYTES) for key in keys}
            blocks = services.local.run(lambda: list(map(encrypt_small, object_keys.values(), contents)))
        for key, data, block, (cid, stored) in zip(
            keys, contents, blocks, store_contents(services, blocks, policy.replicas), strict=True
        ):
            if isinstance(stored, errors.P2pfsError):
                raise stored
            values[key] = {
                "cid": str(cid), "size": len(block), "blocks": 1, **redundancy, "headers": guess_headers(key),
                "etag": hashlib.md5(data, usedforsecurity=False).hexdigest(),
            }
            if object_keys:
                values[key]["seal"] = new_seal(services, settings, object_keys[key], len(data))
    backend.put_all(bucket, values)
    session.reply()
