"""Handles OBJECT and SNAPSHOT, which link a stored file into a bucket and pin a bucket, without copying content."""

from __future__ import annotations

import contextlib
import mimetypes
import time
from collections.abc import Callable, Iterator
from typing import Any

from p2pfs import errors
from p2pfs.core.buckets import seals
from p2pfs.core.buckets.names import SCHEME, split_name
from p2pfs.core.buckets.transactions import OBJECT
from p2pfs.core.content_coding import coding_of, redundancy_fields
from p2pfs.core.ipld import dag
from p2pfs.core.ipld.balanced import DagLink
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.directory import check_name
from p2pfs.core.meta.ledger import Row, RowKey, value_of
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.crypt.segments import KEY_BYTES
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.bucket_parity import bucket_policy
from p2pfs.node.handlers.read_requests import find_plain, objects
from p2pfs.node.handlers.redundancy_policy import may_code_now
from p2pfs.node.handlers.replicate_and_pin import ensure_replicated, publish_pins, renew_leases
from p2pfs.node.handlers.services import Services
from p2pfs.node.handlers.store_content import new_ingest, new_pin, run_ingest
from p2pfs.node.handlers.write_encrypted import check_key, new_seal
from p2pfs.node.stripes.joined_map import JoinedMap
from p2pfs.node.transfer.ingest import Ingest, PendingDirectory
from p2pfs.store.meta.ledger_reader import LedgerReader

PAGE_SIZE = 1000
DATE_FORMAT = "%Y-%m-%dT%H%M%SZ"
"""Has no colons, which scp and tar would take for a host separator."""


def put_object(services: Services, session: Session, line: Line) -> None:
    """OBJECT: also store the file at a REF as `s3://BUCKET/KEY`. Its blocks are replicated before it appears."""
    _put(services, session, line.args[1], lambda: find_plain(services, line).cid, None)


def put_encrypted_object(services: Services, session: Session, line: Line) -> None:
    """OBJECTWITHKEY: like OBJECT, for a stream that the caller encrypted. The body is its key."""
    if len(key := session.body()) != KEY_BYTES:
        raise errors.ProtocolError(f"the body of OBJECTWITHKEY is a key of {KEY_BYTES} bytes")
    _put(services, session, line.args[1], lambda: line.args[0], key)


def _put(services: Services, session: Session, name: str, find: Callable[[], CID], object_key: bytes | None) -> None:
    bucket, key = split_name(name)
    if not key:
        raise errors.UsageError(f"{name!r}: an object name must have the form {SCHEME}BUCKET/KEY")
    backend = objects(services)
    backend.bucket(bucket)
    cid = find()
    entry = services.reader.entry(cid)
    if entry["type"] != "file":
        raise errors.UsageError(f"{cid} is a {entry['type']}, and an object is a file")
    size = entry["size"] if object_key is None else check_key(services, session, cid, entry["size"], object_key)
    policy = bucket_policy(services, bucket)
    ingest = new_ingest(services, {}, policy)
    with run_ingest(session, ingest):
        blocks = ensure_replicated(services, ingest, cid)
        renew_leases(services, ingest)
        ingest.commit()
        backend.put(bucket, key, {
            "cid": str(cid), "size": entry["size"], "blocks": blocks, **redundancy_fields(policy, ingest.coding),
            # Use the form of a multipart ETag, so that clients know it is not the MD5 of the content.
            "etag": f"{cid.multihash[-16:].hex()}-1", "headers": guess_headers(key),
            **({} if object_key is None else {"seal": new_seal(services, backend.bucket(bucket), object_key, size)}),
        })
    session.reply(wire.dump_json({"cid": str(cid), "name": f"{SCHEME}{bucket}/{key}", "size": size}))


def guess_headers(key: str) -> dict[str, str]:
    """Return the Content-Type that a key's extension suggests, if any."""
    content_type = mimetypes.guess_type(key)[0]
    return {"Content-Type": content_type} if content_type else {}


