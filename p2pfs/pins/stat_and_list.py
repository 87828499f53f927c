"""Handles RESOLVE, STAT, LIST and NOTES, which describe stored content."""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.buckets import encryption
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.names import SCHEME, check_text, split_name
from p2pfs.buckets.rows import object_of
from p2pfs.buckets.verbs import Bucket
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import MAX_COUNT
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.reading.reader import Reader
from p2pfs.disks.buffers import BufferPool
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.directory import DirEntry
from p2pfs.local.gitignore import decode_path
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins import verbs
from p2pfs.pins.encrypted_pins import encrypted_pin_of
from p2pfs.pins.reach import EVERYWHERE, Reach
from p2pfs.pins.resolve_ref import ResolvedRef, Resolver, ambiguous
from p2pfs.pins.verbs import ByRef, Entry, Notes, Resolved, Stat
from p2pfs.protocol import wire
from p2pfs.transfers.streams import send_rows

MAX_NOTES = 64
MAX_SCANNED_NOTES = 1000


@dataclass
class StatHandlers:
    """Describes what a REF means."""

    paced_buffers: BufferPool
    objects: Objects
    fetcher: Fetcher
    reader: Reader
    catalog: ReplicatedCatalog
    resolver: Resolver
    reach: Reach = EVERYWHERE

    @handles(verbs.STATOBJECT)
    def stat_object(self, session: Session, request: ByRef) -> Stat:
        """Like `stat`, for a caller who knows that the CID of an encrypted object gives ciphertext."""
        stat = self._describe(resolved := self.resolver.find_to_read(request.ref))
        if self.resolver.is_encrypted_pin(resolved):
            return stat._replace(entries=None, sha256=None, encryption="client")
        if (obj := resolved.encrypted) is None:
            return stat
        return stat._replace(size=obj.length, total_size=obj.length, encryption=encryption.mode(obj.encryption))

    @handles(verbs.RESOLVE, admits_limited=True)
    def resolve_ref(self, session: Session, request: ByRef) -> Resolved:
        """Resolve a REF, reading only the blocks along its path. A small file's content is sent inline."""
        self.paced_buffers.refuse_overload()  # a gateway resolves before it starts its response
        resolved = self.resolver.find_plain(request.ref)
        if resolved.cid.codec == RAW:
            with self.paced_buffers.share_for(session.quota_key).buffer() as view:
                size = self.reader.block(resolved.cid, view)
                small = bytes(view[:size]) if size <= wire.MAX_SMALL else None
            if small is not None:
                session.part(small)
            entry = dag.Description("file", size)
        else:
            entry = self.reader.entry(resolved.cid)
            self._name_root(resolved)
        return Resolved(resolved.cid, *entry, resolved.trail, is_object=resolved.row_key is not None)

    def _name_root(self, resolved: ResolvedRef) -> None:
        """A client may have the branches in its own cache, and ask for what is below them next."""
        if not resolved.cid.is_leaf:
            self.reach.follow(resolved.trail[0], [resolved.cid])

    @handles(verbs.LIST, admits_limited=True)
    def list_entries(self, session: Session, request: ByRef) -> None:
        """List a directory's entries, a bucket's objects under a key prefix, or, for `s3://`, all buckets."""
        send_rows(session, self._entries(request.ref))

    def _entries(self, ref: str) -> Iterable[Entry | Bucket]:
        if ref == SCHEME:
            return self.objects.buckets()
        if ref.startswith(SCHEME):
            try:
                self.objects.bucket(split_name(ref)[0])
            except (errors.NotFound, errors.Unready) as error:
                return self._directory(self.resolver.pin_without_bucket(ref, error))
        else:
            try:
                resolved = self.resolver.find_to_read(ref)
                self.resolver.refuse_encrypted_name(ref, resolved)
                return self._directory(resolved)
            except (errors.NotFound, errors.Unavailable):
                if not self.objects.has_bucket(split_name(ref)[0]):
                    raise
                if self._has_names_in(check_text(ref).removesuffix("/") + "/"):  # the client lists those
                    if next(self.objects.list_objects(*split_name(ref)), None):
                        raise ambiguous(ref, is_folder=True) from None
                    raise
        objects = map(object_of, self.objects.list_objects(*split_name(ref)))
        return (Entry(it.key, CID.parse(it.cid), "file", it.length) for it in objects)

    def _has_names_in(self, folder: str) -> bool:
        first = self.catalog.run(self.catalog.catalog.names_from, folder, 1)
        return any(it.startswith(folder) for it in first)

    def _directory(self, resolved: ResolvedRef) -> Iterator[Entry]:
        for entry, (kind, size, mode, mtime) in self.reader.entries(resolved.cid):
            self.reach.follow(resolved.trail[0], [entry.cid])
            yield Entry(decode_path(entry.name), entry.cid, kind, size, mode=mode, mtime=mtime)

    @handles(verbs.STAT, admits_limited=True)
    def stat(self, session: Session, request: ByRef) -> Stat:
        """Return the size, block count and other details of a root or of a path inside it."""
        return self._describe(self.resolver.find_plain(request.ref))

    def _describe(self, resolved: ResolvedRef) -> Stat:
        cid, branch = resolved.cid, self.fetcher.branch
        kind, size, mode, mtime = self.reader.entry(cid)
        self._name_root(resolved)
        blocks, stored_bytes = self.reader.totals(cid)
        pins = self.catalog.run(self.catalog.catalog.some_pins_of, cid)
        version = resolved.root_pin
        if version is not None and not resolved.path:
            pins = [version, *(pin for pin in pins if pin.name != version.name)]
        names = [pin.name for pin in sorted(pins, key=lambda pin: -pin.position)]
        if resolved.row_key is not None:
            names.append(f"{SCHEME}{resolved.row_key.bucket}/{resolved.row_key.key}")
        entries, total_size = None, size
        if kind == "directory":
            entries = sum(1 for _ in dag.entries(branch, cid))
            total_size = pins[0].size if pins else content_size(branch, cid)
        expires_ms = max((pin.expires or math.inf for pin in pins), default=math.inf)
        coding = self.resolver.protection_of(resolved, pins).coding
        return Stat(
            cid, kind, size, blocks, stored_bytes, entries,
            target=decode_path(dag.symlink_target(cid, branch(cid))) if kind == "symlink" else None,
            sha256=next((pin.sha256 for pin in pins if pin.sha256), None), pins=names, total_size=total_size,
            created=next((pin.created for pin in pins if pin.created), None),
            expires=None if math.isinf(expires_ms) else expires_ms / 1000, mode=mode, mtime=mtime,
            coding=str(coding) if coding else None, version=version and version.version_id,
            author=(version and version.author) or None, tags=version.tags if version else (),
        )

    @handles(verbs.NOTES, admits_limited=True)
    def notes(self, session: Session, request: ByRef) -> Notes:
        """Return the notes of an object, or of the pins that a REF may mean, or none if one of them lacks them."""
        resolved = self.resolver.find(request.ref)
        found = self._notes_of(resolved)
        notes = [] if None in found or len(found) > MAX_NOTES else sorted(map(str, found))
        return Notes(resolved.cid, [decode_path(it) for it in resolved.path], notes)

    def _notes_of(self, resolved: ResolvedRef) -> set[PinNotes | None]:
        if resolved.row_key:
            return {PinNotes.unscanned(("",) if resolved.is_private else ())}
        if resolved.root_pin is not None:
            return {resolved.root_pin.notes}
        root = (resolved.trail or [resolved.cid])[0]
        pins = self.catalog.run(self.catalog.catalog.pins_with_notes, root, MAX_SCANNED_NOTES)
        if not pins and (removed := encrypted_pin_of(self.catalog, root)):
            return {removed.notes}
        notes = {pin.notes and pin.notes._replace(sequence=0) for pin in pins}
        return notes if len(pins) < MAX_SCANNED_NOTES else {None}


