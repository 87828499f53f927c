"""Handles BROWSE, which lists pins or the objects of a bucket as folders."""

from __future__ import annotations

import functools
from typing import Annotated, Any, Literal, NamedTuple

import xxhash

from p2pfs.buckets.folder_scan import Entry, Scan, scan_folder
from p2pfs.buckets.names import is_utf8
from p2pfs.buckets.rows import OBJECT, VERSION, object_of
from p2pfs.catalog.pins import MAX_VERSIONS, Pin
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import INLINE, decode, satisfies
from p2pfs.ledger.rows import MIN_VERSION, RowKey
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.net.server import Session
from p2pfs.node.pins.listing import MAX_PINS, grace_start_ms, local_type, restorable_until
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

ROW_KINDS = {"live": (OBJECT,), "removed": (VERSION,), "any": (OBJECT, VERSION)}
"""For each `state`, the ledger rows in which its keys are found."""
Page = tuple[list[Entry], str | None]
_Scan = Annotated[Scan, INLINE, satisfies(lambda it: 1 <= it.limit <= MAX_PINS, f"limited to 1 to {MAX_PINS} entries")]


class _Request(NamedTuple):
    scan: _Scan
    bucket: str
    state: Literal["live", "removed", "any"]


def browse(services: Services, session: Session, line: Line) -> None:
    """BROWSE: return a page of this node's replica, one pin, or for `{}` a stamp that changes with every row."""
    fields = wire.parse_json(session.body(), dict)
    if not fields:
        session.reply(wire.dump_json({"stamp": _stamp(services)}))
        return
    match fields:
        case {"name": str(name), "cid": str(cid)} if len(fields) == 2:
            session.reply(wire.dump_json({"pin": _one_pin(services, name, CID.parse(cid))}))
            return
    if not all(is_utf8(it) for it in fields.values() if isinstance(it, str)):
        session.reply(wire.dump_json({"entries": [], "next": None}))  # every name is valid UTF-8
        return
    scan, bucket, state = decode(_Request, fields, strict=True)
    if bucket:
        entries, position = services.raft_node.read(lambda reader: _objects(reader, bucket, state, scan))
        services.stripes.loader.reads.note_rows(it.get("value") for it in entries)
    else:
        entries, position = _pins(services, state == "removed", scan)
    session.reply(wire.dump_json({"entries": entries, "next": position}))


def _stamp(services: Services) -> str:
    catalog = services.replicated_catalog.catalog
    state = services.replicated_catalog.run(lambda: (catalog.digests(), catalog.counts()))
    return xxhash.xxh3_64_hexdigest(repr((state, services.raft_node.applied.seq)).encode())


def _pins(services: Services, is_removed: bool, scan: Scan) -> Page:
    run, catalog = services.replicated_catalog.run, services.replicated_catalog.catalog
    since_ms = grace_start_ms(services) if is_removed else None

    def describe(name: str) -> Entry | None:
        found = catalog.newest_version(name, since_ms)
        return found and {"pin": found[0], "versions": found[1]}

    def read() -> Page:
        page = scan_folder(scan, functools.partial(catalog.names_from, is_removed=is_removed), describe)
        for entry in page[0]:
            if "pin" not in entry:
                entry["same_name"] = catalog.find_name(entry["key"][:-1])
        return page

    entries, position = run(read)
    listed: list[dict[str, Any]] = []
    for entry in entries:
        if pin := entry.pop("pin", None):
            listed.append(entry | _pin_fields(services, pin))
        elif (other := entry.pop("same_name")) is None or local_type(services, other) != "directory":
            listed.append(entry)  # otherwise the pinned directory already stands for this subfolder
    return listed, position


def _one_pin(services: Services, name: str, cid: CID) -> dict[str, Any] | None:
    """Return the pin with exactly this name and root, if it is live or can be restored."""
    catalog = services.replicated_catalog
    pin = catalog.run(catalog.catalog.record, (cid, name)) if is_utf8(name) else None
    if pin is None or (pin.removed and pin.removed_ms < grace_start_ms(services)):
        return None
    return _pin_fields(services, pin)


def _pin_fields(services: Services, pin: Pin) -> dict[str, Any]:
    return restorable_until(services, pin) | {
        "cid": str(pin.cid), "size": pin.size, "created": pin.created, "type": local_type(services, pin),
    }


def _objects(reader: LedgerReader, bucket: str, state: str, scan: Scan) -> Page:
    def keys_from(start: str, count: int) -> list[str]:
        pages = (reader.wire_after(RowKey(kind, bucket, start, MIN_VERSION), count) for kind in ROW_KINDS[state])
        return sorted(row[2] for page in pages for row in page)[:count]

    def describe(key: str) -> Entry | None:
        current = reader.row(RowKey(OBJECT, bucket, key))
        if current is not None and state == "removed":
            return None
        older = reader.after(RowKey(VERSION, bucket, key, MIN_VERSION), MAX_VERSIONS, key + "\0") if has_older else []
        versions = [*([current] if current else []), *(row for row in older if object_of(row).cid)]
        shown = versions or (older if state == "any" else [])
        return {"value": shown[0].value, "versions": min(len(versions), MAX_VERSIONS)} if shown else None

    with reader.read_transaction():
        has_older = reader.usage(VERSION, bucket).rows > 0
        return scan_folder(scan, keys_from, describe)
