"""Handles PAGE and PINS, which list pins or distinct names, and VERSIONS, which lists the versions of a name."""

from __future__ import annotations

import base64
import itertools
import json
import time
from collections.abc import Iterable, Iterator
from itertools import chain, pairwise
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.catalog import pin_versions
from p2pfs.catalog.pin_versions import check_pattern
from p2pfs.catalog.pins import MAX_NAME_BYTES, Pin
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import Count, decode
from p2pfs.net.server import Session
from p2pfs.node.handlers.responses import send_rows
from p2pfs.node.pins.find_version import find_to_restore
from p2pfs.node.pins.listing import MAX_PINS, grace_start_ms, local_type, pin_row, restorable_until
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

PAGE_BYTES = 1024 * 1024
"""Size limit of a page. With long names, a page can end before it has `limit` entries."""
SCAN_BATCH_SIZE = 250
"""Number of pins scanned in one catalog query."""
MAX_SCAN_S = 0.1
"""Time limit of a filtered scan. The page then ends with what was found, so the first names appear quickly."""
PageEntry = tuple[Pin, dict[str, Any]]
MAX_COMPARED_BLOCKS = 256 * 1024
"""Versions with more blocks than this are not compared. A comparison of this size takes about 30 MB."""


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
    prefix: str | None
    """List names with this prefix instead of pins. Used by shell completion, which has a budget of 100 ms."""

    @classmethod
    def parse(cls, body: bytes) -> PageRequest:
        """Parse and validate the body. Raises UsageError, ProtocolError."""
        fields = wire.parse_json(body, dict)
        limit, after, name, pattern, ref, prefix = map(
            fields.get, ("limit", "after", "name", "pattern", "ref", "begins")
        )
        if type(limit) is not int or not 1 <= limit <= MAX_PINS:
            raise errors.UsageError(f"limit must be a number from 1 to {MAX_PINS}")
        if not all(isinstance(text, str | None) for text in (name, pattern, ref, prefix)):
            raise errors.ProtocolError("name, pattern, ref and begins must be strings, or null to match all pins")
        if pattern is not None:
            check_pattern(pattern)
        last = None if after is None else _decode_cursor(after)
        return cls(limit, last, name, bool(fields.get("removed")), ref, bool(fields.get("newest")), pattern, prefix)


def page(services: Services, session: Session, line: Line) -> None:
    """PAGE: return pins, and the cursor to pass as `after` for the next page; it is null on the last page."""
    request = PageRequest.parse(session.body())
    if request.prefix is not None:
        catalog = services.replicated_catalog
        names = catalog.run(catalog.catalog.names_with_prefix, request.prefix, request.limit)
        session.reply(wire.dump_json({"names": truncate_names(names), "next": None}))
        return
    if request.removed and request.ref is not None:
        matches, last = _first_page(_to_restore(services, request.ref, request.after), request.limit)
    elif request.name is None and (request.newest or request.removed or request.pattern is not None):
        matches, last = _scan(services, request)
    else:
        matches, last = _first_page(_unfiltered(services, request), request.limit)
    rows = b",".join(wire.dump_json(pin_row(pin) | extra) for pin, extra in matches)
    session.reply(b'{"pins":[' + rows + b'],"next":' + wire.dump_json(_encode_cursor(last) if last else None) + b"}")


def truncate_names(names: list[str]) -> list[str]:
    """Return as many leading names as fit into a response, plus the last name."""
    budget = PAGE_BYTES - 6 * MAX_NAME_BYTES - 100
    sizes = itertools.accumulate(len(wire.dump_json(name)) + 1 for name in names)
    return list(dict.fromkeys([*names[: sum(size <= budget for size in sizes)], *names[-1:]]))


class PageRows(list[PageEntry]):
    """The rows of one page, limited by count and by size."""

    def __init__(self, limit: int) -> None:
        super().__init__()
        self._limit = limit
        self._bytes = 0

    def add(self, pin: Pin, extra: dict[str, Any]) -> None:
        """Append a row and account for its size."""
        self.append((pin, extra))
        self._bytes += 400 + 6 * len(pin.name)  # upper bound of its size as JSON

    @property
    def is_full(self) -> bool:
        """Whether the page has reached its count or size limit."""
        return len(self) == self._limit or self._bytes > PAGE_BYTES


def _first_page(matches: Iterable[PageEntry], limit: int) -> tuple[list[PageEntry], Pin | None]:
    """Return the first page of `matches`, and its last pin if more follow."""
    rows = PageRows(limit)
    for pin, extra in matches:
        if rows.is_full:
            return rows, rows[-1][0]
        rows.add(pin, extra)
    return rows, None


