"""Handles UPLOAD, which lasts from an object's first byte to the commit of its row, and the batches of small objects.

The commit comes over the same connection as the content. So when a gateway gives up or dies, the upload closes, and no
row can arrive for blocks that the node has stopped protecting.
"""

import contextlib
import functools
import hashlib
import itertools
import mimetypes
import os
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from p2pfs import errors
from p2pfs.buckets import verbs
from p2pfs.buckets.bucket_objects import Objects, Put
from p2pfs.buckets.gateway_verbs import (
    UPLOAD,
    WRITEOBJECTS,
    Committed,
    ObjectsFollow,
    Part,
    SmallPut,
    SmallPutResult,
    UploadRequest,
    Written,
)
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.master_keys.object_keys import encrypt_small, new_metadata
from p2pfs.buckets.names import check_text, split_name
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.buckets.rows import PRIVATE_META, Object, ObjectContent, parse_object
from p2pfs.buckets.verbs import BatchedObject, ByBucket
from p2pfs.content.buffer_slots import Slots
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.stripes.batch_ingest import StoredLeaf
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.joined_map import JoinedMap
from p2pfs.content.stripes.rules.waste_limit import PLANNED, TOLERATED
from p2pfs.content.upload import Batch, Content, Upload, Uploads
from p2pfs.disks.blocks import direct_io
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.crypt.segments import KEY_BYTES
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.balanced import BalancedLayout, DagLink
from p2pfs.formats.ipld.multibuffer_hashes import md5_digests
from p2pfs.formats.json_records import decode
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.formats.stripes.pieces import MIN_LEAF_BYTES
from p2pfs.ledger.proposer import Proposer
from p2pfs.ledger.rows import RowKey, Txn
from p2pfs.net.handler_session import Session, handles
from p2pfs.protocol import object_batch, wire
from p2pfs.transfers.records import RecordParser, ingest_progress, reading_own_blocks
from p2pfs.transfers.streams import Streams


