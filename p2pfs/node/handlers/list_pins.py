"""Handles PAGE, the paginated listing of pins or of distinct names."""

from __future__ import annotations

import base64
import binascii
import itertools
import json
import time
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core.ipld.cid import CID, DAG_PB
from p2pfs.core.ipld.root_kind import kind_of
from p2pfs.core.meta.pins import MAX_NAME_BYTES, Pin
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.net.server import Session
from p2pfs.node.handlers import remove
from p2pfs.node.handlers.read import pin_row
from p2pfs.node.handlers.services import Services
from p2pfs.node.meta.versions import check_pattern

MAX_PINS = 1000
PAGE_BYTES = 1024 * 1024
"""Size limit of a page. With long names, a page can end before it has `limit` entries."""
SLICE = 250
"""Number of pins scanned in one catalog query."""
PAGE_S = 0.1
"""Time limit of a filtered scan. The page then ends with what was found, so the first names appear quickly."""

Row = tuple[Pin, dict[str, Any]]


class PageRequest(NamedTuple):
    """The body of a PAGE request."""

    limit: int
    after: Pin | None
    name: str | None
    removed: bool
    """List what `restore` can bring back: removed versions of `name`, or without a name, the removed names."""
    ref: str | None
    """With `removed`, list only what `restore` of this REF would bring back."""
    newest: bool
    """List only the newest version of each name."""
    pattern: str | None
    """List only names that match this glob pattern."""
    begins: str | None
    """List names with this prefix instead of pins. Used by shell completion, which has a budget of 100 ms."""

    @classmethod
    def parse(cls, body: bytes) -> PageRequest:
        """Parse and validate the body. Raises UsageError, ProtocolError."""
        given = wire.parse_json(body, dict)
        limit, after, name, pattern, ref, begins = map(
            given.get, ("limit", "after", "name", "pattern", "ref", "begins")
        )
        if type(limit) is not int or not 1 <= limit <= MAX_PINS:
            raise errors.UsageError(f"limit is a number from 1 to {MAX_PINS}")
        if not all(isinstance(text, str | None) for text in (name, pattern, ref, begins)):
            raise errors.ProtocolError("name, pattern, ref and begins must be strings, or null to match all pins")
        if pattern is not None:
            check_pattern(pattern)
        last = None if after is None else _parse_place(after)
        return cls(limit, last, name, bool(given.get("removed")), ref, bool(given.get("newest")), pattern, begins)


def page(services: Services, session: Session, line: Line) -> None:
    """PAGE: return pins, and the cursor to pass as `after` for the next page; it is null on the last page."""
    wish = PageRequest.parse(session.body())
    if wish.begins is not None:
        names = services.replicated_catalog.run(services.replicated_catalog.catalog.names_from, wish.begins, wish.limit)
        session.reply(wire.dump_json({"names": fitting(names), "next": None}))
        return
    if wish.removed and wish.ref is not None:
        found, last = _first(_to_restore(services, wish.ref, wish.after), wish.limit)
    elif wish.name is None and (wish.newest or wish.removed or wish.pattern is not None):
        found, last = _look(services, wish)
    else:
        found, last = _first(_plain(services, wish), wish.limit)
    rows = b",".join(wire.dump_json(pin_row(pin) | more) for pin, more in found)
    session.reply(b'{"pins":[' + rows + b'],"next":' + wire.dump_json(_place(last) if last else None) + b"}")


def fitting(names: list[str]) -> list[str]:
    """Return as many leading names as fit into a response, plus the last name."""
    room = PAGE_BYTES - 6 * MAX_NAME_BYTES - 100
    sizes = itertools.accumulate(len(wire.dump_json(name)) + 1 for name in names)
    return list(dict.fromkeys([*names[: sum(size <= room for size in sizes)], *names[-1:]]))


class Rows(list[Row]):
    """The rows of one page, limited by count and by size."""

    def __init__(self, most: int) -> None:
        super().__init__()
        self._most = most
        self._bytes = 0

    def add(self, pin: Pin, more: dict[str, Any]) -> None:
        """Append a row and account for its size."""
        self.append((pin, more))
        self._bytes += 400 + 6 * len(pin.name)  # upper bound of its size as JSON

    @property
    def is_full(self) -> bool:
        """Whether the page has reached its count or size limit."""
        return len(self) == self._most or self._bytes > PAGE_BYTES


