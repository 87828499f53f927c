"""Handles LISTOBJECTS and PUTOBJECTS, with which clients list and fill the folders of a bucket."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from typing import Any

from p2pfs import errors
from p2pfs.core.content_coding import redundancy_fields
from p2pfs.core.meta import buckets
from p2pfs.core.meta.ledger import Row
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.redundancy import Coding
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.bucket_parity import bucket_policy
from p2pfs.node.handlers.link_and_snapshot import guess_headers
from p2pfs.node.handlers.read_requests import objects, send_rows
from p2pfs.node.handlers.services import Services
from p2pfs.node.handlers.small_objects import read_objects, store_contents


def list_objects(services: Services, session: Session, line: Line) -> None:
    """LISTOBJECTS: list the objects with a key prefix, optionally with older versions and delete markers."""
    match wire.parse_json(session.body(), dict):
        case {"prefix": str(name), "versions": bool(with_versions)}:
            bucket, prefix = buckets.split_name(buckets.check_text(name))
        case _:
            raise errors.ProtocolError("LISTOBJECTS requires a prefix, and whether to include versions")
    backend = objects(services)
    send_rows(session, _describe((backend.list_versions if with_versions else backend.list_objects)(bucket, prefix)))
    session.reply()


def _describe(rows: Iterable[Row]) -> Iterator[dict[str, Any]]:
    last_key = None
    for row in rows:
        key, value = row.row_key.key, buckets.value_of(row)
        yield {
            "name": key, "cid": value.get("cid"), "size": value.get("size", 0), "created": value.get("at", 0) / 1000,
            "version": "null" if value.get("is_null") else f"{value.get('id', 0):016x}", "is_latest": key != last_key,
            "is_encrypted": "seal" in value,
        }
        last_key = key


def put_objects(services: Services, session: Session, line: Line) -> None:
    """PUTOBJECTS: store small contents as objects, sharing fsyncs and Raft rounds. After an error, some may exist."""
    backend, bucket = objects(services), line.args[0]
    with read_objects(services, session, line.length) as (keys, contents):
        if not all(isinstance(key, str) and key for key in keys) or not 0 < len(keys) == len(set(keys)):
            raise errors.ProtocolError("PUTOBJECTS requires distinct keys")
        if max(map(len, contents)) > wire.MAX_SMALL:
            raise errors.TooBig(f"an object of PUTOBJECTS may have up to {wire.MAX_SMALL} bytes")
        for key in keys:
            buckets.split_name(buckets.check_text(f"{bucket}/{key}"))
        backend.bucket(bucket)
        services.replicated_catalog.check_space()
        policy = bucket_policy(services, bucket)
        redundancy = redundancy_fields(policy, Coding(policy) if policy.is_coded else None)
        values = {}
        for key, data, (cid, stored) in zip(
            keys, contents, store_contents(services, contents, policy.replicas), strict=True
        ):
            if isinstance(stored, errors.P2pfsError):
                raise stored
            values[key] = {
                "cid": str(cid), "size": len(data), "blocks": 1, **redundancy, "headers": guess_headers(key),
                "etag": hashlib.md5(data, usedforsecurity=False).hexdigest(),
            }
    backend.put_all(bucket, values)
    session.reply()
