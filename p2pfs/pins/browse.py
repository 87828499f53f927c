"""Handles BROWSE, which lists pins or the objects of a bucket as folders."""

import functools
from collections.abc import Callable
from dataclasses import dataclass

import xxhash

from p2pfs import errors
from p2pfs.buckets.folder_scan import (
    LOOKUP_WORK,
    MAX_BATCH,
    MAX_WORK,
    PAGE_BYTES,
    fold,
    has_words,
    position_after,
    walk,
)
from p2pfs.buckets.names import is_utf8
from p2pfs.buckets.rows import OBJECT, VERSION, object_of
from p2pfs.catalog.pins import MAX_VERSIONS, Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.content.stripes.components import StripeStore
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import MIN_VERSION, RowKey
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins.gateway_verbs import (
    BROWSE,
    FILES_STAMP,
    FIND_PIN,
    BrowsedName,
    BrowsedPage,
    BrowseRequest,
    Scan,
    VersionOf,
)
from p2pfs.pins.verbs import ListedPin
from p2pfs.pins.versions import Versions

ROW_KINDS = {"live": (OBJECT,), "removed": (VERSION,), "any": (OBJECT, VERSION)}
"""For each `state`, the ledger rows in which its keys are found."""


@dataclass
class BrowseHandlers:
    """Lists pins and objects for the console."""

    raft_node: RaftNode
    stripes: StripeStore
    catalog: ReplicatedCatalog
    versions: Versions

    @handles(BROWSE, admits_limited=True)
    def browse(self, session: Session, request: BrowseRequest) -> BrowsedPage:
        """Return a page from this node's replica."""
        scan, bucket, state = request
        if not is_utf8("".join((bucket, scan.folder, scan.start, scan.begins, scan.search))):
            return BrowsedPage([], None)  # every name is valid UTF-8
        if not bucket:
            return self._pins(state == "removed", scan)
        if session.peer.limit:
            raise errors.Forbidden("a limited token has no buckets")
        page = self.raft_node.read(lambda reader: _objects(reader, bucket, state, scan))
        self.stripes.loader.reads.note_rows(it.value for it in page.entries)
        return page

    @handles(FIND_PIN, admits_limited=True)
    def find_pin(self, session: Session, request: VersionOf) -> list[ListedPin]:
        """Look one pin up."""
        pin = self.versions.exact(*request)
        if pin is None or (pin.removed and pin.removed_ms < self.versions.grace_start_ms()):
            return []
        return [self.versions.listed(pin, kind=self.versions.local_type(pin))]

    @handles(FILES_STAMP)
    def stamp(self, session: Session, request: None) -> str:
        """Hash the state of the catalog and of the ledger."""
        catalog = self.catalog.catalog
        state = self.catalog.run(lambda: (catalog.digests(), catalog.counts()))
        return xxhash.xxh3_64_hexdigest(repr((state, self.raft_node.applied.seq)).encode())

    def _pins(self, is_removed: bool, scan: Scan) -> BrowsedPage:
        catalog, pins = self.catalog.catalog, dict[str, Pin | None]()
        since_ms = self.versions.grace_start_ms() if is_removed else None

        def describe(name: str) -> BrowsedName | None:
            pins[name], versions = catalog.newest_version(name, since_ms) or (None, 0)
            return BrowsedName(name, versions) if pins[name] else None

        def read() -> BrowsedPage:
            page = scan_folder(scan, functools.partial(catalog.names_from, is_removed=is_removed), describe)
            pins.update((it.key, catalog.find_name(it.key[:-1])) for it in page.entries if not it.versions)
            return page

        page, listed = self.catalog.run(read), []
        for entry in page.entries:
            kind = (pin := pins[entry.key]) and self.versions.local_type(pin)
            if pin and entry.versions:
                listed.append(entry._replace(pin=self.versions.listed(pin, entry.versions, kind)))
            elif kind != "directory" or (pin and pin.is_encrypted):  # otherwise the pin stands for this subfolder
                listed.append(entry)
        return page._replace(entries=listed)


def _objects(reader: LedgerReader, bucket: str, state: str, scan: Scan) -> BrowsedPage:
    def keys_from(start: str, count: int) -> list[str]:
        pages = (reader.wire_after(RowKey(kind, bucket, start, MIN_VERSION), count) for kind in ROW_KINDS[state])
        return sorted(row[2] for page in pages for row in page)[:count]

    def describe(key: str) -> BrowsedName | None:
        current = reader.row(RowKey(OBJECT, bucket, key))
        if current is not None and state == "removed":
            return None
        older = reader.after(RowKey(VERSION, bucket, key, MIN_VERSION), MAX_VERSIONS, key + "\0") if has_older else []
        versions = [*([current] if current else []), *(row for row in older if object_of(row).cid)]
        shown = versions or (older if state == "any" else [])
        return BrowsedName(key, min(len(versions), MAX_VERSIONS), shown[0].value or "") if shown else None

    with reader.read_transaction():
        has_older = reader.usage(VERSION, bucket).rows > 0
        return scan_folder(scan, keys_from, describe)


def scan_folder(
    scan: Scan, names_from: Callable[[str, int], list[str]], describe: Callable[[str], BrowsedName | None]
) -> BrowsedPage:
    """Return a page, with bounded work.

    `names_from(start, count)` returns the first `count` names from `start` on, which may repeat. `describe` returns
    None to omit a name.
    """
    entries: list[BrowsedName] = []
    words, position, work, size = fold(scan.search).split(), scan.start, 0, 0

    def read(start: str, count: int) -> list[str]:
        nonlocal work
        batch = names_from(start, count)
        work += LOOKUP_WORK + len(batch)
        return batch

    for name, item in walk(
        read, str, lambda used: min(MAX_BATCH, 4 * used) or 16,  # names inside a subfolder are read in vain
        prefix=scan.folder + scan.begins, start=scan.start, delimiter="" if scan.is_recursive else "/",
        offset=len(scan.folder),
    ):
        if len(entries) == scan.limit or size > PAGE_BYTES:
            return BrowsedPage(entries, position)
        position = position_after(name, is_subfolder=item is None)
        entry = BrowsedName(name) if item is None else None
        if item is not None and has_words(name[len(scan.folder) :], words):
            entry = describe(name)
            work += LOOKUP_WORK + (entry.versions if entry else 0)
        if entry:
            entries.append(entry)
            size += 12 * len(name) + 2 * len(entry.value) + 600  # an upper bound of its JSON
        if work >= MAX_WORK:
            return BrowsedPage(entries, position)
    return BrowsedPage(entries, None)