def snapshot(services: Services, session: Session, line: Line) -> None:
    """SNAPSHOT: pin a point-in-time view of a bucket as a directory named `BUCKET@DATE`.

    The pin has the bucket's policy, and shares the stripes of its objects.
    """
    bucket = line.args[0].removeprefix(SCHEME).rstrip("/")
    objects(services).bucket(bucket)
    name = f"{bucket}@{time.strftime(DATE_FORMAT, time.gmtime())}"
    session.title = name
    services.replicated_catalog.check_space()
    policy = bucket_policy(services, bucket)
    if policy.is_coded:
        may_code_now(services)  # an older member would drop the pin's coding
    ingest = new_ingest(services, {"replicas": policy.replicas})
    joined = JoinedMap(ingest, policy)
    with run_ingest(session, ingest), frozen_ledger(services) as reader:
        builder = SnapshotBuilder(services, ingest, reader, bucket, joined)
        for row in builder.rows():
            ingest.check()
            builder.add(row)
        root = builder.finish()
        ingest.coding = joined.finish()
        if ingest.coding is not None:
            services.stripes.here.record_parity()
        renew_leases(services, ingest)
        pin = new_pin(services, root._replace(size=builder.size), builder.blocks + ingest.blocks, {"name": name}, None)
        publish_pins(services, ingest, [pin], session.peer.rights)
    session.reply(
        wire.dump_json({"cid": str(root.cid), "name": name, "size": builder.size, "objects": builder.objects})
    )


@contextlib.contextmanager
def frozen_ledger(services: Services, allow_incomplete: bool = False) -> Iterator[LedgerReader]:
    """Yield a snapshot of the ledger for the `with` block, without blocking writers. Raises Unready."""
    raft_node, generation = services.raft_node, services.raft_node.generation
    with (
        contextlib.closing(raft_node.guarded(lambda: LedgerReader(raft_node.path))) as reader,
        reader.read_transaction(),
    ):
        raft_node.guarded(lambda: services.local.run(lambda: reader.applied))  # the first read fixes the snapshot
        if not allow_incomplete:
            raft_node.check_complete(generation)
        yield reader


class SnapshotBuilder:
    """Builds a directory tree from a bucket's objects, which must be added in key order."""

    def __init__(
        self, services: Services, ingest: Ingest, reader: LedgerReader, bucket: str, joined: JoinedMap
    ) -> None:
        """The objects' stripe maps are added to `joined`."""
        self.size = self.blocks = self.objects = 0
        self._services = services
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
        cursor = RowKey(OBJECT, self._bucket)
        while page := self._services.local.run(self._reader.after, cursor, PAGE_SIZE):
            yield from page
            cursor = page[-1].row_key

    def add(self, row: Row) -> None:
        """Add the next object. Raises Refused if it is encrypted, or its key is not a valid path."""
        key, value = row.row_key.key, value_of(row)
        *folders, name = key.split("/")
        self._enter(key, folders)
        if name:
            self._check(key, name)
            if value.get("seal"):
                raise errors.Refused(
                    f"the object {key!r} is encrypted, and a snapshot has no keys, so it would hold only ciphertext; "
                    "use p2pfs-cli s3 export, or versioning"
                )
            link = self._link(value)
            self._open_dirs[-1].expect(name.encode())(link)
            self._joined.add(link.cid, coding_of(value))
            self.blocks += value.get("blocks", 1)
        elif seals.plain_size(value):
            raise errors.Refused(f"the key {key!r} ends with a slash, like a folder, but has content")
        self.size += seals.plain_size(value)
        self.objects += 1

    def finish(self) -> DagLink:
        """Wait until all blocks are stored, and return the root."""
        self._leave(0)
        self._open_dirs.pop().close()
        self._ingest.join()
        return self._roots[0]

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
            if self._services.local.run(self._reader.row, RowKey(OBJECT, self._bucket, path)):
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

    def _link(self, value: dict[str, Any]) -> DagLink:
        cid, size = CID.parse(value["cid"]), value.get("size", 0)
        if cid.is_leaf:
            return DagLink(cid, size, size)
        block = self._services.fetcher.branch(cid)
        return DagLink(cid, size, len(block) + sum(tsize for _, tsize in dag.children(cid, block)))
