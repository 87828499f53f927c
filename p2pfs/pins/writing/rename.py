"""Handles RENAME, which moves all versions of a name to another. Their blocks stay pinned throughout."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from operator import attrgetter

from p2pfs import errors
from p2pfs.base.name_locks import NameLocks
from p2pfs.buckets.names import SCHEME, is_utf8
from p2pfs.catalog import pin_versions
from p2pfs.catalog.history import NO_VERSION
from p2pfs.catalog.pins import Pin, check_name
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.content.progress import keeping_alive
from p2pfs.content.replicate import Replicator
from p2pfs.content.upload import Uploads
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins.overlaps import Inside
from p2pfs.pins.verbs import RENAME, Renamed, RenameRequest
from p2pfs.pins.versions import Versions
from p2pfs.pins.writing.caller import Caller
from p2pfs.pins.writing.directory_editor import DirectoryEditor
from p2pfs.pins.writing.version_writer import VersionWriter


@dataclass
class RenameHandlers:
    """Renames pins."""

    replicator: Replicator
    uploads: Uploads
    catalog: ReplicatedCatalog
    versions: Versions
    writer: VersionWriter
    editor: DirectoryEditor
    _locks: NameLocks = field(default_factory=NameLocks)

    @handles(RENAME, admits_limited=True)
    def rename(self, session: Session, request: RenameRequest) -> Renamed:
        """Check all names, and then move each. The same request goes on after an interruption."""
        if not request.name or not request.to:
            raise errors.UsageError("a rename needs two different names")
        with keeping_alive(session):
            self.writer.freshness.catch_up()
            if entry := self._entry_called(request.name):
                return self._move_entry(session, entry, request)
            pairs = [(request.name, request.to)] if request.is_exact else self._pairs(request)
            count = 0
            for name, to in pairs:
                session.limit.require_write(name)
                session.limit.require_write(to)
                count += len(self._versions_to_move(name, to, request.replaces))
            for name, to in [] if request.dry_run else pairs:
                self.catalog.check_space()
                session.check_awaited()
                self._move(session, name, to, request.replaces)
        return Renamed(len(pairs), count)

    def _entry_called(self, ref: str) -> Inside | None:
        """Return the path inside a stored directory that a REF means, unless names of its own are there."""
        path = ref.removeprefix(PIN_SCHEME).removesuffix("/")
        place = self.editor.places_of([path]).get(path) if is_utf8(path) else None
        return None if place is None or any(self._names_in(f"{path}/")) else place

    def _move_entry(self, session: Session, source: Inside, request: RenameRequest) -> Renamed:
        name, to = source.directory.name, request.to.removeprefix(PIN_SCHEME)
        session.limit.require_write(f"{name}/{source.path}")
        if not to.startswith(f"{name}/"):
            raise errors.Refused(f"{request.name!r} can be moved only within its stored directory {name!r}")
        if to.endswith("/"):
            to += "" if request.name.endswith("/") else source.path.rpartition("/")[2]
        target = Inside(source.directory, to.removeprefix(f"{name}/").removesuffix("/"))
        caller = Caller.of(session, self.uploads.cluster.name)
        self.editor.move(caller, source, target, request.replaces, request.dry_run)
        return Renamed(names=1, versions=1)

    def _pairs(self, request: RenameRequest) -> list[tuple[str, str]]:
        """Return each old name with its new one. As with `mv`, a final slash moves a name into a folder."""
        source, target = request.name.removeprefix(PIN_SCHEME), request.to.removeprefix(PIN_SCHEME)
        if target.startswith(SCHEME) or (source.startswith(SCHEME) and not any(self._names_in(SCHEME))):
            raise errors.UsageError("only pins can be renamed; p2pfs-cli cp makes objects of one")
        if self.versions.newest(source) is not None:
            return [(source, target + source.rpartition("/")[2] if target.endswith("/") else target)]
        folder, to_folder = source.removesuffix("/") + "/", target.removesuffix("/") + "/"
        names = list(self._names_in(folder)) if is_utf8(folder) else []
        if not names:
            self.writer.freshness.require_witnesses()
            raise errors.NotFound(f"no name is {source[:200]!r} or lies in that folder")
        if to_folder.startswith(folder):
            raise errors.UsageError(f"the folder {folder[:200]!r} cannot be moved into itself")
        names.sort(key=len)  # when a folder moves up, `a/b/x` must make way for `a/b/b/x`
        return [(name, to_folder + name.removeprefix(folder)) for name in names]

    def _names_in(self, folder: str) -> Iterator[str]:
        for page in pin_versions.in_folder(self.catalog, folder):
            yield from dict.fromkeys(pin.name for pin in page)

    def _versions_to_move(self, name: str, to: str, replaces: bool) -> list[Pin]:
        """Return the versions of a name, newest first. Raises Refused unless they can get the new one."""
        try:
            check_name(to)
        except errors.ProtocolError as error:
            raise errors.Refused(str(error)) from None
        if to in ("", name):
            raise errors.UsageError("a rename needs two different names")
        versions = list(pin_versions.live(self.catalog, name))
        if not versions:
            raise errors.Refused(f"{name!r} was removed in the meantime")
        self.writer.require_no_label(to)
        if not replaces and not self._is_free(to, versions):
            raise errors.Refused(f"{to!r} already exists")
        if (place := self.editor.overlaps.places_of([to]).get(to)) and place.directory.name != name:
            raise errors.Refused(f"a pin cannot become part of the stored directory {place.directory.name!r}")
        if self.editor.overlaps.is_directory(versions[0]):
            self.editor.overlaps.require_nothing_below(to)
        return versions

    def _move(self, session: Session, name: str, to: str, replaces: bool) -> None:
        """Pin all versions under the new name, and only then remove the old ones, as they were seen."""
        catalog, origin = self.catalog, self.uploads.cluster.id
        with self._locks.hold([name, to], session.check_awaited), self.replicator.uncommitted.borrowing():
            versions = self._versions_to_move(name, to, replaces)
            is_free = self._is_free(to, versions)
            moved = [pin.with_history()._replace(name=to, origin=origin) for pin in reversed(versions)]
            if not is_free:
                moved = self._after_existing(to, moved)
            if later := catalog.run(catalog.catalog.removed_after, versions[0]):
                self._keep_fallen_back(max(later, key=attrgetter("removed_ms")), moved[-1])
            elif is_free:
                moved[-1] = self._after_removed(moved)
            with self.uploads.open_upload(Redundancy.of_replicas(versions[0].replicas)) as upload:
                for start in range(0, len(moved), pin_versions.PAGE):
                    page = moved[start : start + pin_versions.PAGE]
                    self.versions.commit_pins(upload, page, session.rights_as(None), borrows=True)
            if list(pin_versions.live(catalog, name)) != versions or (is_free and not self._is_free(to, versions)):
                raise errors.Refused(
                    f"{name!r} or {to!r} was changed in the meantime; both names stay, see their versions"
                )
            pin_versions.remove_versions(catalog, versions, origin)

    def _keep_fallen_back(self, removed: Pin, newest: Pin) -> None:
        """The old name has lost a later version, which may have been redacted. Links must see that at the new one."""
        tombstone = removed._replace(name=newest.name)
        if tombstone.position <= newest.position:
            tombstone = tombstone.with_history(position=newest.position + 1)
        self.catalog.publish([tombstone], retries=False)

    def _after_removed(self, moved: list[Pin]) -> Pin:
        """Return the newest version, placed so that the new name does not seem to have fallen back."""
        newest, keys = moved[-1], {pin.key for pin in moved}
        former = [pin for pin in self.catalog.run(self.catalog.catalog.removed_after, newest) if pin.key not in keys]
        return newest.with_history(position=former[0].position + 1) if former else newest

    def _after_existing(self, name: str, moved: list[Pin]) -> list[Pin]:
        """The past of a name that exists must not change. So the versions arrive there now, in their order."""
        newest, now_s = self.versions.newest(name), self.writer.now_s()
        base = newest.position if newest else NO_VERSION
        position = self.catalog.run(self.catalog.catalog.last_position, name)
        arrived = []
        for pin in moved:
            position = self.writer.next_position(position)
            event = pin.with_history(serial=position, position=position, base=base, confirmed=now_s, is_append=False)
            arrived.append(event._replace(created=now_s))
            base = position
        return arrived

    def _is_free(self, name: str, versions: list[Pin]) -> bool:
        """Return whether a name has nothing but what an interrupted rename of these versions may have left."""
        # Another name may have got the same content in the same second. It must not lose its lifetime or its replicas.
        identity = attrgetter("cid", "serial", "created", "expires", "replicas")
        catalog, ours = self.catalog, set(map(identity, versions))
        for place, pin in enumerate(pin_versions.live(catalog, name)):
            if identity(pin) not in ours:
                # The old name loses its oldest versions first, so the current one is never among those.
                removed = catalog.run(catalog.catalog.record, (pin.cid, versions[0].name, pin.serial))
                if place == 0 or removed is None or not removed.removed or removed.created != pin.created:
                    return False
        return True
