"""Handles WRITE and PUTOBJECTS, which store batches of small objects, and OBJECT, which links a stored file."""

from __future__ import annotations

import collections
import contextlib
import hashlib
import mimetypes
import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from p2pfs import errors, green
from p2pfs.core.buckets.names import SCHEME, check_text, is_bucket_name, split_name
from p2pfs.core.buckets.rows import PRIVATE_META, Object
from p2pfs.core.content_coding import redundancy_fields
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.import_profile import profile
from p2pfs.core.ipld.multihash import multihashes
from p2pfs.core.meta.ledger import MAX_VALUE_BYTES, RowKey, Txn
from p2pfs.core.protocol import object_batch, wire
from p2pfs.core.protocol.wire import Line
from p2pfs.core.redundancy import Coding, Redundancy
from p2pfs.crypt import segments
from p2pfs.crypt.encrypted_content import EncryptedContent
from p2pfs.crypt.segments import KEY_BYTES
from p2pfs.net.handler_session import Session
from p2pfs.node.buckets.encryption import encrypt_small, new_metadata
from p2pfs.node.content.bucket_parity import bucket_policies, bucket_policy
from p2pfs.node.content.commit_uploads import await_row, commit_uploads, committing
from p2pfs.node.content.ingest_setup import new_batch_ingest, new_ingest, open_ingest, run_ingest
from p2pfs.node.content.replicate_and_pin import ensure_replicated, renew_leases
from p2pfs.node.handlers.requests import find_plain
from p2pfs.node.handlers.responses import plaintext
from p2pfs.node.meta.proposer import check_outcome
from p2pfs.node.services import Services
from p2pfs.node.transfer.replicate import Replicas
from p2pfs.node.transfer.uncommitted import Content
from p2pfs.store.blocks import direct_io

_Stored = tuple[CID, Replicas | errors.P2pfsError]
_Fields = dict[str, Any] | errors.P2pfsError
"""What a row says about its content."""


def write(services: Services, session: Session, line: Line) -> None:
    """WRITE: store the contents durably, then commit their transactions with each content's CID in the first row.

    An object without a transaction names its bucket instead. Errors are reported separately for each object.
    """
    with services.replicator.uncommitted.holding() as since:
        results, pending = _store_batch(services, session, line.length, since)
    changes = [change for _, change in pending]
    outcomes = commit_uploads(services, changes, lambda: services.proposer.commit_all(changes)) if changes else []
    for (result, _), outcome in zip(pending, outcomes, strict=True):
        try:
            check_outcome(outcome)
            result["outcome"] = outcome
        except (errors.NoSpace, errors.ReadOnly) as error:
            result["error"] = [error.token, str(error)]
    session.reply(wire.dump_json(results))


def _store_batch(
    services: Services, session: Session, length: int, since: float
) -> tuple[list[dict[str, Any]], list[tuple[dict[str, Any], Txn]]]:
    """Return the result of each object, and those of the objects with a transaction together with that."""
    with read_objects(services, session, length) as (changes, contents):
        services.replicated_catalog.check_space()
        services.raft_cluster.ensure_ledger()
        buckets = list(map(_bucket_of, changes))
        by_bucket = bucket_policies(services, set(buckets))
        policies = [by_bucket[bucket] for bucket in buckets]
        stored_contents = _store_by_policy(services, contents, policies)
    results: list[dict[str, Any]] = []
    pending: list[tuple[dict[str, Any], Txn]] = []
    for change, policy, result in zip(changes, policies, stored_contents, strict=True):
        try:
            if isinstance(result, errors.P2pfsError):
                raise result
            await_row(services, result, since, policy.replicas)
            if not isinstance(change, str | None):
                pending.append((result, _with_content(Txn.from_wire(change), result)))
        except errors.P2pfsError as error:
            results.append({"error": [error.token, str(error)]})
        else:
            results.append(result)
    return results, pending