@dataclass
class ObjectWrites:
    """Stores the content of objects and parts, and commits their rows."""

    local: LocalStore
    own_buffers: BufferPool
    proposer: Proposer
    objects: Objects
    master_keys: MasterKeys
    fetcher: Fetcher
    stripes: StripeStore
    uploads: Uploads
    streams: Streams
    policies: Policies

    @handles(UPLOAD)
    def upload_object(self, session: Session, request: UploadRequest) -> Committed:
        """Write the content, describe it to the gateway, and try its transactions until one is committed."""
        upload = self.uploads.open_upload(
            self.policies.bucket_policy(request.bucket), has_stripes=not request.parts, chunker=request.chunker,
            is_one_of_many=not request.parts,
        )
        with contextlib.ExitStack() as until_commit:
            with ingest_progress(session, upload.ingest):
                until_commit.enter_context(upload)
                if request.parts:
                    written = self._compose(upload, request.parts)
                else:
                    written = self._receive(session, upload, request.md5)
            session.part(wire.encode_body(written))
            while True:
                change = _read_commit(session)
                outcome = upload.commit(functools.partial(self.proposer.commit, change))
                if not isinstance(outcome, RowKey):
                    return Committed(outcome)
                session.part(wire.encode_body(Committed(outcome)))

    def _receive(self, session: Session, upload: Upload, wants_md5: bool) -> Written:
        self.uploads.check_disk()
        ingest = upload.ingest
        parser = RecordParser(session, ingest, self.streams.new_intake(session, ingest), False, wants_md5)
        with reading_own_blocks():
            link, _ = parser.read()
            upload.finish()
        replicas = upload.policy.replicas if upload.coding else ingest.min_replicas
        content = ObjectContent(str(link.cid), ingest.bytes, ingest.blocks, replicas, str(upload.coding or ""))
        return Written(content, parser.checksums)

    def _compose(self, upload: Upload, parts: list[Part]) -> Written:
        """Build new branches over the leaves of the parts, and join their stripe maps. No data is copied.

        If every part but the last is a whole number of MiB, the result is the CID of the whole file.
        """
        ingest, policy = upload.ingest, upload.policy
        layout, leaves, joined = BalancedLayout(ingest.profile), 0, JoinedMap(ingest, policy)
        for leaf in self._leaves(parts):
            leaves += 1
            ingest.add_branches(layout.add(leaf))
            ingest.check()
        link, blocks = layout.finish()
        ingest.add_branches(blocks)
        for part in dict.fromkeys(parts):
            joined.add(part.cid, _coding_of(part))
        coding = joined.finish()
        if coding and self.stripes.may_cut and _has_costly_tail(policy, link.size, parts[-1]):
            coding = coding._replace(is_pending=True)
        upload.finish()
        upload.borrow(Content(link.cid, coding))
        content = ObjectContent(str(link.cid), link.size, leaves + ingest.blocks, policy.replicas, str(coding or ""))
        return Written(content, {})

    def _leaves(self, parts: list[Part]) -> Iterator[DagLink]:
        for root, size, _ in parts:
            if size and root.is_leaf:
                yield DagLink(root, size, size)
            elif size:
                for span in dag.spans(self.fetcher.branch, root, 0, size):
                    yield DagLink(span.cid, span.length, span.length)

    @handles(WRITEOBJECTS)
    def write(self, session: Session, request: ObjectsFollow) -> list[SmallPutResult]:
        """Store objects of one leaf, and try once to commit each."""
        requests, sizes = _read_header(session, request.header_bytes)
        self.uploads.check_disk()
        policies = self.policies.bucket_policies({it.bucket for it in requests})
        objects = [parse_object(it.key, it.value) for it in requests]
        leaves: list[StoredLeaf | errors.P2pfsError] = []
        outcomes: dict[int, Object | errors.P2pfsError | None] = {}
        puts: dict[int, Put] = {}
        with Batch(self.uploads) as batch:
            while (first := len(leaves)) < len(requests):
                with self._read_contents(session, sizes[first:]) as contents:
                    run = slice(first, first + len(contents))
                    objects[run] = self._with_etags(objects[run], contents)
                    leaves += batch.write(contents, [policies[it.bucket] for it in requests[run]])
            for index, (put, obj, leaf) in enumerate(zip(requests, objects, leaves, strict=True)):
                if isinstance(leaf, errors.P2pfsError):
                    outcomes[index] = leaf
                    continue
                new = obj.with_content(_content(leaf, sizes[index]))
                puts[index] = Put(put.bucket, new, put.bucket_seq, put.replaces, put.origin)
            outcomes.update(zip(puts, batch.commit(lambda: self.objects.try_puts(list(puts.values()))), strict=True))
        return [_result(outcomes[index]) for index in range(len(requests))]

    def _with_etags(self, objects: list[Object], contents: list[memoryview]) -> list[Object]:
        untagged = [content for obj, content in zip(objects, contents, strict=True) if not obj.etag]
        digests = iter(self.local.run(md5_digests, untagged) if untagged else ())
        return [it if it.etag else it.replace(etag=next(digests).hex()) for it in objects]

    @contextlib.contextmanager
    def _read_contents(self, session: Session, sizes: list[int]) -> Iterator[list[memoryview]]:
        """Yield the next contents, as many as fit into a run. Small ones do not wait for buffers behind large uploads.
        """
        if max(sizes) <= wire.MAX_SMALL and sum(sizes) <= wire.MAX_MESSAGE:
            session.body_into(body := memoryview(bytearray(sum(sizes))))
            yield [body[start:end] for start, end in itertools.pairwise(itertools.accumulate(sizes, initial=0))]
            return
        self.local.await_recount()  # wait before taking buffers, which readers also need
        with contextlib.closing(Slots(self.own_buffers, sizes)) as slots:
            session.body_into(*slots.views)
            yield slots.views

    @contextlib.contextmanager
    def _read_objects(self, session: Session) -> Iterator[tuple[list[Any], list[memoryview]]]:
        """Yield the request's items and contents. A small request does not wait for a buffer behind large uploads."""
        if (length := session.unread_bytes) < direct_io.MIN_BYTES:
            yield _unpack(session.body())
            return
        self.local.await_recount()
        with self.own_buffers.buffer() as view, view[:length] as body:
            session.body_into(body)
            yield _unpack(body)

    @handles(verbs.PUTOBJECTS)
    def put_objects(self, session: Session, request: ByBucket) -> None:
        """Store small contents as objects, sharing fsyncs and Raft rounds. After an error, some may exist."""
        with Batch(self.uploads) as batch:
            objects = self._store_objects(session, request.bucket, batch)
            batch.commit(lambda: self.objects.put(request.bucket, objects, session.check_awaited))

    def _store_objects(self, session: Session, bucket: str, batch: Batch) -> list[Object]:
        with self._read_objects(session) as (items, contents):
            items = [decode(BatchedObject, it) if isinstance(it, dict) else BatchedObject(it) for it in items]
            keys = [it.key for it in items]
            if not all(isinstance(key, str) and key for key in keys) or not 0 < len(keys) == len(set(keys)):
                raise errors.ProtocolError("PUTOBJECTS requires distinct keys")
            if max(map(len, contents)) > wire.MAX_SMALL:
                raise errors.TooBig(f"an object of PUTOBJECTS may have up to {wire.MAX_SMALL} bytes")
            for key in keys:
                split_name(check_text(f"{bucket}/{key}"))
            settings = self.objects.bucket(bucket)
            self.uploads.check_disk()
            policy = self.policies.bucket_policy(bucket)
            objects, object_keys, blocks = [], {}, contents
            if settings.requires_encryption:
                object_keys = {key: os.urandom(KEY_BYTES) for key in keys}
                blocks = self.local.run(lambda: list(map(encrypt_small, object_keys.values(), contents)))
            leaves = batch.write(blocks, [policy] * len(blocks))
            for key, item, data, block, leaf in zip(keys, items, contents, blocks, leaves, strict=True):
                if isinstance(leaf, errors.P2pfsError):
                    raise leaf
                etag = hashlib.md5(data, usedforsecurity=False).hexdigest()
                new = new_object(key, etag, item.is_private, item.write_id).with_content(_content(leaf, len(block)))
                metadata = new_metadata(self.master_keys, settings, object_keys[key], len(data)) if object_keys else {}
                objects.append(new.replace(encryption=metadata, replicas=policy.replicas))
        return objects


