"""Handles RAISE, which raises the replica count of pins that have a lower one (docs/PROTOCOL.md)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from p2pfs import errors
from p2pfs.core.conversion import Protection
from p2pfs.core.meta.pins import MAX_REPLICAS, Pin
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.redundancy import Redundancy
from p2pfs.net.server import Session
from p2pfs.node.meta import pin_versions
from p2pfs.node.meta.replicated_catalog import BATCH
from p2pfs.node.pins.resolve_ref import resolve, resolver
from p2pfs.node.services import Services
from p2pfs.node.transfer.progress import Work, report_progress


def raise_replicas(services: Services, session: Session, line: Line) -> None:
    """RAISE: publish updated pin records. The audits on all nodes then create the replicas.

    Pins with parity are left as they are.
    """
    ref, replicas = _parse_options(services, session.body())
    work, scanned, raised = Work(), 0, 0
    total = 1 if ref else services.replicated_catalog.run(services.replicated_catalog.catalog.counts).live

    def progress() -> dict[str, Any]:
        return {"phase": "raise", "done": scanned, "total": total, "fetched_bytes": 0, "left_bytes": 0}

    with report_progress(session, progress, work.fail):
        for page in pin_pages(services, ref):
            work.check()
            low = [pin for pin in page if pin.replicas < replicas]
            records = [
                Protection.of(pin).towards(Redundancy.of_replicas(replicas)).apply(pin)
                for pin in low if not Protection.of(pin).policy.is_coded
            ]
            if ref and low and not records:
                raise errors.Refused(
                    f"{ref!r} has {Protection.of(low[0]).policy.title}; `p2pfs-cli convert --replicas={replicas}` "
                    "replaces it with replicas"
                )
            pin_versions.amend(services.replicated_catalog, records, services.cluster.id)
            raised += len(records)
            scanned += len(page)
    session.reply(wire.dump_json({"pins": raised, "replicas": replicas}))


def _parse_options(services: Services, body: bytes) -> tuple[str | None, int]:
    options = wire.parse_json(body, dict)
    ref, replicas = options.pop("ref", None), options.pop("replicas", services.config.cluster.replicas)
    if options or not isinstance(ref, str | None) or type(replicas) is not int or not 1 <= replicas <= MAX_REPLICAS:
        raise errors.UsageError(f"the options are ref (a string) and replicas, a number from 1 to {MAX_REPLICAS}")
    return ref, replicas


def pin_pages(services: Services, ref: str | None) -> Iterator[list[Pin]]:
    """Yield the pin that a REF names, or all pins of its root, or without a REF all pins.

    Raises NotFound, UsageError.
    """
    replicated_catalog = services.replicated_catalog
    if ref is not None:
        try:
            resolved = resolve(ref, replicated_catalog, services.fetcher, services.config.storage.gc_grace)
        except errors.NotFound:
            if (version := resolver(services).version(ref)) is None:
                raise
            resolved = version
        if resolved.path:
            raise errors.UsageError(f"{ref!r} is inside a root; only a root has a replica count or parity")
        pins = [resolved.pin] if resolved.pin else replicated_catalog.run(
            replicated_catalog.catalog.find_cid, resolved.cid
        )
        if not pins:
            raise errors.NotFound(f"{resolved.cid} is not pinned")
        yield pins
        return
    # Iterate by timestamp: a raised pin moves in that order, but never past the cursor.
    after = None
    while page := replicated_catalog.run(replicated_catalog.catalog.pins, after, BATCH):
        yield page
        after = page[-1]
