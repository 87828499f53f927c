"""Handles WRITE and PUTOBJECTS, which store batches of small objects, and OBJECT, which links a stored file."""

from __future__ import annotations

import contextlib
import hashlib
import mimetypes
import os
from collections.abc import Callable, Iterator
from typing import Any

from p2pfs import errors
from p2pfs.buckets.bucket_objects import Put
from p2pfs.buckets.master_keys.object_keys import encrypt_small, new_metadata
from p2pfs.buckets.names import SCHEME, check_text, split_name
from p2pfs.buckets.rows import PRIVATE_META, Object, ObjectContent, parse_object
from p2pfs.buckets.uploads import SmallPut
from p2pfs.content.stripes.batch_ingest import StoredLeaf
from p2pfs.content.upload import Batch
from p2pfs.disks.blocks import direct_io
from p2pfs.formats.crypt import segments
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.crypt.segments import KEY_BYTES
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import decode
from p2pfs.net.handler_session import Session
from p2pfs.node.content.redundancy_policy import bucket_policies, bucket_policy
from p2pfs.node.content.store_records import ingest_progress
from p2pfs.node.handlers.requests import find_plain
from p2pfs.node.handlers.responses import plaintext
from p2pfs.node.services import Services
from p2pfs.protocol import object_batch, wire
from p2pfs.protocol.wire import Line


def write(services: Services, session: Session, line: Line) -> None:
    """WRITE: store objects of one leaf, and try once to commit each. The response has a `SmallPutResult` for each."""
    outcomes: dict[int, Object | errors.P2pfsError | None] = {}
    puts: dict[int, Put] = {}
    with Batch(services.uploads) as batch:
        with read_objects(services, session, line.length) as (items, contents):
            requests = [decode(SmallPut, item) for item in items]
            services.uploads.check_disk()
            policies = bucket_policies(services, {request.bucket for request in requests})
            leaves = batch.write(contents, [policies[request.bucket] for request in requests])
            for index, (request, leaf) in enumerate(zip(requests, leaves, strict=True)):
                if isinstance(leaf, errors.P2pfsError):
                    outcomes[index] = leaf
                    continue
                new = parse_object(request.key, request.value).with_content(_content(leaf, len(contents[index])))
                puts[index] = Put(request.bucket, new, request.bucket_seq, request.replaces, request.origin)
        outcomes.update(zip(puts, batch.commit(lambda: services.objects.try_puts(list(puts.values()))), strict=True))
    session.reply(wire.dump_json([_result(outcomes[index]) for index in range(len(requests))]))


def _content(leaf: StoredLeaf, size: int) -> ObjectContent:
    return ObjectContent(str(leaf.cid), size, 1, leaf.replicas, str(leaf.coding or ""))


def _result(outcome: Object | errors.P2pfsError | None) -> dict[str, object]:
    if isinstance(outcome, errors.P2pfsError):
        return {"error": [outcome.token, str(outcome)]}
    return {} if outcome is None else {"value": outcome.value()}


@contextlib.contextmanager
def read_objects(services: Services, session: Session, length: int) -> Iterator[tuple[list[Any], list[memoryview]]]:
    """Yield the request's items and contents. A small request does not wait for a buffer behind large uploads."""
    if length < direct_io.MIN_BYTES:
        yield _unpack(session.body())
        return
    services.local.await_recount()  # wait before taking a buffer, which readers also need
    with services.own_buffers.buffer() as view, view[:length] as body:
        session.body_into(body)
        items, contents = _unpack(body)
        yield items, direct_io.align(view, length, contents)


def _unpack(body: bytes | memoryview) -> tuple[list[Any], list[memoryview]]:
    items = object_batch.unpack(body)
    contents = [data for _, data in items if data is not None]
    if len(contents) < len(items):
        raise errors.ProtocolError("each object of the batch must have content")
    return [item for item, _ in items], contents


def put_object(services: Services, session: Session, line: Line) -> None:
    """OBJECT: also store the file at a REF as `s3://BUCKET/KEY`. Its blocks are replicated before it appears."""
    _put(services, session, line.args[1], lambda: find_plain(services, line).cid, None)


def put_encrypted_object(services: Services, session: Session, line: Line) -> None:
    """OBJECTWITHKEY: like OBJECT, for a stream that the caller encrypted. The body is its key."""
    if len(key := session.body()) != KEY_BYTES:
        raise errors.ProtocolError(f"the body of OBJECTWITHKEY is a key of {KEY_BYTES} bytes")
    _put(services, session, line.args[1], lambda: line.args[0], key)


