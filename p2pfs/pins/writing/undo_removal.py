"""Handles RESTORE, which brings removed versions back to their old places while their blocks exist.

It writes only the records that it brings back, so it can hide no version that was stored meanwhile.
"""

import contextlib
import itertools
from dataclasses import dataclass
from operator import attrgetter

from p2pfs import errors
from p2pfs.catalog import pin_versions
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.freshness import Freshness
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.protection import Protection
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.upload import Uploads
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.net.handler_session import handles
from p2pfs.net.server import Session
from p2pfs.pins.find_version import find_version
from p2pfs.pins.overlaps import Overlaps
from p2pfs.pins.reach import EVERYWHERE, Reach
from p2pfs.pins.verbs import RESTORE, ByRef, Repinned, Restored
from p2pfs.pins.versions import Versions
from p2pfs.protocol import wire
from p2pfs.protocol.rights import Right
from p2pfs.transfers.records import ingest_progress

MAX_RESPONSE_BYTES = wire.MAX_MESSAGE // 2
"""Size limit of a response. Versions that do not fit into it are restored nevertheless."""


@dataclass
class Restorer:
    """Finds what a REF had, and pins it again."""

    anti_entropy: AntiEntropy
    freshness: Freshness
    stripes: StripeStore
    uploads: Uploads
    catalog: ReplicatedCatalog
    versions: Versions
    whole: Overlaps
    """It sees the directories above a limited caller's names too."""
    reach: Reach = EVERYWHERE

    @handles(RESTORE, admits_limited=True)
    def restore(self, session: Session, request: ByRef) -> Repinned:
        """Undo the last removal of a name, or of each name of a CID."""
        records = session.limit.writable(self.find(request.ref), attrgetter("name"))
        if not self.reach.readable([records[0].cid]):  # only others may be keeping its blocks
            raise errors.NotFound(f"{request.ref[:200]!r} is no longer in the trash")
        self.bring_back(session, records, session.rights_as(None))
        rows = [Restored(pin.cid, pin.name, was_removed=pin.removed) for pin in records]
        sizes = itertools.accumulate(len(wire.encode_body(row)) for row in rows)
        return Repinned([row for row, size in zip(rows, sizes, strict=True) if size < MAX_RESPONSE_BYTES])

    # --- what a REF means ------------------------------------------------------------------------------

    def find(self, ref: str) -> list[Pin]:
        """Return the tombstones that a REF means, newest first, or its live pins if there are none. Raises NotFound."""
        ref = ref.removeprefix(PIN_SCHEME)
        self.freshness.catch_up()
        if records := self._by_name_or_content(ref):
            return records
        self.anti_entropy.catch_up()  # it may have just been removed on another node
        if records := self._by_name_or_content(ref):
            return records
        found = find_version(self.catalog, ref, is_exact=True, removed=True)
        if found is None:
            self.freshness.require_witnesses()
            raise errors.NotFound(_absence(ref))
        if found.path.strip("/"):
            raise errors.UsageError(f"{ref!r} is inside a root; only a root can be restored")
        return [found.pin] if found.pin else self._by_name_or_content(str(found.cid))

    def removed_with(self, pin: Pin) -> list[Pin]:
        """Return all versions of its name that the removal of this one has taken, newest first."""
        if not pin.name or not pin.removed or pin.expires is not None:
            return [pin]
        since_then = pin_versions.in_trash(self.catalog, pin.name, pin.removed_ms)
        return [other for other in since_then if other.stamp == pin.stamp]

    def _by_name_or_content(self, ref: str) -> list[Pin]:
        run, catalog = self.catalog.run, self.catalog.catalog
        if (cid := _cid_in(ref)) is not None:
            return _last_removals(run(catalog.find_removed, cid=cid)) or run(catalog.some_pins_of, cid)
        if ref.startswith("sha256:"):
            digest = ref.removeprefix("sha256:").lower()
            return _last_written([*run(catalog.find_removed, sha256=digest), run(catalog.find_sha256, digest)])
        in_trash = list(pin_versions.in_trash(self.catalog, ref, self.versions.grace_start_ms())) if ref else []
        removals = sorted(in_trash, key=attrgetter("removed_ms", "stamp"))
        # After the trash, the blocks may still be there.
        last = removals[-1:] or _last_written([*run(catalog.find_removed, name=ref), run(catalog.find_name, ref)])
        return self.removed_with(last[0]) if last else []

    # --- pinning it again ------------------------------------------------------------------------------

    def bring_back(self, session: Session, records: list[Pin], rights: Right) -> None:
        """Give the content of the records its write quorum again, and make the removed ones live."""
        for place in self.whole.places_of(pin.name for pin in records).values():
            place.require_write(session.limit)  # or others would find the name among the directory's files
        with contextlib.ExitStack() as until_pinned:
            protected = self._with_stripes(session, records, until_pinned)
            upload = self.uploads.open_upload(Redundancy.of_replicas(max(pin.replicas for pin in protected)))
            with ingest_progress(session, upload.ingest), upload:
                for root in {pin.cid for pin in protected if pin.coding is None}:
                    upload.include(root)
                upload.finish()
                returning = self._returning([pin for pin in protected if pin.removed])
                for page in itertools.batched(returning, pin_versions.PAGE, strict=False):
                    self.versions.commit_pins(upload, list(page), rights, borrows=True)
                repaired = [new for new, old in zip(protected, records, strict=True) if not old.removed and new != old]
                pin_versions.amend(self.catalog, repaired, self.uploads.cluster.id, is_requested=True)
                until_pinned.close()  # their check may take long, and the client needs to hear of progress

    def _returning(self, tombstones: list[Pin]) -> list[Pin]:
        """Return the live records, newest first, so that the name never means an older version in between."""
        placed = [pin for pin in tombstones if pin.history or pin.expires is not None or not pin.name]
        by_name = attrgetter("name")
        for name, former in itertools.groupby(sorted(set(tombstones).difference(placed), key=by_name), by_name):
            placed += pin_versions.placed_by_birth(former, pin_versions.live(self.catalog, name))
        origin = self.uploads.cluster.id
        live = (pin.with_history()._replace(removed=False, expires=None, origin=origin) for pin in placed)
        return sorted(live, key=attrgetter("position"), reverse=True)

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


def _cid_in(ref: str) -> CID | None:
    try:
        return CID.parse(ref.removeprefix("ipfs://").removeprefix("/ipfs/"))
    except errors.BadCid:
        return None


def _absence(ref: str) -> str:
    if (cid := _cid_in(ref)) is not None:
        return f"{cid} was not pinned, or the record of its removal has expired"
    return f"{ref!r}: no such removed pin; give its name, CID or sha256:HEX"


def _last_removals(tombstones: list[Pin]) -> list[Pin]:
    """A name may have had the same content many times. Of those, return what its last removal has taken."""
    last = {pin.name: pin.stamp for pin in sorted(tombstones, key=attrgetter("removed_ms", "stamp"))}
    return [pin for pin in tombstones if pin.stamp == last[pin.name]]


def _last_written(records: list[Pin | None]) -> list[Pin]:
    return sorted(filter(None, records), key=attrgetter("stamp", "position"))[-1:]
