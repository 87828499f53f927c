"""Handles RESOLVE, STAT, LIST, EXPLAIN and NOTES, which describe stored content."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

from p2pfs import errors
from p2pfs.buckets import encryption
from p2pfs.buckets.names import SCHEME, split_name
from p2pfs.buckets.rows import object_of
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.tree_size import content_size
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import RAW
from p2pfs.local.gitignore import decode_path
from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import find, find_plain
from p2pfs.node.handlers.responses import send_rows
from p2pfs.node.pins.resolve_ref import ResolvedRef, Resolver
from p2pfs.node.services import Services
from p2pfs.node.status.explain import ExplainReport, protection_of
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line


def stat_object(services: Services, session: Session, line: Line) -> None:
    """STATOBJECT: like STAT, for a caller who knows that the CID of an encrypted object gives ciphertext."""
    resolved = find(services, line)
    row = describe(services, resolved)
    if (obj := resolved.encrypted) is not None:
        row |= {"size": obj.length, "total_size": obj.length, "encryption": encryption.mode(obj.encryption)}
    session.reply(wire.dump_json(row))


def resolve_ref(services: Services, session: Session, line: Line) -> None:
    """RESOLVE: resolve a REF, reading only the blocks along its path. A small file's content is sent inline."""
    services.paced_buffers.refuse_overload()  # a gateway resolves before it starts its response
    resolved = find_plain(services, line)
    if resolved.cid.codec == RAW:
        with services.paced_buffers.share_for(session.quota_key).buffer() as view:
            size = services.reader.block(resolved.cid, view)
            small = bytes(view[:size]) if size <= wire.MAX_SMALL else None
        if small is not None:
            session.part(small)
        entry: dict[str, Any] = {"type": "file", "size": size}
    else:
        entry = services.reader.entry(resolved.cid)
    if resolved.row_key is not None:
        entry = {**entry, "is_object": True}
    trail = [str(cid) for cid in resolved.trail]
    session.reply(wire.dump_json({"cid": str(resolved.cid), **entry, "trail": trail}))


def list_entries(services: Services, session: Session, line: Line) -> None:
    """LIST: list a directory's entries, a bucket's objects under a key prefix, or, for `s3://`, all buckets."""
    send_rows(session, _entries(services, line))
    session.reply()


def _entries(services: Services, line: Line) -> Iterable[dict[str, Any]]:
    ref, backend = line.args[0], services.objects
    if ref == SCHEME:
        return backend.buckets()
    if ref.startswith(SCHEME):
        try:
            backend.bucket(split_name(ref)[0])
        except (errors.NotFound, errors.Unready) as error:
            return services.reader.entries(Resolver(services).pin_without_bucket(ref, error).cid)
    else:
        try:
            return services.reader.entries(find(services, line).cid)
        except (errors.NotFound, errors.Unavailable):
            if not backend.has_bucket(split_name(ref)[0]):
                raise
    objects = map(object_of, backend.list_objects(*split_name(ref)))
    return ({"name": it.key, "cid": it.cid, "type": "file", "size": it.length} for it in objects)


def stat(services: Services, session: Session, line: Line) -> None:
    """STAT: return the size, block count and other details of a root or of a path inside it."""
    session.reply(wire.dump_json(describe(services, find_plain(services, line))))


def describe(services: Services, resolved: ResolvedRef) -> dict[str, Any]:
    """Return the response to STAT."""
    reader = services.reader
    entry = reader.entry(resolved.cid)
    blocks, total = reader.totals(resolved.cid)
    root_pins = services.replicated_catalog.run(services.replicated_catalog.catalog.find_cid, resolved.cid)
    row: dict[str, Any] = {
        "cid": str(resolved.cid), **entry, "blocks": blocks, "bytes": total, "entries": None, "target": None,
        "sha256": None, "pins": [], "total_size": entry["size"], "created": None,
        "expires": max((pin.expires or math.inf for pin in root_pins), default=math.inf) / 1000,
    }
    if entry["type"] == "directory":
        row["entries"] = sum(1 for _ in dag.entries(services.fetcher.branch, resolved.cid))
        row["total_size"] = root_pins[0].size if root_pins else content_size(services.fetcher.branch, resolved.cid)
    if entry["type"] == "symlink":
        target = dag.symlink_target(resolved.cid, services.fetcher.branch(resolved.cid))
        row["target"] = target.decode("utf-8", "surrogateescape")
    if math.isinf(row["expires"]):
        row["expires"] = None
    for pin in root_pins:
        row["created"] = row["created"] or pin.created
        row["pins"].append(pin.name)
        row["sha256"] = row["sha256"] or pin.sha256
    if resolved.row_key is not None:
        row["pins"].append(f"{SCHEME}{resolved.row_key.bucket}/{resolved.row_key.key}")
    if coding := protection_of(services, resolved, root_pins).coding:
        row["coding"] = str(coding)
    return row


def explain(services: Services, session: Session, line: Line) -> None:
    """EXPLAIN: list each block with the nodes that should hold it and those that do."""
    resolved = find(services, line)
    root_pins = services.replicated_catalog.run(services.replicated_catalog.catalog.find_cid, resolved.cid)
    summary = ExplainReport(services, resolved.cid, protection_of(services, resolved, root_pins))
    send_rows(session, summary.rows())
    session.reply(wire.dump_json(summary.result()))


# --- notes --------------------------------------------------------------------------------------------
# Handles NOTES, which tells a download what the stores of some content knew about their source.

MAX_NOTES = 64


def notes(services: Services, session: Session, line: Line) -> None:
    """NOTES: return the notes of an object, or of the pins that a REF may mean, or none if one of them lacks them."""
    resolved = Resolver(services).find(ref := line.args[0])
    found = _notes_of(services, ref, resolved)
    session.reply(wire.dump_json({
        "cid": str(resolved.cid), "path": [decode_path(it) for it in resolved.path],
        "notes": [] if None in found or len(found) > MAX_NOTES else sorted(map(str, found)),
    }))


def _notes_of(services: Services, ref: str, resolved: ResolvedRef) -> set[PinNotes | None]:
    if resolved.row_key:
        return {PinNotes.unscanned(("",) if resolved.is_private else ())}
    catalog = services.replicated_catalog
    pins = catalog.run(catalog.catalog.find_cid, (resolved.trail or [resolved.cid])[0])
    named = [pin for pin in pins if pin.name and f"{ref}/".startswith((f"{pin.name}/", f"{pin.name}@"))]
    return {pin.notes for pin in named or pins}