def _unfiltered(services: Services, request: PageRequest) -> Iterator[PageEntry]:
    """Return all pins, the pins of one name, or the removed versions of one name."""
    run, catalog, count = services.replicated_catalog.run, services.replicated_catalog.catalog, request.limit + 1
    if request.name is None:
        return ((pin, {}) for pin in run(catalog.pins, request.after, count))
    if not request.removed:
        return ((pin, {}) for pin in run(catalog.named, request.name, request.after, count))
    removed = run(catalog.removed_since, grace_start_ms(services), request.after, count, request.name)
    return ((pin, restorable_until(services, pin)) for pin in removed)


def _to_restore(services: Services, ref: str, after: Pin | None) -> Iterator[PageEntry]:
    """Yield what RESTORE would bring back: nothing if the REF is pinned and has no removed version."""
    for pin in find_to_restore(services, ref):
        if pin.removed and (after is None or _sort_key(pin) > _sort_key(after)):
            yield pin, restorable_until(services, pin)


def _sort_key(pin: Pin) -> tuple[int, bytes, str]:
    """Return the sort key that lists the newest pin first."""
    return -pin.stamp, pin.cid.encode(), pin.name


def _scan(services: Services, request: PageRequest) -> tuple[list[PageEntry], Pin | None]:
    """Scan pins for up to MAX_SCAN_S, and return the matches and the pin to continue after."""
    last, rows, deadline = request.after, PageRows(request.limit), time.monotonic() + MAX_SCAN_S
    run, catalog = services.replicated_catalog.run, services.replicated_catalog.catalog
    count, pattern = min(request.limit, SCAN_BATCH_SIZE), request.pattern or "*"
    while True:
        if request.removed:
            matches, cursor = run(catalog.list_removed_names, grace_start_ms(services), last, count, pattern)
        else:
            matches, cursor = run(catalog.list_names, last, count, pattern, not request.newest)
        for number, (pin, versions) in enumerate(matches, 1):
            rows.add(pin, {"versions": versions, "type": local_type(services, pin), **restorable_until(services, pin)})
            if rows.is_full:
                return rows, pin if cursor is not None or number < len(matches) else None
        last = cursor
        if last is None or time.monotonic() > deadline:
            return rows, last


def _encode_cursor(pin: Pin) -> str:
    """Encode a cursor that continues the listing after this pin."""
    return base64.urlsafe_b64encode(json.dumps([pin.stamp, str(pin.cid), pin.name]).encode()).decode("ascii")


def _decode_cursor(text: object) -> Pin:
    """Decode a cursor from `_encode_cursor` into a pin with only the fields that queries use. Raises UsageError."""
    try:
        stamp, cid, name = decode(tuple[Count, CID, str], json.loads(base64.urlsafe_b64decode(str(text))))
        name.encode("utf-8")
        return Pin(cid, name, 0, None, 0, 0, 0, stamp, "")
    except (ValueError, RecursionError, errors.ProtocolError):
        raise errors.UsageError("after must be the `next` value of the previous page") from None


def pins(services: Services, session: Session, line: Line) -> None:
    """PINS: list all pins, newest first."""
    send_rows(session, (pin_row(pin) for page in services.gc_roots.pinned(MAX_PINS) for pin in page))
    session.reply()


def versions(services: Services, session: Session, line: Line) -> None:
    """VERSIONS: list the pins of a name, each with the blocks it shares with the previous version."""
    name, catalog = line.args[0], services.replicated_catalog
    if catalog.run(catalog.catalog.find_name, name) is None:
        services.anti_entropy.catch_up()  # it may have just been stored on another node
        if catalog.run(catalog.catalog.find_name, name) is None:
            services.anti_entropy.require_witnesses(services.config.cluster.write_quorum)
            raise errors.NotFound(f"no pin is called {name[:200]!r}")

    def rows() -> Iterator[dict[str, Any]]:
        cached: set[bytes] | None = None
        for pin, previous in pairwise(chain(pin_versions.live(catalog, name), [None])):
            assert pin is not None
            blocks = cached if cached is not None else _shared_blocks(services, None, pin)[0]
            cached, count, size = _shared_blocks(services, blocks, previous)
            yield {**pin_row(pin), "shared_blocks": count, "shared_bytes": size}

    send_rows(session, rows())
    session.reply()


def _shared_blocks(
    services: Services, blocks: set[bytes] | None, previous: Pin | None
) -> tuple[set[bytes] | None, int | None, int | None]:
    """Return the previous version's blocks, and the number and total bytes of those that are also in `blocks`."""
    if previous is None or previous.blocks > MAX_COMPARED_BLOCKS:
        return None, None, None
    previous_blocks: set[bytes] = set()
    count = size = 0
    try:
        for node in services.reader.walk(previous.cid):
            previous_blocks.add(node.cid.multihash)
            if blocks is not None and node.cid.multihash in blocks:
                count += 1
                size += node.size
    except errors.P2pfsError:  # a version that has lost a branch block is still listed
        return None, None, None
    return (previous_blocks, None, None) if blocks is None else (previous_blocks, count, size)
