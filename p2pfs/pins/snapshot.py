"""Handles SNAPSHOT, which pins a bucket without copying content."""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from operator import methodcaller

from p2pfs import errors
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.encryption import is_managed
from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.buckets.rows import OBJECT, Object, object_of
from p2pfs.buckets.verbs import ByBucket
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.ingest import Ingest, PendingDirectory
from p2pfs.content.replicate import Replicator
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.joined_map import JoinedMap
from p2pfs.content.upload import Content, Uploads
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import check_name
from p2pfs.formats.source_notes import PathCover
from p2pfs.ledger.bulk import PAGE_ROWS, frozen_ledger, pages
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import Row, RowKey
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.net.handler_session import Session, handles
from p2pfs.pins import verbs
from p2pfs.pins.verbs import Snapshot, StoreOptions
from p2pfs.pins.versions import Versions
from p2pfs.pins.writing.caller import Caller
from p2pfs.pins.writing.version_writer import VersionWriter
from p2pfs.transfers.records import ingest_progress

DATE_FORMAT = "%Y-%m-%dT%H%M%SZ"
"""Has no colons, which scp and tar would take for a host separator."""


@dataclass
class Snapshots:
    """Pins buckets."""

    local: LocalStore
    ledger: ReplicatedLedger
    objects: Objects
    fetcher: Fetcher
    replicator: Replicator
    stripes: StripeStore
    uploads: Uploads
    catalog: ReplicatedCatalog
    policies: Policies
    versions: Versions
    writer: VersionWriter

    @handles(verbs.SNAPSHOT)
    def snapshot(self, session: Session, request: ByBucket) -> Snapshot:
        """Pin a point-in-time view of a bucket as a directory named `BUCKET@DATE`.

        The pin has the bucket's policy, and shares the stripes of its objects.
        """
        with self.replicator.uncommitted.borrowing():
            return self._snapshot(session, request.bucket.removeprefix(SCHEME).rstrip("/"))

    def _snapshot(self, session: Session, bucket: str) -> Snapshot:
        self.objects.bucket(bucket)
        name = f"{bucket}@{time.strftime(DATE_FORMAT, time.gmtime())}"
        session.title = name
        self.catalog.check_space()
        policy = self.policies.bucket_policy(bucket)
        upload = self.uploads.open_upload(policy, has_stripes=False)
        joined = JoinedMap(ingest := upload.ingest, policy)
        with ingest_progress(session, ingest), upload, frozen_ledger(self.ledger.raft_node, self.local) as reader:
            builder = SnapshotBuilder(self, ingest, reader, bucket, joined)
            for row in builder.rows():
                ingest.check()
                builder.add(row)
            root = builder.finish()
            ingest.coding = joined.finish()
            if ingest.coding is not None:
                self.stripes.here.record_parity()
            upload.finish()
            pin = self.versions.draft(
                root._replace(size=builder.size), builder.blocks + ingest.blocks, StoreOptions(name), None,
                PinNotes.unscanned(builder.private.paths),
            )
            self.writer.add(upload, Caller.of(session, self.uploads.cluster.name), [pin], borrows=True)
            try:
                builder.confirm_replaced(policy.replicas)
            # The pin stays: it may be all that keeps other objects.
            except (errors.TooFewNodes, errors.Unready) as error:
                raise type(error)(
                    f"the snapshot {name} may lack objects that were changed while it was taken; take another, and "
                    f"remove this one with `p2pfs-cli rm {name}`"
                ) from error
        return Snapshot(root.cid, name, builder.size, builder.objects, builder.encrypted)


