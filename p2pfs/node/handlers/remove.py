"""Handles UNPIN, REMOVE and RESTORE, which remove names and versions and restore them while their blocks exist."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core.ipld.cid import CID
from p2pfs.core.meta.buckets import SCHEME
from p2pfs.core.meta.pins import Pin
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.server import Session
from p2pfs.node.handlers.commit import make_pins, renew, secure
from p2pfs.node.handlers.read import names, objects, send_rows
from p2pfs.node.handlers.services import Services
from p2pfs.node.handlers.store import new_ingest, running
from p2pfs.node.meta import versions

WILD = frozenset("*?[")
ANSWER_BYTES = wire.MAX_MESSAGE // 2
"""Size limit of an UNPIN response. Pins that do not fit into it are removed nevertheless."""


class RemoveRequest(NamedTuple):
    """The body of a REMOVE request."""

    ref: str
    keep_last: int = 0
    """Keep this many of the newest versions of a name."""
    older_than_s: float = 0
    """Remove only versions older than this."""
    dry_run: bool = False
    patterns: bool = False
    """Treat `ref` as a glob pattern if no pin has exactly that name."""

    @classmethod
    def parse(cls, body: bytes) -> RemoveRequest:
        """Parse and validate the body. Raises UsageError, ProtocolError."""
        given = {name: value for name, value in wire.parse_json(body, dict).items() if value is not None}
        if "ref" not in given or any(type(value) not in _KINDS.get(name, ()) for name, value in given.items()):
            raise errors.UsageError(f"ref must name what to remove; optional: {', '.join([*_KINDS][1:])}")
        wish = cls(**given)
        if wish.keep_last < 0 or wish.older_than_s < 0:
            raise errors.UsageError("keep_last and older_than_s must not be negative")
        return wish


_KINDS: dict[str, tuple[type, ...]] = {
    "ref": (str,), "keep_last": (int,), "older_than_s": (int, float), "dry_run": (bool,), "patterns": (bool,),
}


def unpin(services: Services, session: Session, line: Line) -> None:
    """UNPIN: remove a name with all its versions, every pin of a CID, or an object."""
    told, size = [], 0
    for row in _remove(services, RemoveRequest(line.args[0])):
        size += len(wire.dump_json(row))
        if size < ANSWER_BYTES:
            told.append(row)
    session.reply(wire.dump_json({"removed": told}))


def remove(services: Services, session: Session, line: Line) -> None:
    """REMOVE: like UNPIN, with the options of `RemoveRequest`. Streams a row for each removed pin."""
    send_rows(session, _remove(services, RemoveRequest.parse(session.body())))
    session.reply()


def _remove(services: Services, wish: RemoveRequest) -> Iterator[dict[str, Any]]:
    """Perform the removal and yield a row for each removed pin, newest version of each name first."""
    try:
        found = names(services).find(wish.ref)
    except errors.NotFound:
        fitting = _names_like(services, wish)
        if not fitting:
            raise
        for name in fitting:
            yield from _bury(services, wish, versions.live(services.replicated_catalog, name))
        return
    if found.place is not None:
        name = f"{SCHEME}{found.place.bucket}/{found.place.key}"
        if wish.keep_last or wish.older_than_s:
            raise errors.UsageError(f"{name} is an object: its bucket's rules say which versions are kept")
        if not wish.dry_run:
            objects(services).remove(found.place.bucket, found.place.key)
        yield {"cid": str(found.cid), "name": name}
        return
    if found.path:
        raise errors.UsageError(f"{wish.ref!r} is inside a root; only a root can be removed")
    if found.pin is not None and found.pin.name == wish.ref:
        yield from _bury(services, wish, versions.live(services.replicated_catalog, wish.ref))
        return
    if wish.keep_last:
        raise errors.UsageError(f"{wish.ref!r} is one version; give a name to keep some of its versions")
    pins = services.replicated_catalog.run(services.replicated_catalog.catalog.find_cid, found.cid)
    if not pins:
        raise errors.NotFound(f"{found.cid} is not pinned")
    yield from _bury(services, wish, pins)


def _names_like(services: Services, wish: RemoveRequest) -> list[str]:
    """Return the names that match a REF that was not found, if it is a pattern."""
    replicated_catalog = services.replicated_catalog
    if not wish.patterns or not WILD & set(wish.ref):
        return []
    if replicated_catalog.run(replicated_catalog.catalog.find_removed, name=wish.ref):
        return []  # `report[1]` was a name a moment ago: removing it twice must not remove `report1`
    return list(versions.names_like(replicated_catalog, wish.ref))


def _bury(services: Services, wish: RemoveRequest, pins: Iterable[Pin]) -> Iterator[dict[str, Any]]:
    """Write tombstones for the pins that the request selects. `pins` must be ordered newest first."""
    replicated_catalog = services.replicated_catalog
    oldest = services.clock.require_ms() / 1000 - wish.older_than_s if wish.older_than_s else 0
    going = [pin for pin in islice(pins, wish.keep_last, None) if not wish.older_than_s or pin.created < oldest]
    until = None
    if not wish.dry_run:
        versions.bury(replicated_catalog, going, services.cluster.id)
        until = replicated_catalog.now_ms() / 1000 + services.config.storage.gc_grace
    for pin in going:
        yield {"cid": str(pin.cid), "name": pin.name, "size": pin.size, "created": pin.created, "until": until}


def restore(services: Services, session: Session, line: Line) -> None:
    """RESTORE: pin again the newest removed version of a name, or every removed pin of a CID."""
    records = find_to_restore(services, line.args[0])
    ingest = new_ingest(services, {"replicas": max(pin.replicas for pin in records)})
    with running(session, ingest):
        for root in {pin.cid for pin in records}:
            secure(services, ingest, root)
        renew(services, ingest)
        make_pins(services, ingest, [
            pin._replace(removed=False, origin=services.cluster.id, expires=None if pin.removed else pin.expires)
            for pin in versions.in_old_order(services.replicated_catalog, records)
        ], session.party.rights)
    session.reply(wire.dump_json({"restored": [{"cid": str(pin.cid), "name": pin.name} for pin in records]}))


def find_to_restore(services: Services, ref: str) -> list[Pin]:
    """Like `to_restore`, but catches up with the other members before raising NotFound."""
    try:
        return to_restore(services, ref)
    except errors.NotFound:
        services.anti_entropy.catch_up()  # it may have just been removed on another node
        return to_restore(services, ref)


def to_restore(services: Services, ref: str) -> list[Pin]:
    """Return the tombstones that a REF refers to, or its live pins if there are none. Raises NotFound."""
    replicated_catalog, catalog = services.replicated_catalog, services.replicated_catalog.catalog
    try:
        cid = CID.parse(ref.removeprefix("ipfs://").removeprefix("/ipfs/"))
    except errors.BadCid:
        return [_named(services, ref)]
    records = replicated_catalog.run(catalog.find_removed, cid=cid) or replicated_catalog.run(catalog.find_cid, cid)
    if not records:
        raise errors.NotFound(f"{cid} was not pinned, or the record of its removal has expired")
    return records


def _named(services: Services, ref: str) -> Pin:
    replicated_catalog, catalog = services.replicated_catalog, services.replicated_catalog.catalog
    if ref.startswith("sha256:"):
        digest = ref.removeprefix("sha256:").lower()
        live, removed = (
            replicated_catalog.run(catalog.find_sha256, digest),
            replicated_catalog.run(catalog.find_removed, sha256=digest),
        )
    else:
        removed = replicated_catalog.run(catalog.find_removed, name=ref)
        if kept := versions.newest_kept(removed, replicated_catalog.now_ms() / 1000 - services.config.storage.gc_grace):
            return kept
        live = replicated_catalog.run(catalog.find_name, ref)
    last = max([*removed[:1], *([live] if live else [])], key=lambda pin: pin.stamp, default=None)
    if last is None:
        raise errors.NotFound(f"{ref!r}: no such removed pin; give its name, CID or sha256:HEX")
    return last
