"""Handles REPIN and UNPINS. They take exact names, whereas a REF could also mean a CID, a path or an object."""

from __future__ import annotations

import contextlib
import itertools
import time
import weakref
from collections.abc import Iterator
from operator import attrgetter
from typing import Any, NamedTuple

from p2pfs import errors, green
from p2pfs.catalog import pin_versions
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import Pin, check_name
from p2pfs.catalog.protection import Protection
from p2pfs.catalog.tree_size import content_size
from p2pfs.content.ingest import Ingest
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.balanced import Block, DagLink
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import DirEntry, build_directory
from p2pfs.formats.ipld.directory_edit import Change, edit_tree
from p2pfs.formats.json_records import decode
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.source_notes import SourceNotes
from p2pfs.local.gitignore import decode_path
from p2pfs.net.server import Session
from p2pfs.node.content.pin_upload import commit_pins, creation_time
from p2pfs.node.content.store_records import ingest_progress
from p2pfs.node.handlers.requests import effective_rights, read_options
from p2pfs.node.pins.retention import with_notes
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line

MAX_WAIT_S = 600.0
"""How long a change waits for other changes to the same name."""
_REPIN_FORMS = ({"version"}, {"changes"}, {"changes", "base"}, {"to"}, {"to", "dry_run"})
_locks: weakref.WeakValueDictionary[tuple[str, str], Any] = weakref.WeakValueDictionary()


class _Unpins(NamedTuple):
    pins: list[tuple[str, str | None]]
    dry_run: bool


def repin(services: Services, session: Session, line: Line) -> None:
    """REPIN: give a name a new current version, or move its versions to the name `to`."""
    options = read_options(session.body(), {"version": str, "changes": list, "base": str, "to": str})
    if "name" not in options or options.keys() - {"name", "role"} not in _REPIN_FORMS:
        raise errors.UsageError("REPIN requires a name, and either version, changes or to")
    services.replicated_catalog.check_space()
    pin = (_rename if "to" in options else _add_version)(services, session, options)
    session.reply(wire.dump_json({"cid": str(pin.cid), "name": pin.name}))


def _rename(services: Services, session: Session, options: dict[str, Any]) -> Pin:
    """Pin all versions under the new name, and only then remove the old ones. Their blocks stay pinned throughout."""
    catalog, name, to = services.replicated_catalog, options["name"], options["to"]
    try:
        check_name(to)
    except errors.ProtocolError as error:
        raise errors.Refused(str(error)) from None
    if not name or to in ("", name):
        raise errors.UsageError("a rename needs two different names")
    current = _base(services, options)
    if options.get("dry_run"):
        _versions_to_rename(services, name, to)
        return current._replace(name=to)
    upload = services.uploads.open_upload(Redundancy.of_replicas(current.replicas))
    first, second = sorted((name, to))  # opposite renames must not wait for each other
    with (
        ingest_progress(session, ingest := upload.ingest), upload, _exclusive(services, ingest, first),
        _exclusive(services, ingest, second), services.replicator.uncommitted.borrowing(),
    ):
        versions = _versions_to_rename(services, name, to)
        renamed = [it._replace(name=to, origin=services.cluster.id) for it in reversed(versions)]
        for start in range(0, len(renamed), pin_versions.PAGE):
            page = renamed[start : start + pin_versions.PAGE]
            commit_pins(services, upload, page, effective_rights(session, options))
        if list(pin_versions.live(catalog, name)) != versions or not _is_free(services, to, versions):
            raise errors.Refused(f"{name!r} or {to!r} was changed in the meantime; both names stay, see their versions")
        pin_versions.remove_versions(catalog, versions, services.cluster.id)
    return renamed[-1]


def _versions_to_rename(services: Services, name: str, to: str) -> list[Pin]:
    versions = list(pin_versions.live(services.replicated_catalog, name))
    if not versions:
        raise errors.Refused(f"{name!r} was removed in the meantime")
    if not _is_free(services, to, versions):
        raise errors.Refused(f"{to!r} already exists")
    return versions


def _is_free(services: Services, name: str, versions: list[Pin]) -> bool:
    """Return whether a name has nothing but what an interrupted rename of these versions may have left."""
    # Another name may have got the same content in the same second. It must not lose its lifetime or its replicas.
    identity = attrgetter("cid", "created", "expires", "replicas")
    catalog, ours = services.replicated_catalog, set(map(identity, versions))
    for place, pin in enumerate(pin_versions.live(catalog, name)):
        if identity(pin) not in ours:
            # The old name loses its oldest versions first, so the current one is never among those.
            removed = catalog.run(catalog.catalog.record, (pin.cid, versions[0].name))
            if place == 0 or removed is None or not removed.removed or removed.created != pin.created:
                return False
    return True


