"""Handles FOLDER, with which a mount lists pins and objects. Unlike BROWSE, it shows no more than a reader may see."""

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from p2pfs.buckets.bucket_objects import Objects, listed_objects
from p2pfs.buckets.folder_scan import MAX_BATCH, PAGE_BYTES, position_after, walk
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.rows import OBJECT, VERSION
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.freshness import Freshness
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.stripes.components import StripeStore
from p2pfs.formats.ipld.cid import CID
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import MIN_VERSION, Row, RowKey
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins import verbs
from p2pfs.pins.overlaps import Overlaps
from p2pfs.pins.verbs import FolderEntry, FolderPage, FolderRequest
from p2pfs.protocol import wire


@dataclass
class FolderHandlers:
    """Lists pins and objects for mounts."""

    anti_entropy: AntiEntropy
    freshness: Freshness
    raft_node: RaftNode
    objects: Objects
    master_keys: MasterKeys
    stripes: StripeStore
    fetcher: Fetcher
    catalog: ReplicatedCatalog

    @handles(verbs.FOLDER, admits_limited=True)
    def folder(self, session: Session, request: FolderRequest) -> FolderPage:
        """Return a page of a folder."""
        entries = (self._objects if request.bucket else self._pins)(request)
        is_last = len(entries) < request.limit
        while len(entries) > 1 and len(wire.encode_body(entries)) > PAGE_BYTES:
            entries, is_last = entries[: len(entries) // 2], False
        following = None if is_last else position_after(entries[-1].name, entries[-1].is_folder)
        return FolderPage([it for it in entries if request.bucket or it.is_folder or it.cid], following)

    def _pins(self, request: FolderRequest) -> list[FolderEntry]:
        catalog, pins = self.catalog.catalog, dict[str, tuple[Pin, CID]]()

        def describe(entry: FolderEntry) -> FolderEntry:
            pin = catalog.find_name(entry.name) if entry.name else None  # without one, it only moves the position
            if pin is None:
                return entry
            pins[pin.name] = pin, pin.cid
            return entry._replace(cid=pin.cid, size=pin.size, created=pin.created, is_encrypted=pin.is_encrypted)

        def read() -> list[FolderEntry]:
            found = _scan(request, lambda start, count: catalog.names_from(start, count, is_removed=False), str)
            return [entry if name is None else describe(entry) for entry, name in found]

        self.freshness.require_current()
        if request.is_lookup:
            self._require_certainty(request.start)
        entries = self.catalog.run(read)
        refusals = dict(Overlaps(self.catalog, self.fetcher).with_two_contents(pins))
        return [entry._replace(error=refusals[entry.name]) if entry.name in refusals else entry for entry in entries]

    def _require_certainty(self, name: str) -> None:
        """Raise Unavailable if this node knows no such pin or folder, but absent members may."""
        catalog = self.catalog.catalog

        def is_known() -> bool:
            below = catalog.names_from(f"{name}/", 1, is_removed=False)
            return bool(catalog.find_name(name)) or any(it.startswith(f"{name}/") for it in below)

        # Programs probe many names that do not exist, so the others are asked only if there is reason for doubt.
        if self.freshness.missing_witnesses() and not self.catalog.run(is_known):
            self.anti_entropy.catch_up()
            self.freshness.require_witnesses()

    def _objects(self, request: FolderRequest) -> list[FolderEntry]:
        kinds = (OBJECT, VERSION) if request.with_deleted else (OBJECT,)

        def scan(reader: LedgerReader) -> list[tuple[FolderEntry, Row | None]]:
            def read(start: str, count: int) -> list[Row]:
                pages = (reader.after(RowKey(kind, request.bucket, start, MIN_VERSION), count) for kind in kinds)
                return sorted(itertools.chain(*pages), key=_key)[:count]

            with reader.read_transaction():
                return _scan(request, read, _key)

        self.objects.bucket(request.bucket)  # this also brings the replica up to date
        found = self.raft_node.read(scan)
        rows = self.stripes.loader.reads.noting(row for _, row in found if row)
        objects = listed_objects(self.master_keys, rows, not request.with_deleted)
        return [
            it if row is None else FolderEntry.of(next(objects))._replace(has_folder=it.has_folder) for it, row in found
        ]


def _scan[Item](
    request: FolderRequest, read: Callable[[str, int], Sequence[Item]], name_of: Callable[[Item], str]
) -> list[tuple[FolderEntry, Item | None]]:
    found = list(itertools.islice(walk(
        read, name_of, lambda used: min(MAX_BATCH, request.limit, 4 * used or 16),
        prefix=request.folder + request.begins, start=request.start, delimiter="/", offset=len(request.folder),
    ), request.limit))
    listed = {name for name, _ in found}

    def entry(name: str, is_folder: bool) -> FolderEntry:
        if is_folder:
            return FolderEntry(name, is_folder=True)
        subfolder = f"{name}/"
        is_beyond = subfolder > found[-1][0] and any(name_of(it).startswith(subfolder) for it in read(subfolder, 1))
        return FolderEntry(name, has_folder=is_beyond or subfolder in listed)

    return [(entry(name, item is None), item) for name, item in found]


def _key(row: Row) -> str:
    return row.row_key.key
