"""Handles NOTES, which tells a download what the stores of some content knew about their source."""

from __future__ import annotations

from p2pfs.core.gitignore import decode_path
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.server import Session
from p2pfs.node.pins.resolve_ref import Resolver
from p2pfs.node.services import Services

MAX_NOTES = 64


def notes(services: Services, session: Session, line: Line) -> None:
    """NOTES: return the notes of the pins that a REF may mean, or none if one of them lacks them."""
    ref, catalog = line.args[0], services.replicated_catalog
    resolved = Resolver(services).find(ref)
    pins = [] if resolved.row_key else catalog.run(catalog.catalog.find_cid, (resolved.trail or [resolved.cid])[0])
    named = [pin for pin in pins if pin.name and f"{ref}/".startswith((f"{pin.name}/", f"{pin.name}@"))]
    found = {pin.notes for pin in named or pins}
    session.reply(wire.dump_json({
        "cid": str(resolved.cid), "path": [decode_path(it) for it in resolved.path],
        "notes": [] if None in found or len(found) > MAX_NOTES else sorted(map(str, found)),
    }))
