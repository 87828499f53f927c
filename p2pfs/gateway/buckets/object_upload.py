"""The upload of one object or part, from its first byte to the commit of its row (`content/upload.py`).

Callers see one way to write. Below it, a body of one leaf waits for its commit and then shares a request with others,
the node reads a plain body from the client's socket, and anything else is streamed to it.
"""

import contextlib
import functools
import hashlib
from collections.abc import Iterator, Mapping
from typing import Protocol

from p2pfs import errors, green
from p2pfs.base.batcher import Batcher
from p2pfs.buckets.gateway_verbs import WRITEOBJECTS, Part, SmallPut, SmallPutResult, UploadRequest
from p2pfs.buckets.rows import Object, ObjectContent, parse_object
from p2pfs.formats.crypt.segments import ciphertext_size
from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.buckets.encrypted_content import CHUNKER, Encryptor
from p2pfs.gateway.buckets.sse_c import CustomerKey
from p2pfs.gateway.common.node_api.uploads import ChunkSource, UploadStream
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.upload_body import UploadBody
from p2pfs.gateway.http.body import Body, Decoder
from p2pfs.gateway.http.threads_and_buffers import SPOOL
from p2pfs.ledger.rows import RowKey, Txn, weight
from p2pfs.net.pacing.budget import Budget
from p2pfs.protocol import block_batch, object_batch, wire
from p2pfs.protocol.block_verbs import MAX_RUN_BLOCKS

MAX_BATCHES_IN_FLIGHT = 4
WRITE_BATCH_THRESHOLD = 16
"""This many queued writes justify another batch in flight, which costs every node two fsyncs."""
MEDIUM_BATCH_THRESHOLD = 12
"""The threshold for objects over `wire.MAX_SMALL`. They have their own batches, so they do not delay small ones."""
MAX_BUFFERED_BYTES = 2 * wire.MAX_RUN
"""Further such objects wait in the spool while it has memory. Beyond that, they are streamed to the node."""
TIMEOUT_S = 60.0


class CheckedContent(Decoder, Protocol):
    """The content of a request's body, with the checksums that its client has sent. See `Payload` of S3."""

    size: int | None
    digests: Mapping[str, bytes]

    @property
    def algorithms(self) -> list[str]:
        """The names of the digests that are needed."""

    def is_whole(self, body: Body) -> bool:
        """Return whether the content is exactly this body."""

    def verify(self, digests: Mapping[str, bytes]) -> None:
        """Check digests that were computed elsewhere, instead of reading the content."""

    def md5_elsewhere(self) -> contextlib.AbstractContextManager[dict[str, bytes]]:
        """Like `verify`, for the MD5 alone."""

    def skip_md5(self) -> bool:
        """Leave the MD5 out of `digests` if nothing is to be compared with it, and return whether that is so."""


class ObjectUpload(contextlib.ExitStack):
    """Call one of the writing methods, and commit through `Backend.committing`, all within a `with` block.

    They return `template` with the content and its ETag. With SSE-C, that is the MD5 of the ciphertext.
    """

    def __init__(self, node: NodeClient, bucket: str, small_objects: SmallObjects | None = None) -> None:
        """With `small_objects`, content and ETag may be unknown until the commit, which must be a `Backend.put`."""
        super().__init__()
        self._node = node
        self._bucket = bucket
        self._small_objects = small_objects
        self._stream: UploadStream | None = None
        self.unsent: bytes | None = None
        """The content, while it waits for a batch."""

    def write_body(self, body: Body, payload: CheckedContent, template: Object, key: sse.Key | None) -> Object:
        """Write a request's body, encrypted if there is a key, and verify its checksums."""
        reader, small = UploadBody(body, content=payload), self._small_objects
        if small is not None and small.admits(size := _batched_size(payload, key)):
            is_etag_later = key is None and size > wire.MAX_SMALL and payload.skip_md5()  # a batch fills the lanes
            self.unsent = plain = reader.read_all(lambda: self.enter_context(small.reserved(size)))
            obj = template.replace(size=size, etag="" if is_etag_later else payload.digests["MD5"].hex())
            if key is None:
                return obj
            self.unsent = Encryptor(key.key).encrypt(plain, is_last=True)
            return sse.with_metadata(self._node, obj, key, len(plain))
        if key is None and payload.is_whole(body) and body.can_hand_over:
            with body.handed_over() as raw:
                content, checksums = self._open(UploadRequest(self._bucket)).write_connection(raw, payload.algorithms)
            payload.verify({name: bytes.fromhex(digest) for name, digest in checksums.items()})
            return template.with_content(content).replace(etag=checksums["MD5"], encryption={})
        if isinstance(key, CustomerKey):
            return self.write(reader.chunks, template, key)
        with payload.md5_elsewhere() as digests:
            obj = self.write(reader.chunks, template, key)
            digests["MD5"] = bytes.fromhex(obj.etag)
        return obj

    def write(self, chunks: ChunkSource, template: Object, key: sse.Key | None) -> Object:
        """Write content from any source, encrypted if there is a key."""
        if key is None:
            content, checksums = self._open(UploadRequest(self._bucket, md5=True)).write(chunks)
            return template.with_content(content).replace(etag=checksums["MD5"], encryption={})
        md5 = hashlib.md5(usedforsecurity=False)
        encryptor = Encryptor(key.key, md5, key.binding, hashes_plaintext=not isinstance(key, CustomerKey))
        content, _ = self._open(UploadRequest(self._bucket, CHUNKER)).write(functools.partial(encryptor.chunks, chunks))
        obj = template.with_content(content).replace(etag=md5.hexdigest())
        return sse.with_metadata(self._node, obj, key, encryptor.length)

    def compose(self, parts: list[Object]) -> ObjectContent:
        """Make one content of these parts, without copying their data."""
        listed = [Part(CID.parse(part.cid), part.size, part.coding) for part in parts]
        return self._open(UploadRequest(self._bucket, parts=listed)).await_written().content

    def try_batch(self, put: SmallPut) -> Object | None:
        """Write the unsent content and its row in a batch. Return None after a conflict or a refusal."""
        assert self._small_objects is not None and self.unsent is not None
        return self._small_objects.write(put, self.unsent)

    def send_unsent(self, obj: Object) -> Object:
        """Write the unsent content alone, so that its commit can take any number of attempts."""
        unsent, self.unsent = self.unsent, None
        assert unsent is not None
        stream = self._open(UploadRequest(self._bucket, md5=not obj.etag))
        content, checksums = stream.write(lambda _: (chunk for chunk in [unsent]))
        return obj.with_content(content).replace(etag=obj.etag or checksums["MD5"])

    def commit(self, change: Txn) -> int | RowKey:
        """Like `LedgerClient.change`. If nothing was written, as for a copy that shares content, it is just that."""
        assert self.unsent is None, "the transaction cannot know the content"
        return self._node.ledger.change(change) if self._stream is None else self._stream.commit(change)

    def _open(self, request: UploadRequest) -> UploadStream:
        assert self._stream is None, "an upload has one content"
        self._stream = self.enter_context(self._node.uploads.open_upload(request))
        return self._stream