def _first(found: Iterable[Row], limit: int) -> tuple[list[Row], Pin | None]:
    """Return the first page of `found`, and its last pin if more follow."""
    rows = Rows(limit)
    for pin, more in found:
        if rows.is_full:
            return rows, rows[-1][0]
        rows.add(pin, more)
    return rows, None


def _plain(services: Services, wish: PageRequest) -> Iterator[Row]:
    """Return all pins, the pins of one name, or the removed versions of one name."""
    replicated_catalog, catalog = services.replicated_catalog, services.replicated_catalog.catalog
    if wish.name is None:
        return ((pin, {}) for pin in replicated_catalog.run(catalog.pins, wish.after, wish.limit + 1))
    if not wish.removed:
        return ((pin, {}) for pin in replicated_catalog.run(catalog.named, wish.name, wish.after, wish.limit + 1))
    removed = replicated_catalog.run(
        catalog.removed_since, _kept_since_ms(services), wish.after, wish.limit + 1, wish.name
    )
    return ((pin, _until(services, pin)) for pin in removed)


def _kept_since_ms(services: Services) -> int:
    """Return the start of the grace period. Pins removed before it may have been garbage-collected."""
    return services.replicated_catalog.now_ms() - int(services.config.storage.gc_grace * 1000)


def _until(services: Services, pin: Pin) -> dict[str, Any]:
    """Return the `until` field of a tombstone's row: the time until which it can be restored."""
    return {"until": pin.removed_ms / 1000 + services.config.storage.gc_grace} if pin.removed else {}


def _to_restore(services: Services, ref: str, after: Pin | None) -> Iterator[Row]:
    """Yield what RESTORE would bring back: nothing if the REF is pinned and has no removed version."""
    for pin in remove.find_to_restore(services, ref):
        if pin.removed and (after is None or _rank(pin) > _rank(after)):
            yield pin, _until(services, pin)


def _rank(pin: Pin) -> tuple[int, bytes, str]:
    """Return the sort key that lists the newest pin first."""
    return -pin.stamp, pin.cid.encode(), pin.name


def _look(services: Services, wish: PageRequest) -> tuple[list[Row], Pin | None]:
    """Scan pins for up to PAGE_S, and return the matches and the pin to continue after."""
    last, rows, end = wish.after, Rows(wish.limit), time.monotonic() + PAGE_S
    catalog, count, pattern = services.replicated_catalog.catalog, min(wish.limit, SLICE), wish.pattern or "*"
    while True:
        if wish.removed:
            found, beyond = services.replicated_catalog.run(
                catalog.look_removed, _kept_since_ms(services), last, count, pattern
            )
        else:
            found, beyond = services.replicated_catalog.run(catalog.look, last, count, pattern, not wish.newest)
        for number, (pin, versions) in enumerate(found, 1):
            rows.add(pin, {"versions": versions, "type": _type(services, pin), **_until(services, pin)})
            if rows.is_full:
                return rows, pin if beyond is not None or number < len(found) else None
        last = beyond
        if last is None or time.monotonic() > end:
            return rows, last


def _type(services: Services, pin: Pin) -> str | None:
    """Return the pin's type if this node's disk can determine it. A listing never waits for another node."""
    if pin.sha256 is not None or pin.cid.is_leaf:
        return "file"
    if pin.cid.codec != DAG_PB or not services.local.have([pin.cid.multihash])[0]:
        return None
    try:
        return kind_of(services.fetcher.branch(pin.cid))
    except errors.P2pfsError:
        return None


def _place(pin: Pin) -> str:
    """Encode a cursor that continues the listing after this pin."""
    return base64.urlsafe_b64encode(json.dumps([pin.stamp, str(pin.cid), pin.name]).encode()).decode("ascii")


def _parse_place(text: object) -> Pin:
    """Decode a cursor from `_place` into a pin with only the fields that queries use. Raises UsageError."""
    try:
        stamp, cid, name = json.loads(base64.urlsafe_b64decode(str(text)))
        if type(stamp) is not int or not 0 <= stamp < 2**63 or not isinstance(name, str) or not isinstance(cid, str):
            raise ValueError
        name.encode("utf-8")
        return Pin(CID.parse(cid), name, 0, None, 0, 0, 0, stamp, "")
    except (binascii.Error, ValueError, TypeError, RecursionError, errors.BadCid):
        raise errors.UsageError("after must be the `next` value of the previous page") from None