class SnapshotBuilder:
    """Builds a directory tree from a bucket's objects, which must be added in key order."""

    def __init__(
        self, snapshots: Snapshots, ingest: Ingest, reader: LedgerReader, bucket: str, joined: JoinedMap
    ) -> None:
        """The objects' stripe maps are added to `joined`."""
        self.size = self.blocks = self.objects = self.encrypted = 0
        self.private = PathCover()
        """The objects that were stored from private files."""
        self._snapshots = snapshots
        self._ingest = ingest
        self._reader = reader
        self._bucket = bucket
        self._joined = joined
        self._roots: list[DagLink] = []
        self._open_dirs = [PendingDirectory(ingest, self._roots.append)]
        self._path: list[str] = []
        """Names of the open directories below the root."""

    def rows(self) -> Iterator[Row]:
        """Yield all objects of the bucket in key order."""
        return (row for page in self._pages() for row in page)

    def _pages(self) -> Iterator[list[Row]]:
        run, first = self._snapshots.local.run, RowKey(OBJECT, self._bucket)
        return pages(lambda it: run(self._reader.after, it, PAGE_ROWS), first)

    def add(self, row: Row) -> None:
        """Add the next object. Raises Refused if it has SSE-S3 or SSE-KMS, or its key is not a valid path.

        With SSE-C the user has the key, so the ciphertext is of use. Other objects' keys go away with their rows.
        """
        key, obj = row.row_key.key, object_of(row)
        *folders, name = key.split("/")
        self._enter(key, folders)
        if name:
            self._check(key, name)
            if is_managed(obj.encryption):
                raise errors.Refused(
                    f"the object {key!r} is encrypted, and a snapshot has no keys, so it would hold only ciphertext; "
                    "use p2pfs-cli s3 export, or versioning"
                )
            link = self._link(obj)
            self._open_dirs[-1].expect(name.encode())(link)
            self._joined.add(link.cid, obj.parsed_coding)
            self.blocks += obj.blocks or 1
            self.size += obj.size
            self.encrypted += bool(obj.encryption)
            if obj.is_private:
                self.private.add(key)
        elif obj.length:
            raise errors.Refused(f"the key {key!r} ends with a slash, like a folder, but has content")
        self.objects += 1

    def finish(self) -> DagLink:
        """Wait until all blocks are stored, and return the root."""
        self._leave(0)
        self._open_dirs.pop().close()
        self._ingest.join()
        return self._roots[0]

    def confirm_replaced(self, replicas: int) -> None:
        """Once the pin exists, check the blocks of the objects whose rows did not protect them until then.

        Raises TooFewNodes if one is gone, and Unready.
        """
        snapshots = self._snapshots
        snapshots.ledger.proposer.refresh()
        for page in self._pages():
            self._ingest.check()
            current = snapshots.ledger.raft_node.read(methodcaller("rows_at", [row.row_key for row in page]))
            for obj in (object_of(row) for row in page if current.get(row.row_key) != row):
                snapshots.uploads.confirm(Content(CID.parse(obj.cid), obj.parsed_coding), replicas)

    def _enter(self, key: str, folders: list[str]) -> None:
        """Make `folders` the current directory. This relies on keys with a common prefix being adjacent."""
        common = 0
        while common < min(len(folders), len(self._path)) and folders[common] == self._path[common]:
            common += 1
        self._leave(common)
        for name in folders[common:]:
            self._check(key, name)
            self._path.append(name)
            path = "/".join(self._path)
            if self._snapshots.local.run(self._reader.row, RowKey(OBJECT, self._bucket, path)):
                raise errors.Refused(f"{path!r} is an object, and a folder for the key {key!r}: no path can be both")
            self._open_dirs.append(PendingDirectory(self._ingest, self._open_dirs[-1].expect(name.encode())))

    def _leave(self, depth: int) -> None:
        while len(self._path) > depth:
            self._path.pop()
            self._open_dirs.pop().close()

    @staticmethod
    def _check(key: str, name: str) -> None:
        try:
            check_name(name.encode())
        except errors.UsageError as error:
            raise errors.Refused(f"the key {key!r} cannot be a path: {error}") from None

    def _link(self, obj: Object) -> DagLink:
        cid, size = CID.parse(obj.cid), obj.size
        if cid.is_leaf:
            return DagLink(cid, size, size)
        block = self._snapshots.fetcher.branch(cid)
        return DagLink(cid, size, len(block) + sum(tsize for _, tsize in dag.children(cid, block)))