def _read_commit(session: Session) -> Txn:
    if (record := session.next_record()).verb.name != "COMMIT":
        raise errors.ProtocolError(f"{record.verb.name} is not allowed here")
    # A copy that has uploaded its content again does not depend on its source.
    return wire.decode_body(Txn, session.record_body(record))._replace(source=None)


def _coding_of(part: Part) -> Coding | None:
    return Coding.parse(part.coding) if part.coding else None


def _has_costly_tail(policy: Redundancy, size: int, last: Part) -> bool:
    """Return whether the replicas of a last part that was too short for a stripe are worth a conversion."""
    coding = _coding_of(last)
    if not policy.is_coded or (coding and coding.map) or not MIN_LEAF_BYTES < last.size < size:
        return False
    return last.size * (policy.replicas - policy.overhead) > (TOLERATED - PLANNED) * policy.overhead * size


def _content(leaf: StoredLeaf, size: int) -> ObjectContent:
    return ObjectContent(str(leaf.cid), size, 1, leaf.replicas, str(leaf.coding or ""))


def _result(outcome: Object | errors.P2pfsError | None) -> SmallPutResult:
    if isinstance(outcome, errors.P2pfsError):
        return SmallPutResult(error=(outcome.token, str(outcome)))
    return SmallPutResult(None if outcome is None else outcome.value())


def _read_header(session: Session, length: int) -> tuple[list[SmallPut], list[int]]:
    """Return the objects of WRITEOBJECTS, and the sizes of the contents that follow."""
    if length > min(wire.MAX_MESSAGE, session.unread_bytes):
        raise errors.TooBig(f"a header of {length} bytes in a body of {session.unread_bytes}")
    session.body_into(line := memoryview(bytearray(length)))
    items = object_batch.parse_header(bytes(line), session.unread_bytes)
    sizes = [size for _, size in items if size is not None and size <= wire.MAX_BLOCK]
    if len(sizes) < len(items):
        raise errors.ProtocolError("each object of the batch must have content, of at most one block")
    return [decode(SmallPut, item) for item, _ in items], sizes


def _unpack(body: bytes | memoryview) -> tuple[list[Any], list[memoryview]]:
    items = object_batch.unpack(body)
    contents = [data for _, data in items if data is not None]
    if len(contents) < len(items):
        raise errors.ProtocolError("each object of the batch must have content")
    return [item for item, _ in items], contents


def new_object(key: str, etag: str, is_private: bool, write_id: str) -> Object:
    """Return an object with the Content-Type that its key's extension suggests, if any."""
    content_type = mimetypes.guess_type(key)[0]
    headers = {"Content-Type": content_type} if content_type else {}
    meta = {PRIVATE_META: "true"} if is_private else {}
    return Object(key, 0, 0, 0, etag=etag, headers=headers, meta=meta, write_id=write_id)