def _batched_size(payload: CheckedContent, key: sse.Key | None) -> int:
    """Return the size that the content will have when stored, or 0 if it cannot be written in a batch."""
    if payload.size is None or isinstance(key, CustomerKey):
        return 0
    return payload.size if key is None else ciphertext_size(payload.size)


class SmallObjects:
    """Batched writes of small objects. All greenlets can share an instance. Methods raise P2pfsError."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        group = green.Group("small-objects")
        self._writes: Batcher[tuple[SmallPut, bytes], Object | None] = Batcher(
            group, "write", self._write_batch, block_batch.BATCH_BYTES, MAX_BATCHES_IN_FLIGHT, _weight,
            WRITE_BATCH_THRESHOLD
        )
        self._medium_writes: Batcher[tuple[SmallPut, bytes], Object | None] = Batcher(
            group, "write", self._write_batch, wire.MAX_RUN, MAX_BATCHES_IN_FLIGHT, _medium_weight,
            MEDIUM_BATCH_THRESHOLD,
        )
        self._budget = Budget(MAX_BUFFERED_BYTES // wire.MAX_SMALL, MAX_BUFFERED_BYTES)

    def admits(self, size: int) -> bool:
        """Return whether content of this size should be read as a whole and passed to `write`."""
        if size <= wire.MAX_SMALL:
            return size > 0
        has_room = self._budget.has_room(size) or SPOOL.has_memory_for(wire.MAX_RUN)
        return has_room and size <= wire.MAX_BLOCK and size <= self._node.uploads.leaf_bytes()

    @contextlib.contextmanager
    def reserved(self, size: int) -> Iterator[None]:
        """Wait until content that has arrived may be in memory during the `with` block."""
        if size <= wire.MAX_SMALL:
            yield
            return
        self._budget.acquire(size)
        try:
            yield
        finally:
            self._budget.release(size)

    def write(self, put: SmallPut, content: bytes) -> Object | None:
        """See `ObjectUpload.try_batch`."""
        writes = self._writes if len(content) <= wire.MAX_SMALL else self._medium_writes
        return writes.submit((put, content), TIMEOUT_S)

    def _write_batch(self, items: list[tuple[SmallPut, bytes]]) -> list[Object | errors.P2pfsError | None]:
        header = object_batch.header([
            (put._asdict() | {"origin": put.origin and put.origin._asdict()}, content) for put, content in items
        ])
        contents = [content for _, content in items]
        if len(contents[0]) <= wire.MAX_SMALL:  # a copy costs less than a system call for each
            contents = [b"".join(contents)]
        with self._node.transport.connection() as connection:
            response = connection.request_joined(WRITEOBJECTS.name, len(header), head=header, pieces=contents)
        results = wire.decode_body(WRITEOBJECTS.response, response)
        return [_outcome(put, it) for (put, _), it in zip(items, results, strict=True)]


def _weight(item: tuple[SmallPut, bytes]) -> int:
    put, content = item
    # With this factor, the rows of the largest batch still fit in one Raft entry.
    return block_batch.weight(len(content) + 4 * weight(RowKey("", put.bucket, put.key), put.value))


def _medium_weight(item: tuple[SmallPut, bytes]) -> int:
    """A member takes one piece of each object of the largest batch in one request, and Raft their rows in one entry."""
    put, content = item
    return max(len(content), wire.MAX_RUN // MAX_RUN_BLOCKS, 16 * weight(RowKey("", put.bucket, put.key), put.value))


def _outcome(put: SmallPut, result: SmallPutResult) -> Object | errors.P2pfsError | None:
    if result.error is not None:
        return errors.from_wire(*result.error)
    return None if result.value is None else parse_object(put.key, result.value)
