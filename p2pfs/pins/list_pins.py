"""Handles PAGE and PINS, which list pins or distinct names, and VERSIONS, which lists the versions of a name."""

import itertools
import json
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, pairwise, repeat
from operator import attrgetter
from typing import Any

from p2pfs import errors
from p2pfs.base import base64url
from p2pfs.catalog import pin_versions
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.freshness import Freshness
from p2pfs.catalog.history import History
from p2pfs.catalog.pin_versions import check_pattern
from p2pfs.catalog.pins import MAX_NAME_BYTES, Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.content.reading.reader import Reader
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import Count, decode
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins import verbs
from p2pfs.pins.verbs import MAX_PAGE, ByName, ListedPin, PageRequest, PinPage, Version
from p2pfs.pins.versions import Versions
from p2pfs.pins.writing.undo_removal import Restorer
from p2pfs.protocol import wire
from p2pfs.protocol.limits import Limit
from p2pfs.transfers.streams import send_rows

PAGE_BYTES = 1024 * 1024
"""Size limit of a page. With long names, a page can end before it has `limit` entries."""
SCAN_BATCH_SIZE = 250
"""Number of pins scanned in one catalog query."""
MAX_SCAN_S = 0.1
"""Time limit of a filtered scan. The page then ends with what was found, so the first names appear quickly."""
MAX_COMPARED_BLOCKS = 256 * 1024
"""Versions with more blocks than this are not compared. A comparison of this size takes about 30 MB."""


class PageRows(list[ListedPin]):
    """The rows of one page, limited by count and by size."""

    def __init__(self, limit: int) -> None:
        super().__init__()
        self._limit = limit
        self._bytes = 0

    def add(self, pin: ListedPin) -> None:
        """Append a row and account for its size."""
        self.append(pin)
        self._bytes += 500 + 6 * len(pin.name)  # upper bound of its size as JSON

    @property
    def is_full(self) -> bool:
        """Whether the page has reached its count or size limit."""
        return len(self) == self._limit or self._bytes > PAGE_BYTES


