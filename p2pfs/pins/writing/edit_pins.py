"""Handles REPIN and UNPINS. They take exact names, whereas a REF could also mean a CID, a path or an object."""

from collections.abc import Callable
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.catalog import pin_versions
from p2pfs.catalog.history import position_of
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.protection import Protection
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.content.progress import keeping_alive
from p2pfs.content.replicate import Replicator
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.upload import Uploads
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory_edit import Change
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins.gateway_verbs import REPIN, UNPINS, ExactPin, RepinRequest, UnpinRequest
from p2pfs.pins.reach import EVERYWHERE, Reach
from p2pfs.pins.versions import Versions, checked_name
from p2pfs.pins.writing.caller import Caller
from p2pfs.pins.writing.directory_editor import DirectoryEditor, Edit
from p2pfs.pins.writing.undo_removal import Restorer
from p2pfs.pins.writing.version_writer import VersionWriter
from p2pfs.transfers.records import ingest_progress


@dataclass
class EditHandlers:
    """Changes pins for the console."""

    config: Callable[[], Config]
    cluster: Cluster
    replicator: Replicator
    stripes: StripeStore
    uploads: Uploads
    catalog: ReplicatedCatalog
    versions: Versions
    writer: VersionWriter
    editor: DirectoryEditor
    restorer: Restorer
    reach: Reach = EVERYWHERE

    @handles(REPIN, admits_limited=True)
    def repin(self, session: Session, request: RepinRequest) -> ExactPin:
        """Give a name a new current version, or bring removed ones back."""
        session.limit.require_write(checked_name(request.name))
        self.catalog.check_space()
        caller = Caller.of(session, self.cluster.name, request.role, request.author)
        if request.version is not None and request.changes is None:
            pin = self._go_back(session, caller, request, request.version)
        elif request.changes is not None and request.version is None:
            pin = self._edit(session, caller, request, request.changes)
        else:
            raise errors.UsageError("REPIN requires either version or changes")
        return ExactPin(pin.name, pin.cid)

    def _go_back(self, session: Session, caller: Caller, request: RepinRequest, version: str) -> Pin:
        """Going back to earlier content is a new version. Only a name without any gets the old one, with its date."""
        pin = self.versions.exact(request.name, version)
        if pin is None or not self.reach.readable([pin.cid]):  # a tombstone outlasts the trash
            raise errors.NotFound(f"{request.name[:200]!r} has no such version")
        if request.undoes or self.writer.newest(pin.name) is None:
            records = self.restorer.removed_with(pin) if request.undoes else [pin]
            self.restorer.bring_back(session, records, caller.rights)
            return pin
        protection = Protection.of(pin)
        if protection.map is not None:
            self.stripes.preload(protection.map)
        upload = self.uploads.open_upload(protection.policy)
        with ingest_progress(session, upload.ingest), upload:
            blocks = upload.include(pin.cid)
            upload.finish()
            draft = Protection(protection.policy.replicas).apply(pin)._replace(
                blocks=blocks, expires=None if pin.removed else pin.expires
            )
            return self.writer.add(upload, caller, [draft])[0].pin

    def _edit(
        self, session: Session, caller: Caller, request: RepinRequest, paths: list[tuple[str, CID | None]]
    ) -> Pin:
        def plan(directory: Pin) -> Edit:
            if request.base not in (None, directory.cid):
                raise errors.Refused(f"{directory.name!r} got another version in the meantime; try again")
            edit = Edit.of_rearranged(directory, changes)
            is_upload = all(entry is not None for _, entry in changes)
            return edit._replace(expires=None) if is_upload else edit

        changes = [self._change(path, cid) for path, cid in paths]
        with keeping_alive(session):
            pin = self.editor.edit(caller, request.name, plan).pin
        for added in (entry for _, entry in changes if entry is not None):
            self.replicator.uncommitted.end_sequel(added.cid)
        return pin

    def _change(self, path: str, cid: CID | None) -> Change:
        segments = tuple(path.encode("utf-8", "surrogateescape").split(b"/")) if path else ()
        if cid is None:
            return Change(segments, None)
        self.reach.require(cid)
        return Change(segments, self.editor.entry(cid))

    @handles(UNPINS, admits_limited=True)
    def unpin_exactly(self, session: Session, request: UnpinRequest) -> float:
        """Remove pins."""
        catalog = self.catalog
        pins: list[Pin] = []
        for name, version in request.pins:
            session.limit.require_write(name)
            if version is None and not name:
                raise errors.ProtocolError("a pin without a name needs a CID")
            pins += self._live_versions(name, version)
        if not request.dry_run:
            pin_versions.remove_versions(catalog, pins, self.cluster.id)
        return catalog.now_ms() / 1000 + self.config().storage.gc_grace

    def _live_versions(self, name: str, version: str | None) -> list[Pin]:
        """Return the one with an ID, all with a CID, or without either all."""
        catalog = self.catalog
        if version is None:
            return list(pin_versions.live(catalog, name))
        if (position := position_of(version)) is not None:
            return list(filter(None, [catalog.run(catalog.catalog.at_position, name, position)]))
        return [pin for pin in catalog.run(catalog.catalog.find_cid, CID.parse(version)) if pin.name == name]