@contextlib.contextmanager
def read_objects(services: Services, session: Session, length: int) -> Iterator[tuple[list[Any], list[memoryview]]]:
    """Yield the request's changes and contents. A small request does not wait for a buffer behind large uploads."""
    if length < direct_io.MIN_BYTES:
        yield _unpack(session.body())
        return
    services.local.await_recount()  # wait before taking a buffer, which readers also need
    with services.own_buffers.buffer() as view, view[:length] as body:
        session.body_into(body)
        changes, contents = _unpack(body)
        yield changes, direct_io.align(view, length, contents)


def _unpack(body: bytes | memoryview) -> tuple[list[Any], list[memoryview]]:
    items = object_batch.unpack(body)
    contents = [data for _, data in items if data is not None]
    if len(contents) < len(items):
        raise errors.ProtocolError("each object of the batch must have content")
    return [change for change, _ in items], contents


def _bucket_of(change: Any) -> str:
    """Return the bucket that an entry of WRITE is for, or an empty string if it names none."""
    match change:
        case str(bucket) | {"rows": [[_, str(bucket), *_], *_]} if is_bucket_name(bucket):
            return bucket
    return ""


def _store_by_policy(services: Services, contents: list[memoryview], policies: list[Redundancy]) -> list[_Fields]:
    def replicate(policy: Redundancy, indexes: list[int]) -> None:
        stored = store_contents(services, [contents[it] for it in indexes], policy.replicas)
        coded = redundancy_fields(policy, Coding(policy)) if policy.is_coded else {}
        for index, (cid, it) in zip(indexes, stored, strict=True):
            results[index] = {"cid": str(cid), "replicas": len(it.holders), **coded} if isinstance(it, Replicas) else it

    def cut(policy: Redundancy, indexes: list[int]) -> None:
        results.update(zip(indexes, _store_cut(services, [contents[it] for it in indexes], policy), strict=True))

    results: dict[int, _Fields] = {}
    batches: dict[tuple[bool, Redundancy], list[int]] = collections.defaultdict(list)
    for index, policy in enumerate(policies):
        batches[services.stripes.needs_map(policy, len(contents[index]), is_leaf=True), policy].append(index)
    calls = [partial(cut if is_cut else replicate, policy, it) for (is_cut, policy), it in batches.items()]
    green.run_all("write", calls)
    return [results[index] for index in range(len(contents))]


def _store_cut(services: Services, contents: list[memoryview], policy: Redundancy) -> list[_Fields]:
    try:
        with open_ingest(ingest := new_batch_ingest(services, policy)):
            cids = ingest.add_objects(contents)
            renew_leases(services, ingest)
    except errors.P2pfsError as error:
        if len(contents) == 1 or not isinstance(error, errors.NoSpace):
            return [error] * len(contents)
        return [it for content in contents for it in _store_cut(services, [content], policy)]  # some may fit
    return [{"cid": str(cid), **redundancy_fields(policy, ingest.codings[cid])} for cid in cids]


def store_contents(services: Services, contents: list[memoryview], replicas: int) -> list[_Stored]:
    """Store each content as one leaf, and return its CID with its replicas or its error."""
    config, cluster = services.config, services.cluster
    hash_code = profile(config.storage.chunker, config.storage.hash).hash_code

    def identify() -> list[tuple[CID, memoryview]]:
        return [(CID(RAW, it), data) for it, data in zip(multihashes(hash_code, contents), contents, strict=True)]

    # Hashing a small block takes less than starting a job, and sending it less than asking whether it is needed.
    is_small = max(map(len, contents)) <= wire.MAX_SMALL
    blocks = identify() if is_small else services.local.run(identify)
    predictor = None if is_small else services.replicator.bucket_predictor
    while True:
        members = cluster.order(0)
        quorum = min(replicas, cluster.quorum(config.cluster.write_quorum))
        copies = services.replicator.disk_copies(replicas)
        outcomes = services.replicator.put_small(
            blocks, cluster.cap_replicas(replicas), quorum, predictor=predictor, copies=copies
        )
        if cluster.order(0) == members:  # otherwise the owners have changed, or a lone node now has peers
            return [(cid, it) for (cid, _), it in zip(blocks, outcomes, strict=True)]


