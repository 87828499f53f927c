"""Handles FOLDER, with which a mount lists pins and objects. Unlike BROWSE, it shows no more than a reader may see."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from p2pfs.buckets.bucket_objects import listed_objects
from p2pfs.buckets.folder_pages import FolderRequest
from p2pfs.buckets.folder_scan import MAX_BATCH, PAGE_BYTES, position_after, walk
from p2pfs.buckets.rows import OBJECT, VERSION
from p2pfs.ledger.rows import MIN_VERSION, Row, RowKey
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.net.server import Session
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

Item = TypeVar("Item")
Fields = dict[str, Any]


def folder(services: Services, session: Session, line: Line) -> None:
    """FOLDER: return a page of a folder."""
    request = wire.decode_body(FolderRequest, session.body())
    entries = (_objects if request.bucket else _pins)(services, request)
    is_last = len(entries) < request.limit
    while len(entries) > 1 and len(wire.dump_json(entries)) > PAGE_BYTES:
        entries, is_last = entries[: len(entries) // 2], False
    following = None if is_last else position_after(entries[-1]["name"], "is_folder" in entries[-1])
    session.reply(wire.dump_json({"entries": [it for it in entries if "is_gone" not in it], "next": following}))


def _scan(
    request: FolderRequest, read: Callable[[str, int], Sequence[Item]], name_of: Callable[[Item], str]
) -> list[tuple[Fields, Item | None]]:
    found = list(itertools.islice(walk(
        read, name_of, lambda used: min(MAX_BATCH, request.limit, 4 * used or 16),
        prefix=request.folder + request.begins, start=request.start, delimiter="/", offset=len(request.folder),
    ), request.limit))
    listed = {name for name, _ in found}

    def fields(name: str, is_folder: bool) -> Fields:
        if is_folder:
            return {"name": name, "is_folder": True}
        subfolder = f"{name}/"
        is_beyond = subfolder > found[-1][0] and any(name_of(it).startswith(subfolder) for it in read(subfolder, 1))
        return {"name": name, "has_folder": True} if is_beyond or subfolder in listed else {"name": name}

    return [(fields(name, item is None), item) for name, item in found]


def _pins(services: Services, request: FolderRequest) -> list[Fields]:
    catalog = services.replicated_catalog.catalog

    def describe(name: str) -> Fields:
        pin = catalog.find_name(name) if name else None
        return {"cid": str(pin.cid), "size": pin.size, "created": pin.created} if pin else {"is_gone": True}

    def read() -> list[Fields]:
        found = _scan(request, lambda start, count: catalog.names_from(start, count, is_removed=False), str)
        return [fields if name is None else fields | describe(name) for fields, name in found]

    if request.is_lookup:
        _require_certainty(services, request.start)
    return services.replicated_catalog.run(read)


def _require_certainty(services: Services, name: str) -> None:
    """Raise Unavailable if this node knows no such pin or folder, but absent members may."""
    catalog, quorum = services.replicated_catalog.catalog, services.config.cluster.write_quorum

    def is_known() -> bool:
        below = catalog.names_from(f"{name}/", 1, is_removed=False)
        return bool(catalog.find_name(name)) or any(it.startswith(f"{name}/") for it in below)

    # Programs probe many names that do not exist, so the others are asked only if there is reason for doubt.
    if services.anti_entropy.missing_witnesses(quorum) and not services.replicated_catalog.run(is_known):
        services.anti_entropy.catch_up()
        services.anti_entropy.require_witnesses(quorum)


def _objects(services: Services, request: FolderRequest) -> list[Fields]:
    kinds = (OBJECT, VERSION) if request.with_deleted else (OBJECT,)

    def scan(reader: LedgerReader) -> list[tuple[Fields, Row | None]]:
        def read(start: str, count: int) -> list[Row]:
            pages = (reader.after(RowKey(kind, request.bucket, start, MIN_VERSION), count) for kind in kinds)
            return sorted(itertools.chain(*pages), key=_key)[:count]

        with reader.read_transaction():
            return _scan(request, read, _key)

    services.objects.bucket(request.bucket)  # this also brings the replica up to date
    found = services.raft_node.read(scan)
    rows = services.stripes.loader.reads.noting(row for _, row in found if row)
    objects = listed_objects(services.master_keys, rows, not request.with_deleted)
    return [fields if row is None else fields | next(objects) for fields, row in found]


def _key(row: Row) -> str:
    return row.row_key.key
