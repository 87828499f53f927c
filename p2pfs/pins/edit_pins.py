"""Handles REPIN and UNPINS. They take exact names, whereas a REF could also mean a CID, a path or an object."""

import contextlib
import itertools
import time
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

from p2pfs import errors, green
from p2pfs.catalog import pin_versions
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import Pin, check_name
from p2pfs.catalog.protection import Protection
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.ingest import Ingest
from p2pfs.content.reading.reader import Reader
from p2pfs.content.replicate import Replicator
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.upload import Uploads
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.balanced import Block, DagLink
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import DirEntry, build_directory
from p2pfs.formats.ipld.directory_edit import Change, edit_tree
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.source_notes import SourceNotes
from p2pfs.local.gitignore import decode_path
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins.encrypted_pins import is_encrypted
from p2pfs.pins.gateway_verbs import REPIN, UNPINS, ExactPin, RepinRequest, UnpinRequest
from p2pfs.pins.reach import EVERYWHERE, Reach
from p2pfs.pins.stat_and_list import content_size
from p2pfs.pins.versions import Versions, checked_name
from p2pfs.transfers.records import ingest_progress

MAX_WAIT_S = 600.0
"""How long a change waits for other changes to the same name."""
_locks: weakref.WeakValueDictionary[tuple[str, str], Any] = weakref.WeakValueDictionary()


