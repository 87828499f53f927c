"""Commits and describes the versions of pins, for the verbs of this package."""

from collections.abc import Callable
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.catalog.history import position_of
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import Pin, check_name
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.upload import Upload
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld import unixfs, varint
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.formats.ipld.cid import CID, DAG_PB
from p2pfs.pins.inform_holders import PinPublisher
from p2pfs.pins.verbs import ListedPin, StoreOptions
from p2pfs.protocol.rights import Right
from p2pfs.repair import trash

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
    fetcher: Fetcher
    catalog: ReplicatedCatalog
    publisher: PinPublisher

    def commit_pins(
        self, upload: Upload, pins: list[Pin], rights: Right, borrows: bool = False,
        decide: Callable[[list[Pin]], None] = lambda records: None,
    ) -> list[Pin]:
        """Publish the records that make the content visible, and return them as they were published.

        If it `borrows`, the upload lacks some blocks. `decide` gets the records first, and may refuse them by raising.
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
            pins = catalog.superseding([pin.revised(catalog.stamp()) for pin in pins], Right.ADMINISTER in rights)
            decide(pins)
            holders = publish(pins, quorum := upload.ingest.quorum)
            if len(holders) < quorum:
                roots = ", ".join(sorted({str(pin.cid) for pin in pins}))
                others = quorum - (not self.cluster.is_draining)
                where = f" ({self.cluster.names(holders)}: it stays there)" if holders else ""
                raise errors.TooFewNodes(
                    f"every block of {roots} is stored, but only {len(holders)} of the {others} other nodes needed "
                    f"took its pin{where}; try again, nothing is sent twice"
                )
        return pins

    def draft(
        self, link: DagLink, blocks: int, options: StoreOptions, sha256: str | None, notes: PinNotes | None = None
    ) -> Pin:
        """Describe stored content as a pin. `VersionWriter.add` gives it a date and a place in its name's history."""
        return Pin(
            link.cid, options.name, link.size, sha256, replicas=options.replicas or self.config().cluster.replicas,
            blocks=blocks, created=0, stamp=0, origin=self.cluster.id, notes=notes,
            expires=None if options.expires_s is None else self.catalog.time_ms() + int(1000 * options.expires_s),
        )

    def exact(self, name: str, version: str) -> Pin | None:
        """Return a name's version with this ID, or its last one with this CID. A live one comes before a tombstone.

        Raises BadCid if `version` is neither.
        """
        run, catalog, position = self.catalog.run, self.catalog.catalog, position_of(version)
        if position is not None:
            return run(catalog.at_position, name, position) or run(catalog.at_position, name, position, True)
        cid = CID.parse(version)
        return run(catalog.find_content, cid, name) or run(catalog.find_content, cid, name, True)

    def newest(self, name: str) -> Pin | None:
        """Return the newest version of a name that this node knows."""
        return self.catalog.run(self.catalog.catalog.find_name, name) if name else None

    def known_sha256(self, cid: CID) -> str | None:
        """Return the SHA-256 that a node has computed for this file before."""
        pins = self.catalog.run(self.catalog.catalog.some_pins_of, cid)
        return next((pin.sha256 for pin in pins if pin.sha256), None)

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
            versions=versions, type=kind, encrypted=pin.is_encrypted, version=pin.version_id if pin.name else None,
            author=pin.author or None, tags=pin.tags, confirmed=pin.confirmed,
        )

    def forked(self, pins: list[Pin]) -> list[bool]:
        """Return for each version whether the next one was stored without knowledge of it."""
        def is_forked(pin: Pin) -> bool:
            following = self.catalog.catalog.successor(pin)
            if following is None or following.history is None or following.history.base is None:
                return False
            was_stored_again = pin.revision > following.position and pin.confirmed > max(pin.created, following.created)
            return following.cid != pin.cid and (following.history.base < pin.position or was_stored_again)

        return self.catalog.run(lambda: [bool(pin.name) and not pin.removed and is_forked(pin) for pin in pins])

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
