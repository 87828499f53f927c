"""Handles UNPIN, REMOVE and RESTORE, which remove names and versions and restore them while their blocks exist."""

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
from p2pfs.catalog.pins import Pin, beyond_newest
from p2pfs.catalog.protection import Protection
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.upload import Uploads
from p2pfs.formats.ipld.cid import CID, begins_with_cid
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins import verbs
from p2pfs.pins.resolve_ref import ResolvedRef, Resolver
from p2pfs.pins.verbs import ByRef, Removed, RemoveRequest, Repinned, Restored, Unpinned
from p2pfs.pins.versions import Versions
from p2pfs.protocol import wire
from p2pfs.protocol.limits import Limit
from p2pfs.transfers.records import ingest_progress
from p2pfs.transfers.streams import send_rows

GLOB_CHARS = frozenset("*?[")
OBJECTS_AT_ONCE = 256
"""They share the rounds of Raft."""
MAX_RESPONSE_BYTES = wire.MAX_MESSAGE // 2
"""Size limit of an UNPIN response. Pins that do not fit into it are removed nevertheless."""


@dataclass
class RemoveHandlers:
    """Removes pins, and brings them back."""

    config: Callable[[], Config]
    cluster: Cluster
    clock: ClusterClock
    anti_entropy: AntiEntropy
    objects: Objects
    stripes: StripeStore
    uploads: Uploads
    catalog: ReplicatedCatalog
    resolver: Resolver
    versions: Versions

    @handles(verbs.UNPIN, admits_limited=True)
    def unpin(self, session: Session, request: ByRef) -> Unpinned:
        """Remove a name with all its versions, every pin of a CID, or an object."""
        removed, size = [], 0
        for row in self._remove(RemoveRequest(request.ref), session.limit):
            size += len(wire.encode_body(row))
            if size < MAX_RESPONSE_BYTES:
                removed.append(row)
        return Unpinned(removed)

    @handles(verbs.REMOVE, admits_limited=True)
    def remove(self, session: Session, request: RemoveRequest) -> None:
        """Like UNPIN, with the options of `RemoveRequest`. Streams a row for each removed pin."""
        send_rows(session, self._remove(request, session.limit))

    def _remove(self, request: RemoveRequest, limit: Limit) -> Iterator[Removed]:
        """Perform the removal and yield a row for each removed pin, newest version of each name first."""
        if request.recursive:
            yield from self._remove_folder(request, limit)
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
            raise errors.UsageError(f"{request.ref!r} is inside a root; only a root can be removed")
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

    def _name_of(self, ref: str, resolved: ResolvedRef) -> str:
        """Return the name that a REF spells, if any. `photos/` must not mean every pin of that content."""
        ref, catalog = ref.removeprefix(PIN_SCHEME), self.catalog
        if resolved.pin is not None:
            return ref if resolved.pin.name == ref else ""
        is_name = not begins_with_cid(ref) and catalog.run(catalog.catalog.find_name, ref.rstrip("/"))
        return ref.rstrip("/") if is_name else ""

    def _remove_folder(self, request: RemoveRequest, limit: Limit) -> Iterator[Removed]:
        if check_text(request.ref).startswith(SCHEME):
            yield from self._remove_objects(request)
            return
        if not (name := request.ref.removeprefix(PIN_SCHEME).removesuffix("/")):
            raise errors.UsageError("name a folder; to remove all pins, give '*' without --recursive")
        limit.require_write(name)
        self.anti_entropy.catch_up()
        catalog, is_found = self.catalog, False
        own = [list(pin_versions.live(catalog, name))]
        for pins in filter(None, itertools.chain(own, pin_versions.in_folder(catalog, f"{name}/"))):
            is_found = True
            yield from self._write_tombstones(request, pins)
        if not is_found:
            self.anti_entropy.require_witnesses(self.config().cluster.write_quorum)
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
        selected = [
            pin for _, versions in itertools.groupby(pins, attrgetter("name"))
            for pin in beyond_newest(versions, request.keep_last) if not request.older_than_s or pin.created < cutoff
        ]
        until = None
        if not request.dry_run:
            pin_versions.remove_versions(replicated_catalog, selected, self.cluster.id)
            until = replicated_catalog.now_ms() / 1000 + self.config().storage.gc_grace
        for pin in selected:
            yield Removed(pin.cid, pin.name, pin.size, pin.created, until)

    @handles(verbs.RESTORE, admits_limited=True)
    def restore(self, session: Session, request: ByRef) -> Repinned:
        """Pin again the newest removed version of a name, or every removed pin of a CID."""
        with contextlib.ExitStack() as until_pinned:
            records = session.limit.writable(self.versions.find_to_restore(request.ref), attrgetter("name"))
            if not self.resolver.reach.readable([records[0].cid]):  # only others may be keeping its blocks
                raise errors.NotFound(f"{request.ref[:200]!r} is no longer in the trash")
            records = self._with_stripes(session, records, until_pinned)
            upload = self.uploads.open_upload(Redundancy.of_replicas(max(pin.replicas for pin in records)))
            with ingest_progress(session, upload.ingest), upload:
                for root in {pin.cid for pin in records if pin.coding is None}:
                    upload.include(root)
                self.versions.commit_pins(upload, [
                    pin._replace(removed=False, origin=self.cluster.id, expires=None if pin.removed else pin.expires)
                    for pin in pin_versions.in_original_order(self.catalog, records)
                ], session.rights_as(None), borrows=True)
                until_pinned.close()  # their check may take long, and the client needs to hear of progress
        return Repinned([Restored(pin.cid, pin.name, was_removed=pin.removed) for pin in records])

    def _with_stripes(
        self, session: Session, records: list[Pin], until_pinned: contextlib.ExitStack
    ) -> list[Pin]:
        """Give each record its own policy back. Stripes that are still durable are reused; others are rewritten."""
        coded: dict[tuple[CID, Redundancy], Protection] = {}
        restored = []
        for pin in records:
            old = Protection.of(pin)
            if old.map is not None:
                self.stripes.preload(old.map)
            if old.policy.is_coded and (pin.cid, old.policy) not in coded:
                upload = until_pinned.enter_context(self.uploads.open_upload(old.policy))
                with ingest_progress(session, upload.ingest):
                    upload.include(pin.cid)
                    until_pinned.enter_context(upload.committing())
                coded[pin.cid, old.policy] = Protection(old.policy.replicas, upload.coding)
            restored.append(coded.get((pin.cid, old.policy), Protection(pin.replicas)).apply(pin))
        return restored
