"""Finds the version of a pin that a short CID means, or a name with a date, an age, a tag or an ID."""

import time
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from p2pfs import errors
from p2pfs.buckets.names import is_utf8
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.version_refs import DatedRef, ShortCid
from p2pfs.pins.search.version_by_age import date_of_age
from p2pfs.pins.search.version_by_label import not_repeatable, version_by_label

MAX_CANDIDATES = 10
"""The number of candidates that a refusal lists."""
SCAN_STEP = 20_000
MAX_SCANNED = 2_000_000
"""No index has the end of a CID, so the records are scanned, in steps that let other requests use the catalog."""


class FoundVersion(NamedTuple):
    """A version, and the path that followed it in the REF."""

    cid: CID
    pin: Pin | None
    """The pin that a name has selected. A short CID, like a whole one, stands for all pins of the content."""
    path: str


def find_version(
    catalog: ReplicatedCatalog, ref: str, *, is_exact: bool = False, removed: bool = False
) -> FoundVersion | None:
    """Return the version, or None if the REF has no such form or is a name, even a removed one.

    A date means the newest version at that time. With `is_exact`, it means the only version that was stored on that
    day or in that minute, so that repeating a removal removes nothing more. `removed` searches the tombstones.
    Raises UsageError with the candidates if the REF is ambiguous, NotFound, and Refused if the search is too long.
    """
    head, _, path = ref.partition("/")
    if (short := ShortCid.parse(head)) and not catalog.run(catalog.catalog.is_known_name, head):
        pins = list(islice(_matching(catalog, short, removed), MAX_CANDIDATES + 1))
        if len(pins) > 1:
            raise _ambiguous(f"{head!r} matches several CIDs", pins)
        if pins and is_exact and not removed and not short.is_distinctive:
            raise _ambiguous(f"{head!r} is too short for a removal, because it could match by chance", pins)
        if pins:
            return FoundVersion(pins[0].cid, None, path)
        if short.end:
            hint = "" if removed else "; inside a directory, give the path instead"
            raise errors.NotFound(f"{head!r}: no {'removed ' * removed}pin has such a CID{hint}")
    dated = _date_in(catalog, ref) or date_of_age(catalog, ref)
    if dated is None:
        labelled = version_by_label(catalog, ref, is_exact, removed)
        return labelled and FoundVersion(labelled.pin.cid, labelled.pin, labelled.path)
    pin = _by_date(catalog, dated, is_exact, removed)
    return FoundVersion(pin.cid, pin, dated.path)


def _date_in(catalog: ReplicatedCatalog, ref: str) -> DatedRef | None:
    dated = DatedRef.parse(ref)
    if dated is None or not is_utf8(dated.head) or catalog.run(catalog.catalog.is_known_name, dated.head):
        return None
    if not catalog.run(catalog.catalog.has_versions, dated.name):
        return None
    if catalog.run(catalog.catalog.has_dated_names, dated.name):
        return None  # a script that names its pins NAME@DATE means one that is missing, or a pattern for such names
    return dated


def _matching(catalog: ReplicatedCatalog, short: ShortCid, removed: bool) -> Iterator[Pin]:
    """Yield one pin for each CID that matches."""
    low, high = short.bounds()
    for _ in range(MAX_SCANNED // SCAN_STEP + 1):
        cids, following = catalog.run(catalog.catalog.cids_between, low, high, short.endings(), removed, SCAN_STEP)
        for cid in cids:
            if short.matches(CID.decode(cid)) and (pin := catalog.run(catalog.catalog.first_with_cid, cid, removed)):
                yield pin
        if following is None:
            return
        low = following
    raise errors.Refused(
        f"over {MAX_SCANNED} CIDs begin with {short.start}; give the start of the CID that ls --versions NAME prints"
    )


def _by_date(catalog: ReplicatedCatalog, ref: DatedRef, is_exact: bool, removed: bool) -> Pin:
    first_s, last_s = ref.period()
    versions, snapshots = catalog.run(catalog.catalog.stored_until, ref.name, last_s, removed, MAX_CANDIDATES + 1)
    if versions and snapshots:
        raise _ambiguous(f"{ref.head!r} matches a version of a name and a snapshot", [versions[0], snapshots[0]])
    pins = versions or snapshots
    if not pins:
        raise errors.NotFound(
            f"{ref.head!r}: no {'removed ' * removed}version is that old; p2pfs-cli ls --versions NAME lists them"
        )
    if is_exact and ref.is_relative:
        raise not_repeatable(ref.head, pins[0])
    if is_exact and pins[0].created < first_s:
        raise errors.NotFound(
            f"{ref.head!r}: no {'removed ' * removed}version was stored just then; the last one before is\n"
            + _describe(pins[0])
        )
    if is_exact and len(within := [pin for pin in pins if pin.created >= first_s]) > 1:
        raise _ambiguous(f"{ref.head!r} matches several versions", within)
    return pins[0]


def _ambiguous(reason: str, pins: list[Pin]) -> errors.UsageError:
    lines = [*map(_describe, pins[:MAX_CANDIDATES]), *["  and more"] * (len(pins) > MAX_CANDIDATES)]
    return errors.UsageError("\n".join([f"{reason}; give one of these:", *lines]))


def _describe(pin: Pin) -> str:
    date = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(pin.created))
    return f"  {pin.cid}  {date}  {repr(f'{pin.name[:100]}@{pin.version_id}') if pin.name else '(no name)'}"