def _add_version(services: Services, session: Session, options: dict[str, Any]) -> Pin:
    """Pin an earlier `version` again, or the directory after `changes`, if its root still is `base`."""
    catalog = services.replicated_catalog
    old = Protection.of(_base(services, options))
    if old.map is not None:
        services.stripes.preload(old.map)
    upload = services.uploads.open_upload(old.policy)
    with ingest_progress(session, ingest := upload.ingest), upload, _exclusive(services, ingest, options["name"]):
        pin = base = _base(services, options)
        if "changes" in options:
            changes = [_parse_change(services, it) for it in options["changes"]]
            root = _edited(services, ingest, base.cid, changes)
            size = content_size(services.fetcher.branch, root)
            pin = with_notes(services, base._replace(cid=root, size=size, sha256=None), _edited_notes(base, changes))
        blocks = upload.include(pin.cid)
        upload.finish()
        if _base(services, options).cid != base.cid:
            raise errors.Refused(f"{pin.name!r} got another version in the meantime; try again")
        if catalog.run(catalog.catalog.find_name, pin.name):  # a removed name comes back with its date
            pin = pin._replace(created=creation_time(services, pin.name))
        pin = Protection(old.policy.replicas).apply(pin)._replace(
            blocks=blocks, removed=False, origin=services.cluster.id, expires=None if pin.removed else pin.expires
        )
        commit_pins(services, upload, [pin], effective_rights(session, options))
        if "changes" in options:
            for added in (entry for _, entry in changes if entry is not None):
                services.replicator.uncommitted.end_sequel(added.cid)
            _check_no_other_change(services, base, pin)
    return pin


def _base(services: Services, options: dict[str, Any]) -> Pin:
    """Return the record that the new version is made from. Raises NotFound."""
    catalog, name = services.replicated_catalog, options["name"]
    if "version" in options:
        pin = catalog.run(catalog.catalog.record, (CID.parse(options["version"]), name))
    else:
        pin = catalog.run(catalog.catalog.find_name, name)
    if pin is None:
        raise errors.NotFound(f"{name[:200]!r} has no such version")
    if "base" in options and pin.cid != CID.parse(options["base"]):
        raise errors.Refused(f"{name!r} got another version in the meantime; try again")
    return pin


def _check_no_other_change(services: Services, base: Pin, new: Pin) -> None:
    """Raise Refused if another node also changed `base`. Both publish before they look, so at least one notices."""
    catalog = services.replicated_catalog
    for other in catalog.run(catalog.catalog.named, new.name, None, 2):
        if other.cid not in (base.cid, new.cid) and other.stamp > base.stamp:
            raise errors.Refused(
                f"{new.name!r} was changed through another node at the same time, so its current version may lack one "
                f"of the changes; both are among its versions: this one is {new.cid}, and the other {other.cid}"
            )


@contextlib.contextmanager
def _exclusive(services: Services, ingest: Ingest, name: str) -> Iterator[None]:
    """Let changes to one name take turns on this node, so that each builds on the one before."""
    lock, deadline = _locks.setdefault((services.cluster.id, name), green.Semaphore()), time.monotonic() + MAX_WAIT_S
    while not lock.acquire(timeout=1.0):
        ingest.check()
        if time.monotonic() > deadline:
            raise errors.Busy(f"other changes to {name!r} are still running; try again")
    try:
        yield
    finally:
        lock.release()


def _parse_change(services: Services, item: object) -> Change:
    path, text = decode(tuple[str, str | None], item)
    segments = tuple(path.encode("utf-8", "surrogateescape").split(b"/")) if path else ()
    return Change(segments, None if text is None else _entry(services, CID.parse(text)))


def _entry(services: Services, cid: CID) -> DirEntry:
    if branch.is_plain(cid):
        return DirEntry(b"", cid, services.reader.entry(cid)["size"])
    block = services.fetcher.branch(cid)
    return DirEntry(b"", cid, len(block) + sum(tsize for _, tsize in dag.children(cid, block)))


def _edited(services: Services, ingest: Ingest, root: CID, changes: list[Change]) -> CID:
    def encode(entries: list[DirEntry], attributes: bytes) -> tuple[DagLink, list[Block]]:
        link, blocks = build_directory(entries, ingest.profile, attributes)
        return link, list(blocks)

    def build(entries: list[DirEntry], attributes: bytes) -> DagLink:
        link, blocks = services.local.run(encode, entries, attributes)
        ingest.add_branches(blocks)
        return link

    edited = edit_tree(services.fetcher.branch, build, _entry(services, root), changes)
    if edited is None:
        raise errors.UsageError("a change cannot remove the root; remove the pin")
    ingest.flush()
    return edited.cid


def _edited_notes(base: Pin, changes: list[Change]) -> PinNotes | None:
    """Keep what was private, also where it moves: that is a removal, and then an addition."""
    if base.notes is None:
        return None
    try:
        notes = SourceNotes(private=SourceNotes.decode(base.notes.data).private, has_more_gaps=True)
    except errors.Malformed:  # they are encrypted
        return None
    steps = ((decode_path(b"/".join(path)), entry) for path, entry in changes)
    for (source, removed), (target, added) in itertools.pairwise(steps):
        if removed is None and added is not None:
            notes = notes.with_move(source, target)
    return base.notes._replace(data=notes.encode())


def unpin_exactly(services: Services, session: Session, line: Line) -> None:
    """UNPINS: for each `[name, cid]`, remove that pin, or with null all versions of the name. Skips what is absent."""
    request, catalog = decode(_Unpins, wire.parse_json(session.body(), dict), strict=True), services.replicated_catalog
    pins: list[Pin] = []
    for name, cid in request.pins:
        if cid is not None:
            pins += (it for it in catalog.run(catalog.catalog.find_cid, CID.parse(cid)) if it.name == name)
        elif name:
            pins += pin_versions.live(catalog, name)
        else:
            raise errors.ProtocolError("a pin without a name needs a CID")
    if not request.dry_run:
        pin_versions.remove_versions(catalog, pins, services.cluster.id)
    session.reply(wire.dump_json({"until": catalog.now_ms() / 1000 + services.config.storage.gc_grace}))
