"""Handles UNPIN, REMOVE and RESTORE, which remove names and versions and restore them while their blocks exist."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable, Iterator
from typing import Annotated, Any, NamedTuple

from p2pfs import errors
from p2pfs.buckets.names import SCHEME, split_version
from p2pfs.catalog import pin_versions
from p2pfs.catalog.pins import Pin, beyond_newest
from p2pfs.catalog.protection import Protection
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import between, decode
from p2pfs.formats.redundancy import Redundancy
from p2pfs.net.server import Session
from p2pfs.node.content.pin_upload import commit_pins
from p2pfs.node.content.store_records import ingest_progress
from p2pfs.node.handlers.responses import send_rows
from p2pfs.node.pins.find_version import find_to_restore
from p2pfs.node.pins.resolve_ref import Resolver
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

GLOB_CHARS = frozenset("*?[")
MAX_RESPONSE_BYTES = wire.MAX_MESSAGE // 2
"""Size limit of an UNPIN response. Pins that do not fit into it are removed nevertheless."""


class RemoveRequest(NamedTuple):
    """The body of a REMOVE request."""

    ref: str
    keep_last: int = 0
    """Keep this many of the newest versions of a name."""
    older_than_s: Annotated[float, between(0, math.inf)] = 0
    """Remove only versions older than this."""
    dry_run: bool = False
    patterns: bool = False
    """Treat `ref` as a glob pattern if no pin has exactly that name."""

    @classmethod
    def parse(cls, body: bytes) -> RemoveRequest:
        """Parse and validate the body. Raises UsageError, ProtocolError."""
        fields = {name: value for name, value in wire.parse_json(body, dict).items() if value is not None}
        return decode(cls, fields, strict=True, error=errors.UsageError)


def unpin(services: Services, session: Session, line: Line) -> None:
    """UNPIN: remove a name with all its versions, every pin of a CID, or an object."""
    removed, size = [], 0
    for row in _remove(services, RemoveRequest(line.args[0])):
        size += len(wire.dump_json(row))
        if size < MAX_RESPONSE_BYTES:
            removed.append(row)
    session.reply(wire.dump_json({"removed": removed}))


def remove(services: Services, session: Session, line: Line) -> None:
    """REMOVE: like UNPIN, with the options of `RemoveRequest`. Streams a row for each removed pin."""
    send_rows(session, _remove(services, RemoveRequest.parse(session.body())))
    session.reply()


def _remove(services: Services, request: RemoveRequest) -> Iterator[dict[str, Any]]:
    """Perform the removal and yield a row for each removed pin, newest version of each name first."""
    try:
        resolved = Resolver(services).find(request.ref, is_exact=True)
    except (errors.NotFound, errors.Unavailable):
        matches = _matching_names(services, request)
        if not matches:
            raise
        for name in matches:
            yield from _write_tombstones(services, request, pin_versions.live(services.replicated_catalog, name))
        return
    if resolved.row_key is not None:
        name = f"{SCHEME}{resolved.row_key.bucket}/{resolved.row_key.key}"
        if split_version(request.ref)[1] is not None:
            raise errors.UsageError(f"a single version of {name} can be removed only with an S3 client")
        if request.keep_last or request.older_than_s:
            raise errors.UsageError(f"{name} is an object: its bucket's rules say which versions are kept")
        if not request.dry_run:
            services.objects.remove(resolved.row_key.bucket, resolved.row_key.key)
        yield {"cid": str(resolved.cid), "name": name}
        return
    if resolved.path:
        raise errors.UsageError(f"{request.ref!r} is inside a root; only a root can be removed")
    if resolved.pin is not None and resolved.pin.name == request.ref:
        yield from _write_tombstones(services, request, pin_versions.live(services.replicated_catalog, request.ref))
        return
    if request.keep_last:
        raise errors.UsageError(f"{request.ref!r} is one version; give a name to keep some of its versions")
    catalog = services.replicated_catalog
    pins = [resolved.pin] if resolved.pin and resolved.is_dated else catalog.run(catalog.catalog.find_cid, resolved.cid)
    if not pins:
        raise errors.NotFound(f"{resolved.cid} is not pinned")
    yield from _write_tombstones(services, request, pins)


def _matching_names(services: Services, request: RemoveRequest) -> list[str]:
    """Return the names that match a REF that was not found, if it is a pattern."""
    replicated_catalog = services.replicated_catalog
    if not request.patterns or not GLOB_CHARS & set(request.ref):
        return []
    if replicated_catalog.run(replicated_catalog.catalog.find_removed, name=request.ref):
        return []  # `report[1]` was a name a moment ago: removing it twice must not remove `report1`
    return list(pin_versions.matching_names(replicated_catalog, request.ref))


def _write_tombstones(services: Services, request: RemoveRequest, pins: Iterable[Pin]) -> Iterator[dict[str, Any]]:
    """Write tombstones for the pins that the request selects. `pins` must be ordered newest first."""
    replicated_catalog = services.replicated_catalog
    cutoff = services.clock.require_ms() / 1000 - request.older_than_s if request.older_than_s else 0
    selected = [
        pin for pin in beyond_newest(pins, request.keep_last) if not request.older_than_s or pin.created < cutoff
    ]
    until = None
    if not request.dry_run:
        pin_versions.remove_versions(replicated_catalog, selected, services.cluster.id)
        until = replicated_catalog.now_ms() / 1000 + services.config.storage.gc_grace
    for pin in selected:
        yield {"cid": str(pin.cid), "name": pin.name, "size": pin.size, "created": pin.created, "until": until}


def restore(services: Services, session: Session, line: Line) -> None:
    """RESTORE: pin again the newest removed version of a name, or every removed pin of a CID."""
    with contextlib.ExitStack() as until_pinned:
        records = _with_stripes(services, session, find_to_restore(services, line.args[0]), until_pinned)
        upload = services.uploads.open_upload(Redundancy.of_replicas(max(pin.replicas for pin in records)))
        with ingest_progress(session, upload.ingest), upload:
            for root in {pin.cid for pin in records if pin.coding is None}:
                upload.include(root)
            commit_pins(services, upload, [
                pin._replace(removed=False, origin=services.cluster.id, expires=None if pin.removed else pin.expires)
                for pin in pin_versions.in_original_order(services.replicated_catalog, records)
            ], session.peer.rights)
            until_pinned.close()  # their check may take long, and the client needs to hear of progress
    session.reply(wire.dump_json({
        "restored": [{"cid": str(pin.cid), "name": pin.name, "was_removed": pin.removed} for pin in records]
    }))


def _with_stripes(
    services: Services, session: Session, records: list[Pin], until_pinned: contextlib.ExitStack
) -> list[Pin]:
    """Give each record its own policy back. Stripes that are still durable are reused, and the others written again."""
    coded: dict[tuple[CID, Redundancy], Protection] = {}
    restored = []
    for pin in records:
        old = Protection.of(pin)
        if old.map is not None:
            services.stripes.preload(old.map)
        if old.policy.is_coded and (pin.cid, old.policy) not in coded:
            upload = until_pinned.enter_context(services.uploads.open_upload(old.policy))
            with ingest_progress(session, upload.ingest):
                upload.include(pin.cid)
                until_pinned.enter_context(upload.committing())
            coded[pin.cid, old.policy] = Protection(old.policy.replicas, upload.coding)
        restored.append(coded.get((pin.cid, old.policy), Protection(pin.replicas)).apply(pin))
    return restored
