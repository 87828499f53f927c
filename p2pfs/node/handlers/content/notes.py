"""Handles NOTES, which tells a download what the stores of some content knew about their source."""

from __future__ import annotations

from p2pfs.core.gitignore import decode_path
from p2pfs.core.meta.pin_notes import PinNotes
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.server import Session
from p2pfs.node.pins.resolve_ref import ResolvedRef, Resolver
from p2pfs.node.services import Services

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