def _with_content(change: Txn, content: dict[str, Any]) -> Txn:
    """Return the transaction with the content's CID added to its first row."""
    (row_key, value), *others = change.rows or ((RowKey(""), None),)
    if value is None:
        raise errors.ProtocolError("the first row of a WRITE transaction must have a value for the content")
    value = wire.dump_json({**wire.parse_json(value.encode(), dict), **content, "blocks": 1}).decode()
    if len(value) > MAX_VALUE_BYTES:
        raise errors.TooBig(f"the object's metadata takes {len(value)} bytes; the limit is {MAX_VALUE_BYTES}")
    return change._replace(rows=((row_key, value), *others))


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
    ingest = new_ingest(services, {}, policy)
    with run_ingest(session, ingest):
        blocks = ensure_replicated(services, ingest, cid)
        renew_leases(services, ingest)
        ingest.commit()
        # Use the form of a multipart ETag, so that clients know it is not the MD5 of the content.
        new = _new_object(key, cid, entry["size"], blocks, f"{cid.multihash[-16:].hex()}-1", is_private)
        if object_key is not None:
            new = new.replace(encryption=new_metadata(services.master_keys, backend.bucket(bucket), object_key, size))
        backend.put(bucket, [new.replace(**(fields := redundancy_fields(policy, ingest.coding)))])
    services.replicator.uncommitted.release(Content.of({"cid": cid, **fields}))  # usually it was just stored for this
    session.reply(wire.dump_json({"cid": str(cid), "name": f"{SCHEME}{bucket}/{key}", "size": size}))


def _new_object(key: str, cid: CID, size: int, blocks: int, etag: str, is_private: bool) -> Object:
    """Return an object with the Content-Type that its key's extension suggests, if any."""
    content_type = mimetypes.guess_type(key)[0]
    headers = {"Content-Type": content_type} if content_type else {}
    meta = {PRIVATE_META: "true"} if is_private else {}
    return Object(key, 0, 0, 0, str(cid), size, blocks, etag=etag, headers=headers, meta=meta)


def put_objects(services: Services, session: Session, line: Line) -> None:
    """PUTOBJECTS: store small contents as objects, sharing fsyncs and Raft rounds. After an error, some may exist."""
    with services.replicator.uncommitted.holding() as since:
        objects = _store_objects(services, session, line, since)
    contents = [Content(it.cid, it.coding) for it in objects]
    with committing(services, contents) as committed:
        services.objects.put(line.args[0], objects)
        committed += contents
    session.reply()


def _store_objects(services: Services, session: Session, line: Line, since: float) -> list[Object]:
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
        services.replicated_catalog.check_space()
        policy = bucket_policy(services, bucket)
        redundancy = redundancy_fields(policy, Coding(policy) if policy.is_coded else None)
        objects, object_keys, blocks = [], {}, contents
        if settings.requires_encryption:
            object_keys = {key: os.urandom(KEY_BYTES) for key in keys}
            blocks = services.local.run(lambda: list(map(encrypt_small, object_keys.values(), contents)))
        for key, item, data, block, (cid, stored) in zip(
            keys, items, contents, blocks, store_contents(services, blocks, policy.replicas), strict=True
        ):
            if isinstance(stored, errors.P2pfsError):
                raise stored
            await_row(services, {"cid": cid, **redundancy}, since, policy.replicas)
            etag = hashlib.md5(data, usedforsecurity=False).hexdigest()
            new = _new_object(key, cid, len(block), 1, etag, is_private=isinstance(item, dict))
            metadata = new_metadata(services.master_keys, settings, object_keys[key], len(data)) if object_keys else {}
            objects.append(new.replace(encryption=metadata, **redundancy))
    return objects


def check_key(services: Services, session: Session, cid: CID, stored_size: int, key: bytes) -> int:
    """Return the plaintext size of a stream that a client encrypted. Raises Refused unless its end decrypts."""
    try:
        size = segments.plaintext_size(stored_size)
        list(plaintext(services, session, EncryptedContent.of(cid, [size], key), size, size))
    except errors.Corrupt as error:
        raise errors.Refused(f"{cid} is not encrypted with the given key: {error}") from None
    return size
