"""Handles LISTOBJECTS, with which clients list the folders of a bucket."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from p2pfs import errors
from p2pfs.core.buckets import seals
from p2pfs.core.buckets.names import check_text, split_name, version_name
from p2pfs.core.meta.ledger import Row, value_of
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.handler_session import Session
from p2pfs.node.buckets.encryption import content_of
from p2pfs.node.handlers.responses import send_rows
from p2pfs.node.services import Services, objects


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
            return {"content": content_of(services.master_keys, value).to_wire()}
        except errors.Corrupt as error:
            return {"error": str(error)}
        except errors.Unready as error:
            unavailable[master] = str(error)
    return {"error": unavailable[master]}