@dataclass
class EditHandlers:
    """Changes pins for the console."""

    config: Callable[[], Config]
    local: LocalStore
    cluster: Cluster
    fetcher: Fetcher
    replicator: Replicator
    stripes: StripeStore
    uploads: Uploads
    reader: Reader
    catalog: ReplicatedCatalog
    versions: Versions
    reach: Reach = EVERYWHERE

    @handles(REPIN, admits_limited=True)
    def repin(self, session: Session, request: RepinRequest) -> ExactPin:
        """Give a name a new current version, or move its versions to another."""
        if [request.version, request.changes, request.to].count(None) != 2:
            raise errors.UsageError("REPIN requires either version, changes or to")
        if request.dry_run and request.to is None:
            raise errors.UsageError("only a rename has a dry run")
        session.limit.require_write(checked_name(request.name))
        session.limit.require_write(request.to or request.name)
        self.catalog.check_space()
        pin = self._add_version(session, request) if request.to is None else self._rename(session, request, request.to)
        return ExactPin(pin.name, pin.cid)

    def _rename(self, session: Session, request: RepinRequest, to: str) -> Pin:
        """Pin all versions under the new name, and only then remove the old ones. Their blocks stay pinned throughout.
        """
        catalog, name = self.catalog, request.name
        try:
            check_name(to)
        except errors.ProtocolError as error:
            raise errors.Refused(str(error)) from None
        if not name or to in ("", name):
            raise errors.UsageError("a rename needs two different names")
        current = self._base(request)
        if request.dry_run:
            self._versions_to_rename(name, to)
            return current._replace(name=to)
        upload = self.uploads.open_upload(Redundancy.of_replicas(current.replicas))
        first, second = sorted((name, to))  # opposite renames must not wait for each other
        with (
            ingest_progress(session, ingest := upload.ingest), upload, self._exclusive(ingest, first),
            self._exclusive(ingest, second), self.replicator.uncommitted.borrowing(),
        ):
            versions = self._versions_to_rename(name, to)
            renamed = [it._replace(name=to, origin=self.cluster.id) for it in reversed(versions)]
            for start in range(0, len(renamed), pin_versions.PAGE):
                page = renamed[start : start + pin_versions.PAGE]
                self.versions.commit_pins(upload, page, session.rights_as(request.role), borrows=True)
            if list(pin_versions.live(catalog, name)) != versions or not self._is_free(to, versions):
                raise errors.Refused(
                    f"{name!r} or {to!r} was changed in the meantime; both names stay, see their versions"
                )
            pin_versions.remove_versions(catalog, versions, self.cluster.id)
        return renamed[-1]

    def _versions_to_rename(self, name: str, to: str) -> list[Pin]:
        versions = list(pin_versions.live(self.catalog, name))
        if not versions:
            raise errors.Refused(f"{name!r} was removed in the meantime")
        if not self._is_free(to, versions):
            raise errors.Refused(f"{to!r} already exists")
        return versions

    def _is_free(self, name: str, versions: list[Pin]) -> bool:
        """Return whether a name has nothing but what an interrupted rename of these versions may have left."""
        # Another name may have got the same content in the same second. It must not lose its lifetime or its replicas.
        identity = attrgetter("cid", "created", "expires", "replicas")
        catalog, ours = self.catalog, set(map(identity, versions))
        for place, pin in enumerate(pin_versions.live(catalog, name)):
            if identity(pin) not in ours:
                # The old name loses its oldest versions first, so the current one is never among those.
                removed = catalog.run(catalog.catalog.record, (pin.cid, versions[0].name))
                if place == 0 or removed is None or not removed.removed or removed.created != pin.created:
                    return False
        return True

    def _add_version(self, session: Session, request: RepinRequest) -> Pin:
        """Pin an earlier `version` again, or the directory after `changes`, if its root still is `base`."""
        catalog = self.catalog
        old = Protection.of(self._base(request))
        if old.map is not None:
            self.stripes.preload(old.map)
        upload = self.uploads.open_upload(old.policy)
        with ingest_progress(session, ingest := upload.ingest), upload, self._exclusive(ingest, request.name):
            pin = base = self._base(request)
            if request.changes is not None:
                if is_encrypted(base):
                    raise errors.Encrypted.by_client(base.name)
                changes = [self._change(*it) for it in request.changes]
                root = self._edited(ingest, base.cid, changes)
                size = content_size(self.fetcher.branch, root)
                pin = base._replace(cid=root, size=size, sha256=None, notes=_edited_notes(base, changes))
            blocks = upload.include(pin.cid)
            upload.finish()
            if self._base(request).cid != base.cid:
                raise errors.Refused(f"{pin.name!r} got another version in the meantime; try again")
            if catalog.run(catalog.catalog.find_name, pin.name):  # a removed name comes back with its date
                pin = self.versions.dated(pin)
            pin = Protection(old.policy.replicas).apply(pin)._replace(
                blocks=blocks, removed=False, origin=self.cluster.id, expires=None if pin.removed else pin.expires
            )
            self.versions.commit_pins(upload, [pin], session.rights_as(request.role))
            if request.changes is not None:
                for added in (entry for _, entry in changes if entry is not None):
                    self.replicator.uncommitted.end_sequel(added.cid)
                self._check_no_other_change(base, pin)
        return pin

    def _base(self, request: RepinRequest) -> Pin:
        """Return the record that the new version is made from. Raises NotFound."""
        catalog, name = self.catalog, request.name
        if request.version is not None:
            pin = catalog.run(catalog.catalog.record, (request.version, name))
        else:
            pin = catalog.run(catalog.catalog.find_name, name)
        if pin is None or not self.reach.readable([pin.cid]):  # a tombstone outlasts the trash
            raise errors.NotFound(f"{name[:200]!r} has no such version")
        if request.base is not None and pin.cid != request.base:
            raise errors.Refused(f"{name!r} got another version in the meantime; try again")
        return pin

    def _check_no_other_change(self, base: Pin, new: Pin) -> None:
        """Raise Refused if another node also changed `base`. Both publish before they look, so at least one notices."""
        catalog = self.catalog
        for other in catalog.run(catalog.catalog.named, new.name, None, 2):
            if other.cid not in (base.cid, new.cid) and other.stamp > base.stamp:
                raise errors.Refused(
                    f"{new.name!r} was changed through another node at the same time, so its current version may lack "
                    f"one of the changes; both are among its versions: this one is {new.cid}, and the other {other.cid}"
                )

    @contextlib.contextmanager
    def _exclusive(self, ingest: Ingest, name: str) -> Iterator[None]:
        """Let changes to one name take turns on this node, so that each builds on the one before."""
        lock, deadline = _locks.setdefault((self.cluster.id, name), green.Semaphore()), time.monotonic() + MAX_WAIT_S
        while not lock.acquire(timeout=1.0):
            ingest.check()
            if time.monotonic() > deadline:
                raise errors.Busy(f"other changes to {name!r} are still running; try again")
        try:
            yield
        finally:
            lock.release()

    def _change(self, path: str, cid: CID | None) -> Change:
        segments = tuple(path.encode("utf-8", "surrogateescape").split(b"/")) if path else ()
        return Change(segments, None if cid is None else self._entry(cid))

    def _entry(self, cid: CID) -> DirEntry:
        self.reach.require(cid)
        if branch.is_plain(cid):
            return DirEntry(b"", cid, self.reader.entry(cid).size or 0)
        block = self.fetcher.branch(cid)
        return DirEntry(b"", cid, len(block) + sum(tsize for _, tsize in dag.children(cid, block)))

    def _edited(self, ingest: Ingest, root: CID, changes: list[Change]) -> CID:
        def encode(entries: list[DirEntry], attributes: bytes) -> tuple[DagLink, list[Block]]:
            link, blocks = build_directory(entries, ingest.profile, attributes)
            return link, list(blocks)

        def build(entries: list[DirEntry], attributes: bytes) -> DagLink:
            link, blocks = self.local.run(encode, entries, attributes)
            ingest.add_branches(blocks)
            return link

        edited = edit_tree(self.fetcher.branch, build, self._entry(root), changes)
        if edited is None:
            raise errors.UsageError("a change cannot remove the root; remove the pin")
        ingest.flush()
        return edited.cid

    @handles(UNPINS, admits_limited=True)
    def unpin_exactly(self, session: Session, request: UnpinRequest) -> float:
        """Remove pins."""
        catalog = self.catalog
        pins: list[Pin] = []
        for name, cid in request.pins:
            session.limit.require_write(name)
            if cid is not None:
                pins += (it for it in catalog.run(catalog.catalog.find_cid, CID.parse(cid)) if it.name == name)
            elif name:
                pins += pin_versions.live(catalog, name)
            else:
                raise errors.ProtocolError("a pin without a name needs a CID")
        if not request.dry_run:
            pin_versions.remove_versions(catalog, pins, self.cluster.id)
        return catalog.now_ms() / 1000 + self.config().storage.gc_grace


def _edited_notes(base: Pin, changes: list[Change]) -> PinNotes | None:
    """Keep what was private, also where it moves: that is a removal, and then an addition."""
    if base.notes is None:
        return None
    try:
        notes = SourceNotes(private=SourceNotes.decode(base.notes.data).private, has_more_gaps=True)
    except errors.Malformed:  # they are of a later version
        return None
    steps = ((decode_path(b"/".join(path)), entry) for path, entry in changes)
    for (source, removed), (target, added) in itertools.pairwise(steps):
        if removed is None and added is not None:
            notes = notes.with_move(source, target)
    return base.notes._replace(data=notes.encode())