def put_private_object(services: Services, session: Session, line: Line) -> None:
    """PRIVATEOBJECT: like OBJECTWITHKEY, or with an empty body like OBJECT, for a file that others could not read."""
    if len(key := session.body()) not in (0, KEY_BYTES):
        raise errors.ProtocolError(f"the body of PRIVATEOBJECT is empty, or a key of {KEY_BYTES} bytes")
    _put(services, session, line.args[1], lambda: line.args[0], key or None, is_private=True)


def _put(
    services: Services, session: Session, name: str, find: Callable[[], CID], object_key: bytes | None,
    is_private: bool = False,
) -> None:
    bucket, key = split_name(name)
    if not key:
        raise errors.UsageError(f"{name!r}: an object name must have the form {SCHEME}BUCKET/KEY")
    backend = services.objects
    backend.bucket(bucket)
    cid = find()
    entry = services.reader.entry(cid)
    if entry["type"] != "file":
        raise errors.UsageError(f"{cid} is a {entry['type']}, and an object is a file")
    size = entry["size"] if object_key is None else check_key(services, session, cid, entry["size"], object_key)
    policy = bucket_policy(services, bucket)
    upload = services.uploads.open_upload(policy)
    with ingest_progress(session, upload.ingest), upload:
        blocks = upload.include(cid)
        upload.finish()
        # Use the form of a multipart ETag, so that clients know it is not the MD5 of the content.
        new = _new_object(key, f"{cid.multihash[-16:].hex()}-1", is_private).with_content(
            ObjectContent(str(cid), entry["size"], blocks, policy.replicas, str(upload.coding or ""))
        )
        if object_key is not None:
            new = new.replace(encryption=new_metadata(services.master_keys, backend.bucket(bucket), object_key, size))
        upload.commit(lambda: backend.put(bucket, [new]))
    services.replicator.uncommitted.end_sequel(cid)  # usually it was just stored for this
    session.reply(wire.dump_json({"cid": str(cid), "name": f"{SCHEME}{bucket}/{key}", "size": size}))


def _new_object(key: str, etag: str, is_private: bool) -> Object:
    """Return an object with the Content-Type that its key's extension suggests, if any."""
    content_type = mimetypes.guess_type(key)[0]
    headers = {"Content-Type": content_type} if content_type else {}
    meta = {PRIVATE_META: "true"} if is_private else {}
    return Object(key, 0, 0, 0, etag=etag, headers=headers, meta=meta)


def put_objects(services: Services, session: Session, line: Line) -> None:
    """PUTOBJECTS: store small contents as objects, sharing fsyncs and Raft rounds. After an error, some may exist."""
    with Batch(services.uploads) as batch:
        objects = _store_objects(services, session, line, batch)
        batch.commit(lambda: services.objects.put(line.args[0], objects))
    session.reply()


def _store_objects(services: Services, session: Session, line: Line, batch: Batch) -> list[Object]:
    backend, bucket = services.objects, line.args[0]
    with read_objects(services, session, line.length) as (items, contents):
        keys: list[Any] = [it.get("private") if isinstance(it, dict) else it for it in items]
        if not all(isinstance(key, str) and key for key in keys) or not 0 < len(keys) == len(set(keys)):
            raise errors.ProtocolError("PUTOBJECTS requires distinct keys")
        if max(map(len, contents)) > wire.MAX_SMALL:
            raise errors.TooBig(f"an object of PUTOBJECTS may have up to {wire.MAX_SMALL} bytes")
        for key in keys:
            split_name(check_text(f"{bucket}/{key}"))
        settings = backend.bucket(bucket)
        services.uploads.check_disk()
        policy = bucket_policy(services, bucket)
        objects, object_keys, blocks = [], {}, contents
        if settings.requires_encryption:
            object_keys = {key: os.urandom(KEY_BYTES) for key in keys}
            blocks = services.local.run(lambda: list(map(encrypt_small, object_keys.values(), contents)))
        leaves = batch.write(blocks, [policy] * len(blocks))
        for key, item, data, block, leaf in zip(keys, items, contents, blocks, leaves, strict=True):
            if isinstance(leaf, errors.P2pfsError):
                raise leaf
            etag = hashlib.md5(data, usedforsecurity=False).hexdigest()
            new = _new_object(key, etag, is_private=isinstance(item, dict)).with_content(_content(leaf, len(block)))
            metadata = new_metadata(services.master_keys, settings, object_keys[key], len(data)) if object_keys else {}
            objects.append(new.replace(encryption=metadata, replicas=policy.replicas))
    return objects


def check_key(services: Services, session: Session, cid: CID, stored_size: int, key: bytes) -> int:
    """Return the plaintext size of a stream that a client encrypted. Raises Refused unless its end decrypts."""
    try:
        size = segments.plaintext_size(stored_size)
        list(plaintext(services, session, EncryptedContent.of(cid, [size], key), size, size))
    except errors.Corrupt as error:
        raise errors.Refused(f"{cid} is not encrypted with the given key: {error}") from None
    return size
