"""Handles UNPIN and REMOVE, which remove names, versions and objects."""

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from operator import attrgetter

from p2pfs import errors, green
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.names import SCHEME, check_text, split_name, split_version
from p2pfs.buckets.rows import object_of
from p2pfs.catalog import pin_versions
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.catalog.retention import beyond_newest, without_tagged
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins import verbs
from p2pfs.pins.overlaps import Inside
from p2pfs.pins.resolve_ref import ResolvedRef, Resolver
from p2pfs.pins.verbs import ByRef, Removed, RemoveRequest, Unpinned
from p2pfs.pins.writing.caller import Caller
from p2pfs.pins.writing.directory_editor import DirectoryEditor
from p2pfs.protocol import wire
from p2pfs.transfers.streams import send_rows

GLOB_CHARS = frozenset("*?[")
OBJECTS_AT_ONCE = 256
"""They share the rounds of Raft."""
MAX_RESPONSE_BYTES = wire.MAX_MESSAGE // 2
"""Size limit of an UNPIN response. Pins that do not fit into it are removed nevertheless."""


@dataclass
class RemoveHandlers:
    """Removes the versions that this node has seen."""

    config: Callable[[], Config]
    cluster: Cluster
    clock: ClusterClock
    anti_entropy: AntiEntropy
    objects: Objects
    catalog: ReplicatedCatalog
    resolver: Resolver
    editor: DirectoryEditor

    @handles(verbs.UNPIN, admits_limited=True)
    def unpin(self, session: Session, request: ByRef) -> Unpinned:
        """Remove a name with all its versions, every pin of a CID, or an object."""
        removed, size = [], 0
        for row in self._remove(RemoveRequest(request.ref), Caller.of(session, self.cluster.name)):
            size += len(wire.encode_body(row))
            if size < MAX_RESPONSE_BYTES:
                removed.append(row)
        return Unpinned(removed)

    @handles(verbs.REMOVE, admits_limited=True)
    def remove(self, session: Session, request: RemoveRequest) -> None:
        """Like UNPIN, with the options of `RemoveRequest`. Streams a row for each removed pin."""
        send_rows(session, self._remove(request, Caller.of(session, self.cluster.name)))

    def _remove(self, request: RemoveRequest, caller: Caller) -> Iterator[Removed]:
        """Perform the removal and yield a row for each removed pin, newest version of each name first."""
        limit = caller.limit
        if request.recursive:
            yield from self._remove_folder(request, caller)
            return
        try:
            resolved = self.resolver.find(request.ref, is_exact=True)
        except (errors.NotFound, errors.Unavailable) as error:
            matches = limit.writable(self._matching_names(request), str)
            if not matches:
                if isinstance(error, errors.NotFound) and request.ref.endswith("/"):
                    raise errors.NotFound(f"{request.ref!r} is no pin or object; a folder needs --recursive") from None
                raise
            for name in matches:
                yield from self._write_tombstones(request, pin_versions.live(self.catalog, name))
            return
        if resolved.row_key is not None:
            name = f"{SCHEME}{resolved.row_key.bucket}/{resolved.row_key.key}"
            if split_version(request.ref)[1] is not None:
                raise errors.UsageError(f"a single version of {name} can be removed only with an S3 client")
            if request.keep_last or request.older_than_s:
                raise errors.UsageError(f"{name} is an object: its bucket's rules say which versions are kept")
            if not request.dry_run:
                self.objects.remove(resolved.row_key.bucket, resolved.row_key.key)
            yield Removed(resolved.cid, name)
            return
        if resolved.path:
            yield self._remove_entry(request, caller, resolved)
            return
        if name := self._name_of(request.ref, resolved):
            limit.require_write(name)
            yield from self._write_tombstones(request, pin_versions.live(self.catalog, name))
            return
        if request.keep_last:
            raise errors.UsageError(f"{request.ref!r} is one version; give a name to keep some of its versions")
        catalog = self.catalog
        pins = [resolved.pin] if resolved.pin and resolved.is_dated else catalog.run(
            catalog.catalog.find_cid, resolved.cid
        )
        if not pins:
            raise errors.NotFound(f"{resolved.cid} is not pinned")
        yield from self._write_tombstones(request, limit.writable(pins, attrgetter("name")))

    def _remove_entry(self, request: RemoveRequest, caller: Caller, resolved: ResolvedRef) -> Removed:
        """The directory gets a version without it, and its earlier versions keep it."""
        directory, path = resolved.root_pin, request.ref.removeprefix(PIN_SCHEME).rstrip("/")
        if directory is None or not path.startswith(f"{directory.name}/"):
            raise errors.UsageError(f"{request.ref!r} is part of one version, which never changes")
        if request.keep_last or request.older_than_s:
            raise errors.UsageError(f"{request.ref!r} has no versions of its own; they are those of {directory.name!r}")
        if request.if_version not in (None, directory.version_id):
            raise errors.Changed(f"{request.ref[:200]!r} is not at that version, so nothing was removed")
        place = Inside(directory, path.removeprefix(f"{directory.name}/"))
        place.require_write(caller.limit)
        if not request.dry_run:
            self.editor.remove(caller, place, resolved.cid)
        return Removed(resolved.cid, path)

    def _name_of(self, ref: str, resolved: ResolvedRef) -> str:
        """Return the name that a REF spells, if any. `photos/` must not mean every pin of that content."""
        pin = resolved.root_pin
        return pin.name if pin and ref.removeprefix(PIN_SCHEME).rstrip("/") == pin.name.rstrip("/") else ""

    def _remove_folder(self, request: RemoveRequest, caller: Caller) -> Iterator[Removed]:
        if check_text(request.ref).startswith(SCHEME):
            yield from self._remove_objects(request)
            return
        if not (name := request.ref.removeprefix(PIN_SCHEME).removesuffix("/")):
            raise errors.UsageError("name a folder; to remove all pins, give '*' without --recursive")
        caller.limit.require_write(name)
        self.anti_entropy.catch_up()
        catalog, is_found = self.catalog, False
        own = [list(pin_versions.live(catalog, name))]
        for pins in filter(None, itertools.chain(own, pin_versions.in_folder(catalog, f"{name}/"))):
            is_found = True
            yield from self._write_tombstones(request, pins)
        if not is_found and self.editor.places_of([name]):
            yield self._remove_entry(request, caller, self.resolver.find(PIN_SCHEME + name, is_exact=True))
        elif not is_found:
            self.resolver.freshness.require_witnesses()
            raise errors.NotFound(f"no name is {name!r} or lies in that folder; a bucket's is {SCHEME}BUCKET/PREFIX/")

    def _remove_objects(self, request: RemoveRequest) -> Iterator[Removed]:
        def remove(key: str) -> None:
            with contextlib.suppress(errors.NotFound):  # another client was quicker
                self.objects.remove(bucket, key)

        if request.keep_last or request.older_than_s:
            raise errors.UsageError(f"{request.ref} has objects: their bucket's rules say which versions are kept")
        bucket, prefix = split_name(request.ref)
        if prefix and not prefix.endswith("/"):
            raise errors.UsageError(f"the name of a folder ends with a slash: {request.ref}/")
        is_found = False
        for rows in itertools.batched(self.objects.list_objects(bucket, prefix), OBJECTS_AT_ONCE, strict=False):
            is_found = True
            if not request.dry_run:
                green.run_all("remove", [functools.partial(remove, it.row_key.key) for it in rows])
            yield from (Removed(CID.parse(it.cid), f"{SCHEME}{bucket}/{it.key}") for it in map(object_of, rows))
        if not is_found:
            raise errors.NotFound(f"there are no objects in {request.ref}")

    def _matching_names(self, request: RemoveRequest) -> list[str]:
        """Return the names that match a REF that was not found, if it is a pattern."""
        replicated_catalog, pattern = self.catalog, request.ref.removeprefix(PIN_SCHEME)
        if not request.patterns or not GLOB_CHARS & set(pattern):
            return []
        if replicated_catalog.run(replicated_catalog.catalog.find_removed, name=pattern):
            return []  # `report[1]` was a name a moment ago: removing it twice must not remove `report1`
        return list(pin_versions.matching_names(replicated_catalog, pattern))

    def _write_tombstones(self, request: RemoveRequest, pins: Iterable[Pin]) -> Iterator[Removed]:
        """Write tombstones for the pins that the request selects. Each name's must be ordered newest first."""
        replicated_catalog = self.catalog
        cutoff = self.clock.require_ms() / 1000 - request.older_than_s if request.older_than_s else 0
        selected: list[Pin] = []
        for _, group in itertools.groupby(pins, attrgetter("name")):
            versions = list(group)
            if request.if_version not in (None, versions[0].version_id):
                raise errors.Changed(f"{request.ref[:200]!r} is not at that version, so nothing was removed")
            doomed = [
                pin for pin in beyond_newest(versions, request.keep_last)
                if not request.older_than_s or pin.confirmed < cutoff
            ]
            selected += without_tagged(doomed, versions) if request.keep_last or request.older_than_s else doomed
        until = None
        if not request.dry_run:
            pin_versions.remove_versions(replicated_catalog, selected, self.cluster.id)
            until = replicated_catalog.now_ms() / 1000 + self.config().storage.gc_grace
        for pin in selected:
            yield Removed(pin.cid, pin.name, pin.size, pin.created, until)
