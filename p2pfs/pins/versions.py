"""Makes, prunes, describes and finds the versions of pins, for the verbs of this package."""

from collections.abc import Callable
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.catalog import pin_versions
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import Pin, beyond_newest, check_name
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.upload import Upload
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld import unixfs, varint
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.formats.ipld.cid import CID, DAG_PB
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.pins.encrypted_pins import is_encrypted
from p2pfs.pins.find_version import find_version
from p2pfs.pins.inform_holders import PinPublisher
from p2pfs.pins.verbs import ListedPin, StoreOptions
from p2pfs.protocol.rights import Right
from p2pfs.repair import trash

MAX_CLOCK_SKEW_S = 60
_DATA = 0x0A
_KINDS = {
    unixfs.TYPE_RAW: "file", unixfs.TYPE_FILE: "file", unixfs.TYPE_DIRECTORY: "directory",
    unixfs.TYPE_SHARD: "directory", unixfs.TYPE_SYMLINK: "symlink",
}


@dataclass
class Versions:
    """The pins of the catalog, as versions of names."""

    config: Callable[[], Config]
    local: LocalStore
    cluster: Cluster
    clock: ClusterClock
    anti_entropy: AntiEntropy
    fetcher: Fetcher
    catalog: ReplicatedCatalog
    publisher: PinPublisher

    def commit_pins(self, upload: Upload, pins: list[Pin], rights: Right, borrows: bool = False) -> None:
        """Publish the catalog records that make the content visible. If it `borrows`, the upload lacks some blocks.

        `rights` holds the caller's rights. A caller who may not remove content may not lower its redundancy either, so
        existing pins then keep theirs.

        Raises TooFewNodes if too few nodes stored the records durably. Nothing is rolled back in that case: a tombstone
        would also remove what others stored earlier under the same key, which this node may never have seen.
        """
        catalog = self.catalog
        with self.publisher.publishing(pins, None if borrows else upload) as publish, upload.committing():
            if coding := upload.coding:
                pins = [pin._replace(coding=coding, replicas=coding.policy.replicas) for pin in pins]
            # Take the timestamp now, however long replication took: peers that synchronized with this node in the
            # meantime have not seen these pins (docs/internals/CATALOG.md).
            pins = catalog.superseding(
                [pin._replace(stamp=catalog.stamp()) for pin in pins], Right.ADMINISTER in rights
            )
            holders = publish(pins, quorum := upload.ingest.quorum)
            if len(holders) < quorum:
                roots = ", ".join(sorted({str(pin.cid) for pin in pins}))
                others = quorum - (not self.cluster.is_draining)
                where = f" ({self.cluster.names(holders)}: it stays there)" if holders else ""
                raise errors.TooFewNodes(
                    f"every block of {roots} is stored, but only {len(holders)} of the {others} other nodes needed "
                    f"took its pin{where}; try again, nothing is sent twice"
                )

    def new_pin(
        self, link: DagLink, blocks: int, options: StoreOptions, sha256: str | None, notes: PinNotes | None = None
    ) -> Pin:
        """Return the pin record for a root. `commit_pins` sets its timestamp."""
        pin = Pin(
            link.cid, options.name, link.size, sha256, replicas=options.replicas or self.config().cluster.replicas,
            blocks=blocks, created=0, stamp=0, origin=self.cluster.id, removed=False,
            expires=None if options.expires_s is None else self.catalog.time_ms() + int(1000 * options.expires_s),
        )
        return self.dated(pin._replace(notes=notes))

    def dated(self, pin: Pin) -> Pin:
        """Date a version now, but after its name's other ones, since `restore` orders them by that.

        Each version gets a second of its own, until that runs MAX_CLOCK_SKEW_S ahead. Then they share one, and their
        notes keep the order. A date that no such run on a slightly fast clock explains is not followed.
        """
        now = self.clock.stamp_ms() // 1000
        last = self.catalog.run(self.catalog.catalog.last_born, pin.name, now + 2 * MAX_CLOCK_SKEW_S)
        if last is None or last.created < now:
            return pin.born(now, 0)
        if last.created < now + MAX_CLOCK_SKEW_S or (last.notes and not pin.notes):  # it could not note its place
            return pin.born(last.created + 1, 0)
        return pin.born(last.created, self.catalog.stamp())

    def newest(self, name: str) -> Pin | None:
        """Return the newest version of a name that this node knows."""
        return self.catalog.run(self.catalog.catalog.find_name, name) if name else None

    def known_sha256(self, cid: CID) -> str | None:
        """Return the SHA-256 that a node has computed for this file before."""
        return next((it.sha256 for it in self.catalog.run(self.catalog.catalog.find_cid, cid) if it.sha256), None)

    def prune_versions(self, pin: Pin, count: int, is_complete: bool) -> None:
        """Remove the versions of a new pin's name that `count` newer ones replace."""
        if is_complete or pin.is_partial:  # otherwise it would count as complete
            older = beyond_newest(pin_versions.live(self.catalog, pin.name), count)
            # A version without notes may be partial too, and only a complete store can make up for what it pushes out.
            removed = [it for it in older if is_complete or it.is_partial]
            pin_versions.remove_versions(self.catalog, removed, self.cluster.id)

    def grace_start_ms(self) -> int:
        """Return the start of the grace period. Pins removed before it may have been garbage-collected."""
        return trash.start_ms(self.catalog, self.config().storage.gc_grace)

    def listed(self, pin: Pin, versions: int | None = None, kind: str | None = None) -> ListedPin:
        """Describe a pin for a listing."""
        return ListedPin(
            pin.cid, pin.name, pin.size, pin.sha256, pin.replicas, pin.blocks, pin.created,
            coding=None if pin.coding is None else str(pin.coding),
            expires=None if pin.expires is None else pin.expires / 1000,
            until=pin.removed_ms / 1000 + self.config().storage.gc_grace if pin.removed else None,
            versions=versions, type=kind, encrypted=is_encrypted(pin),
        )

    def local_type(self, pin: Pin) -> str | None:
        """Return the pin's type if this node's disk can determine it. A listing never waits for another node."""
        if pin.sha256 is not None or pin.cid.is_leaf:
            return "file"
        if pin.cid.codec != DAG_PB or not self.local.have([pin.cid.multihash])[0]:
            return None
        try:
            return kind_of(self.fetcher.branch(pin.cid))
        except errors.P2pfsError:
            return None

    def find_to_restore(self, ref: str) -> list[Pin]:
        """Like `to_restore`, but catches up with the other members before it tries a short CID or a date."""
        ref = ref.removeprefix(PIN_SCHEME)
        try:
            return self.to_restore(ref)
        except errors.NotFound:
            self.anti_entropy.catch_up()  # it may have just been removed on another node
        try:
            return self.to_restore(ref)
        except errors.NotFound:
            found = find_version(self.catalog, ref, is_exact=True, removed=True)
            if found is None:
                self.anti_entropy.require_witnesses(self.config().cluster.write_quorum)
                raise
        if found.path.strip("/"):
            raise errors.UsageError(f"{ref!r} is inside a root; only a root can be restored")
        return [found.pin] if found.pin else self.to_restore(str(found.cid))

    def to_restore(self, ref: str) -> list[Pin]:
        """Return the tombstones that a REF refers to, or its live pins if there are none. Raises NotFound."""
        replicated_catalog, catalog = self.catalog, self.catalog.catalog
        try:
            cid = CID.parse(ref.removeprefix("ipfs://").removeprefix("/ipfs/"))
        except errors.BadCid:
            return [self._pin_to_restore(ref)]
        records = replicated_catalog.run(catalog.find_removed, cid=cid) or replicated_catalog.run(catalog.find_cid, cid)
        if not records:
            raise errors.NotFound(f"{cid} was not pinned, or the record of its removal has expired")
        return records

    def _pin_to_restore(self, ref: str) -> Pin:
        replicated_catalog, catalog = self.catalog, self.catalog.catalog
        if ref.startswith("sha256:"):
            digest = ref.removeprefix("sha256:").lower()
            live, removed = (
                replicated_catalog.run(catalog.find_sha256, digest),
                replicated_catalog.run(catalog.find_removed, sha256=digest),
            )
        else:
            removed = replicated_catalog.run(catalog.find_removed, name=ref)
            if restorable := pin_versions.newest_restorable(removed, self.grace_start_ms() / 1000):
                return restorable
            live = replicated_catalog.run(catalog.find_name, ref)
        last = max([*removed[:1], *([live] if live else [])], key=lambda pin: pin.stamp, default=None)
        if last is None:
            raise errors.NotFound(f"{ref!r}: no such removed pin; give its name, CID or sha256:HEX")
        return last


def kind_of(block: bytes) -> str | None:
    """Return `file`, `directory` or `symlink` for a dag-pb block, or None for anything else."""
    pos = 0
    try:
        while pos < len(block):
            length, start = varint.decode_protobuf(block, pos + 1)
            if block[pos] == _DATA:
                return _KINDS.get(unixfs.decode(block[start : start + length]).type)
            pos = start + length
    except errors.Malformed:
        pass
    return None


def checked_name(name: str) -> str:
    """Return a name that a user has given to a pin. Raises UsageError."""
    try:
        return check_name(name)
    except errors.ProtocolError as error:
        raise errors.UsageError(str(error)) from None