# --- the size of a tree --------------------------------------------------------------------------------
# Computes the size of a directory tree, as `du --apparent-size` does.

def content_size(load: BlockLoader, root: CID, known: dict[CID, int] | None = None) -> int:
    """Return the total bytes of all files below a directory, counting each occurrence. Raises Malformed.

    Calls that share `known` read what their trees have in common once.
    """
    known = {} if known is None else known
    stack = [root]
    while stack:
        cid = stack[-1]
        if cid not in known:
            sizes = {entry: _size(load, entry, known) for entry in dag.entries(load, cid)}
            unvisited = {entry.cid for entry, size in sizes.items() if size is None}
            if unvisited:
                stack += unvisited
                continue
            known[cid] = min(MAX_COUNT, sum(size or 0 for size in sizes.values()))
        stack.pop()
    return known[root]


def _size(load: BlockLoader, entry: DirEntry, known: dict[CID, int]) -> int | None:
    """Return an entry's size, or None for a directory that has not been visited yet."""
    if entry.cid.is_leaf:
        return entry.tsize
    if entry.cid not in known:
        block = load(entry.cid)
        kind = dag.kind(entry.cid, block)
        if kind == "directory":
            return None
        known[entry.cid] = dag.file_size(entry.cid, block) if kind == "file" else 0
    return known[entry.cid]