@dataclass
class ListHandlers:
    """Lists pins from this node's catalog."""

    anti_entropy: AntiEntropy
    freshness: Freshness
    reader: Reader
    catalog: ReplicatedCatalog
    versions: Versions
    restorer: Restorer

    @handles(verbs.PAGE, admits_limited=True)
    def page(self, session: Session, request: PageRequest) -> PinPage:
        """Return a page of pins, or of names."""
        name, pattern = (it and it.removeprefix(PIN_SCHEME) for it in (request.name, request.pattern))
        request = request._replace(name=name, pattern=pattern)
        if request.pattern is not None:
            check_pattern(request.pattern)
        after = None if request.after is None else _decode_cursor(request.after)
        if request.begins is not None:
            names = self.catalog.run(self.catalog.catalog.names_with_prefix, request.begins, request.limit)
            return PinPage(names=tuple(truncate_names(names)))
        rows = PageRows(request.limit)
        if request.newest or (request.name is not None and not request.removed):
            self.freshness.require_current()
        if request.removed and request.ref is not None:
            last = self._fill(rows, list(self._to_restore(request.ref, after, session.limit))[: request.limit + 1])
        elif request.name is None and (request.newest or request.removed or request.pattern is not None):
            last = self._scan(rows, request, after)
        else:
            last = self._fill(rows, self._unfiltered(request, after), shows_forks=request.name is not None)
        is_by_removal = request.removed and request.name is None and request.ref is None
        return PinPage(tuple(rows), last and _encode_cursor(last, last.stamp if is_by_removal else last.position))

    def _fill(self, rows: PageRows, pins: list[Pin], shows_forks: bool = False) -> Pin | None:
        """Add the first pins to a page, and return its last pin if more follow."""
        last = None
        for pin, is_forked in zip(pins, self.versions.forked(pins) if shows_forks else repeat(False), strict=False):
            if rows.is_full:
                return last
            rows.add(self.versions.listed(pin)._replace(is_forked=is_forked))
            last = pin
        return None

    def _unfiltered(self, request: PageRequest, after: Pin | None) -> list[Pin]:
        """Return all pins, the pins of one name, or the removed versions of one name."""
        run, catalog, count = self.catalog.run, self.catalog.catalog, request.limit + 1
        if request.name is None:
            return run(catalog.pins, after, count)
        if not request.removed:
            return run(catalog.named, request.name, after, count)
        return run(catalog.named_in_trash, request.name, self.versions.grace_start_ms(), after, count)

    def _to_restore(self, ref: str, after: Pin | None, limit: Limit) -> Iterator[Pin]:
        """Yield what RESTORE would bring back: nothing if the REF is pinned and has no removed version."""
        for pin in limit.writable(self.restorer.find(ref), attrgetter("name")):
            if pin.removed and (after is None or _sort_key(pin) > _sort_key(after)):
                yield pin

    def _scan(self, rows: PageRows, request: PageRequest, last: Pin | None) -> Pin | None:
        """Add the matches of up to MAX_SCAN_S to a page, and return the pin to continue after."""
        run, catalog, deadline = self.catalog.run, self.catalog.catalog, time.monotonic() + MAX_SCAN_S
        count, pattern = min(request.limit, SCAN_BATCH_SIZE), request.pattern or "*"
        while True:
            if request.removed:
                matches, cursor = run(catalog.list_removed_names, self.versions.grace_start_ms(), last, count, pattern)
            else:
                matches, cursor = run(catalog.list_names, last, count, pattern, not request.newest)
            for number, (pin, versions) in enumerate(matches, 1):
                rows.add(self.versions.listed(pin, versions, self.versions.local_type(pin)))
                if rows.is_full:
                    return pin if cursor is not None or number < len(matches) else None
            last = cursor
            if last is None or time.monotonic() > deadline:
                return last

    @handles(verbs.PINS, admits_limited=True)
    def pins(self, session: Session, request: None) -> None:
        """List all pins, newest first."""
        def rows(after: Pin | None = None) -> Iterator[ListedPin]:
            while page := self.catalog.run(self.catalog.catalog.pins, after, MAX_PAGE):
                yield from map(self.versions.listed, page)
                after = page[-1]

        send_rows(session, rows())

    @handles(verbs.VERSIONS, admits_limited=True)
    def list_versions(self, session: Session, request: ByName) -> None:
        """List the pins of a name, each with the blocks it shares with the previous version."""
        name, catalog = request.name.removeprefix(PIN_SCHEME), self.catalog
        self.freshness.require_current()
        if catalog.run(catalog.catalog.find_name, name) is None:
            self.anti_entropy.catch_up()  # it may have just been stored on another node
            if catalog.run(catalog.catalog.find_name, name) is None:
                self.freshness.require_witnesses()
                raise errors.NotFound(f"no pin is called {name[:200]!r}")

        def rows() -> Iterator[Version]:
            cached: set[bytes] | None = None
            for pin, previous in pairwise(chain(pin_versions.live(catalog, name), [None])):
                assert pin is not None
                blocks = cached if cached is not None else self._shared_blocks(None, pin)[0]
                cached, count, size = self._shared_blocks(blocks, previous)
                it = self.versions.listed(pin)
                yield Version(
                    it.cid, name, it.size, it.sha256, it.replicas, it.blocks, it.created, count, size, it.coding,
                    it.version, it.author, it.tags,
                )

        send_rows(session, rows())

    def _shared_blocks(
        self, blocks: set[bytes] | None, previous: Pin | None
    ) -> tuple[set[bytes] | None, int | None, int | None]:
        """Return the previous version's blocks, and the number and total bytes of those that are also in `blocks`."""
        if previous is None or previous.blocks > MAX_COMPARED_BLOCKS:
            return None, None, None
        previous_blocks: set[bytes] = set()
        count = size = 0
        try:
            for node in self.reader.walk(previous.cid):
                previous_blocks.add(node.cid.multihash)
                if blocks is not None and node.cid.multihash in blocks:
                    count += 1
                    size += node.size
        except errors.P2pfsError:  # a version that has lost a branch block is still listed
            return None, None, None
        return (previous_blocks, None, None) if blocks is None else (previous_blocks, count, size)


def truncate_names(names: list[str]) -> list[str]:
    """Return as many leading names as fit into a response, plus the last name."""
    budget = PAGE_BYTES - 6 * MAX_NAME_BYTES - 100
    sizes = itertools.accumulate(len(wire.dump_json(name)) + 1 for name in names)
    return list(dict.fromkeys([*names[: sum(size <= budget for size in sizes)], *names[-1:]]))


def _sort_key(pin: Pin) -> tuple[int, bytes, str, int]:
    """Return the sort key that lists the newest pin first."""
    return -pin.position, pin.cid.encode(), pin.name, pin.serial


def _encode_cursor(pin: Pin, order: int) -> str:
    """Encode a cursor that continues a listing after this pin. `order` is the value by which that is sorted."""
    serial = [pin.serial] if pin.serial else []
    return base64url.encode(json.dumps([order, str(pin.cid), pin.name, *serial]).encode())


def _decode_cursor(text: str) -> Pin:
    """Decode a cursor from `_encode_cursor` into a pin with only the fields that queries use. Raises UsageError."""
    try:
        fields = decode(list[Any], json.loads(base64url.decode(text)))
        order, cid, name, serial = decode(tuple[Count, CID, str, Count], fields if len(fields) > 3 else [*fields, 0])
        name.encode("utf-8")
        return Pin(cid, name, 0, None, 0, 0, 0, order, "", history=History(serial, order, order, 0))
    except (ValueError, RecursionError, errors.ProtocolError):
        raise errors.UsageError("after must be the `next` value of the previous page") from None
