"""Handles CONVERT, which marks content for another redundancy policy, and RAISE, which adds replicas to pins."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from typing import Annotated, Any, NamedTuple

from p2pfs import errors, green
from p2pfs.base.rate_limit import pause_after
from p2pfs.catalog import pin_versions
from p2pfs.catalog import pins as pin_records
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.protection import Protection
from p2pfs.catalog.replicated_catalog import BATCH
from p2pfs.content.progress import Work, report_progress
from p2pfs.conversion.pending_records import PAGE
from p2pfs.conversion.rules import Backlog
from p2pfs.formats.json_records import between, encode
from p2pfs.formats.redundancy import Redundancy
from p2pfs.net.server import Session
from p2pfs.node.content.redundancy_policy import require_capacity
from p2pfs.node.conversion.marking import mark, require_space, select, selected, still_pending
from p2pfs.node.handlers.requests import MAX_REPLICAS
from p2pfs.node.pins.resolve_ref import Resolver, resolve
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

POLL_S = 0.5
PAUSE_FACTOR = 5
"""A waiting request pauses for this multiple of the time that it took to count."""


class _Convert(NamedTuple):
    parity: str | None = None
    replicas: Annotated[int, between(1, MAX_REPLICAS)] = 0
    refs: tuple[str, ...] = ()
    wait: bool = False


class _Raise(NamedTuple):
    ref: str | None = None
    replicas: Annotated[int, between(1, pin_records.MAX_REPLICAS)] = 0


def convert(services: Services, session: Session, line: Line) -> None:
    """CONVERT: mark the records. With `wait`, respond once none of them is pending."""
    parity, replicas, refs, should_wait = wire.decode_options(_Convert, session.body())
    if (parity is None) == (not replicas):
        raise errors.UsageError(f"give either parity (K+M) or replicas (1 to {MAX_REPLICAS}); optional: refs, wait")
    policy = Redundancy.of_replicas(replicas) if parity is None else Redundancy.parse(parity)
    services.anti_entropy.catch_up()
    selection = select(services, refs)
    if policy.is_coded:
        require_capacity(services, policy)
        if services.cluster.is_undiscovered:
            raise errors.Refused("this node has met no other member yet; try again when they are up")
        services.stripes.here.record_parity()
    elif policy.replicas > (most := max(services.cluster.size, services.config.cluster.replicas)):
        raise errors.Refused(
            f"this cluster keeps at most {most} replicas; add nodes, or raise [cluster] replicas to use more disks"
        )
    else:
        require_space(services, selection, policy)
    client, changed, left = Work(), 0, Backlog()
    with report_progress(session, lambda: encode(left), client.fail):
        records = selected(services, selection)
        while page := list(itertools.islice(records, PAGE)):
            client.check()
            changed += mark(services, page, policy)
        begin = time.monotonic()
        left = still_pending(services, selection)
        while should_wait and left.records:
            green.sleep(max(POLL_S, pause_after(time.monotonic() - begin, PAUSE_FACTOR)))
            client.check()
            begin = time.monotonic()
            left = still_pending(services, selection)
    session.reply(wire.dump_json({"policy": policy.title, "changed": changed, **encode(left)}))


def raise_replicas(services: Services, session: Session, line: Line) -> None:
    """RAISE: publish updated pin records. The audits on all nodes then create the replicas.

    Pins with parity are left as they are.
    """
    ref, replicas = wire.decode_options(_Raise, session.body())
    replicas = replicas or services.config.cluster.replicas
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
            pin_versions.amend(services.replicated_catalog, records, services.cluster.id, is_requested=True)
            raised += len(records)
            scanned += len(page)
    session.reply(wire.dump_json({"pins": raised, "replicas": replicas}))


def pin_pages(services: Services, ref: str | None) -> Iterator[list[Pin]]:
    """Yield the pin that a REF names, or all pins of its root, or without a REF all pins.

    Raises NotFound, UsageError.
    """
    catalog = services.replicated_catalog
    if ref is not None:
        try:
            resolved = resolve(ref, catalog, services.fetcher, services.config.storage.gc_grace)
        except errors.NotFound:
            if (version := Resolver(services).version(ref)) is None:
                raise
            resolved = version
        if resolved.path:
            raise errors.UsageError(f"{ref!r} is inside a root; only a root has a replica count or parity")
        pins = [resolved.pin] if resolved.pin else catalog.run(catalog.catalog.find_cid, resolved.cid)
        if not pins:
            raise errors.NotFound(f"{resolved.cid} is not pinned")
        yield pins
        return
    # Iterate by timestamp: a raised pin moves in that order, but never past the cursor.
    yield from services.gc_roots.pinned(BATCH)
