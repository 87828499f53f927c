"""Reads the pins for a backup, and adds those of a backup or a mirror to the catalog."""

from __future__ import annotations

import collections
import contextlib
import itertools
from collections.abc import Iterable, Iterator

from p2pfs import errors
from p2pfs.backup.ledger_merge import DISCARDED, MISSING, RESTORED, SKIPPED, UNCHANGED
from p2pfs.catalog import pin_versions
from p2pfs.catalog.pins import Pin
from p2pfs.content.progress import Work, report_progress
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.mirror.source_rows import pin_of
from p2pfs.net.handler_session import Session
from p2pfs.node.content.pin_upload import MAX_CLOCK_SKEW_S
from p2pfs.node.content.redundancy_policy import requested_policy
from p2pfs.node.pins.retention import with_notes
from p2pfs.node.recovery.restore_content import needs_map, restore_content
from p2pfs.node.recovery.restore_rows import RestoreItem
from p2pfs.node.services import Services

PAGE = 500


def live_pins(services: Services) -> Iterator[list[Pin]]:
    """Yield all pins. The versions of a name are read at one moment, so that `--keep` cannot hide them all."""
    def read_names(start: str) -> list[Pin]:
        pins: list[Pin] = []
        for name in dict.fromkeys(catalog.catalog.names_from(start, PAGE)):
            page = catalog.catalog.named(name, None, PAGE)
            while page:
                pins += page
                page = catalog.catalog.named(name, page[-1], PAGE) if len(page) == PAGE else []
        return pins

    catalog, start = services.replicated_catalog, ""
    unnamed = pin_versions.live(catalog, "")
    while pins := list(itertools.islice(unnamed, PAGE)):
        yield pins
    while pins := catalog.run(read_names, start):
        yield pins
        start = pins[-1].name + "\0"


def restore_pins(services: Services, session: Session, items: list[RestoreItem], is_partial: bool) -> None:
    """Like `Restorer.apply`, for pins. The versions of a name must come newest first, also over several calls."""
    pins = _settle_or_parse(services, items)
    work, blocked = Work(), set[str]()
    by_name = collections.defaultdict[str, list[tuple[RestoreItem, Pin]]](list)
    with report_progress(session, lambda: {"bytes": 0, "new_bytes": 0}, work.fail), contextlib.ExitStack() as leases:
        for policy, batch in _batches(services, pins):
            work.check()
            content = leases.enter_context(restore_content(services, [item.row for item, _ in batch], policy))
            for item, pin in batch:
                if pin.cid in content.incomplete or (pin.name in blocked and not is_partial):
                    item.outcome = MISSING
                    item.reason = content.incomplete.get(pin.cid, "a newer version lacks blocks")
                    blocked.add(pin.name)
                else:
                    item.outcome = item.outcome or RESTORED
                    by_name[pin.name].append((item, pin._replace(coding=content.coding)))
        publish(services, [it for name, entries in by_name.items() for it in _to_publish(services, name, entries)])


def _settle_or_parse(services: Services, items: list[RestoreItem]) -> list[tuple[RestoreItem, Pin]]:
    """Return the pins whose content is needed, each with the redundancy that it has here, or else gets."""
    catalog, default, pins = services.replicated_catalog, requested_policy(services, {}), []
    for item in items:
        try:
            pin = pin_of(item.row).as_of(catalog.now_ms())
        except errors.Malformed as error:
            item.outcome, item.reason = SKIPPED, str(error)
            continue
        if (own := catalog.run(catalog.catalog.record, pin.key)) and not own.removed:
            if own.created >= pin.created:  # otherwise the same content was stored again, which moves it up
                item.outcome = UNCHANGED
            pins.append((item, own._replace(created=pin.created, stamp=pin.stamp)))
        elif pin.removed:
            item.outcome, item.reason = DISCARDED, "it has expired"
        else:
            coding = Coding(default) if default.is_coded else None
            pins.append((item, pin._replace(replicas=default.replicas, coding=coding)))
    return pins


def _batches(
    services: Services, pins: list[tuple[RestoreItem, Pin]]
) -> Iterator[tuple[Redundancy, list[tuple[RestoreItem, Pin]]]]:
    """Group adjacent pins whose content can be stored together."""
    def group(entry: tuple[RestoreItem, Pin]) -> tuple[Redundancy, object]:
        item, pin = entry
        policy = pin.coding.policy if pin.coding else Redundancy.of_replicas(pin.replicas)
        return policy, needs_map(services, item.row, policy) and pin.key

    return ((policy, list(batch)) for (policy, _), batch in itertools.groupby(pins, group))


def _to_publish(services: Services, name: str, entries: list[tuple[RestoreItem, Pin]]) -> Iterable[Pin]:
    """A record is published with a new stamp, so the later versions of its name follow it, to stay later."""
    restored = {pin.key: pin for item, pin in entries if item.outcome == RESTORED}
    if not (name and restored):
        return restored.values()
    live = {it.key: it for it in pin_versions.live(services.replicated_catalog, name)}
    # The backup knows the order of its versions, except of one that has been stored here again.
    ours = {pin.key: pin for _, pin in entries if live.get(pin.key, pin).created <= pin.created}
    others = collections.deque(it for it in reversed(live.values()) if it.key not in ours)
    ordered = []
    for pin in reversed(ours.values()):
        while others and _is_earlier(others[0], pin):
            ordered.append(others.popleft())
        ordered.append(pin)
    return itertools.dropwhile(lambda it: it.key not in restored, [*ordered, *others])


def _is_earlier(live: Pin, pin: Pin) -> bool:
    """An earlier import has renewed the stamps. Dates stay, but may run ahead of the clock."""
    return live.stamp < pin.stamp or live.created < pin.created - MAX_CLOCK_SKEW_S


def publish(services: Services, pins: list[Pin]) -> None:
    """Add pins to the catalog, each newer than the last. One that it has keeps its lifetime and redundancy."""
    if not pins:
        return
    catalog = services.replicated_catalog
    catalog.check_space()
    pins = [with_notes(services, pin, pin.notes) for pin in pins]
    existing = catalog.run(lambda: [catalog.catalog.record(pin.key) for pin in pins])
    records = catalog.superseding([
        (own._replace(created=max(own.created, pin.created)) if own and not own.removed else pin)._replace(
            stamp=catalog.stamp(), origin=services.cluster.id
        )
        for pin, own in zip(pins, existing, strict=True)
    ])
    quorum = services.cluster.quorum(services.config.cluster.write_quorum)
    if len(catalog.publish(records, quorum)) < quorum:
        raise errors.TooFewNodes("too few nodes took the pins; try again")
