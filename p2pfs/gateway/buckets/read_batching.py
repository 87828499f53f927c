"""Batches concurrent reads of objects, so that many S3 requests share one request to the node."""

import contextlib
import mmap
import socket
import ssl
from collections.abc import Iterator

from p2pfs import errors, green
from p2pfs.base.batcher import Batcher
from p2pfs.base.buffer_reuse import Spares
from p2pfs.buckets.gateway_verbs import MAX_LEAVES, MAX_LEAVES_BYTES, READOBJECTS, LeafRequest, Lookup
from p2pfs.buckets.rows import WireRow
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.http.streaming import NodeRange, NotSent, send, send_each
from p2pfs.net.socket_sink import SocketSink
from p2pfs.protocol import object_batch, wire

MAX_BATCHES_IN_FLIGHT = 4
READ_BATCH_THRESHOLD = 16
"""This many queued reads justify a batch while another is in flight. Each costs a round trip to the Raft leader."""
MAX_READ_BATCH = 24
"""This many rows of the maximum size fit in one response along with their content."""
LEAF_BATCHES_IN_FLIGHT = 3
LEAF_BATCH_THRESHOLD = 12
"""Like READ_BATCH_THRESHOLD. A batch of leaves costs a request to each member."""
MAX_HEAD_BYTES = wire.MAX_MESSAGE // MAX_LEAVES // 8
"""The heads of a batch must fit into one request, where a byte may take six. A client can lengthen its own."""
TIMEOUT_S = 60.0

Leaf = tuple[LeafRequest, socket.socket]
_buffers = Spares[mmap.mmap](LEAF_BATCHES_IN_FLIGHT)


class ObjectReads:
    """Batched reads of objects. All greenlets can share an instance. Methods raise P2pfsError."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        group = green.Group("object-reads")
        self._reads: Batcher[Lookup, tuple[WireRow | None, bytes | None]] = Batcher(
            group, "read", self._read_batch, MAX_READ_BATCH, MAX_BATCHES_IN_FLIGHT, min_batch=READ_BATCH_THRESHOLD
        )
        self._plain_leaves: Batcher[Leaf, int] = Batcher(
            group, "leaves", node.downloads.send_leaves, MAX_LEAVES_BYTES, LEAF_BATCHES_IN_FLIGHT, _weight,
            LEAF_BATCH_THRESHOLD,
        )
        self._tls_leaves: Batcher[Leaf, bytes | OSError | None] = Batcher(
            group, "leaves", self._relay, MAX_LEAVES_BYTES, LEAF_BATCHES_IN_FLIGHT, _weight, LEAF_BATCH_THRESHOLD
        )

    def read(self, bucket: str, key: str, with_content: bool) -> tuple[WireRow | None, bytes | None]:
        """Return the current version's row or None, with the content if `with_content` and it is small and readily
        available.
        """
        return self._reads.submit((bucket, key, with_content), TIMEOUT_S)

    def _read_batch(self, requests: list[Lookup]) -> list[tuple[WireRow | None, bytes | None]]:
        results = object_batch.unpack(self._node.transport.call(READOBJECTS, requests))
        return [(row, None if data is None else bytes(data)) for row, data in results]

    def content(self, ref: str, size: int, offset: int, length: int) -> Iterator[bytes]:
        """Like `NodeClient.read` for the CID of a file of `size` bytes. Files of one leaf are sent in batches."""
        cid = CID.parse(ref)
        if cid.codec != RAW or cid.is_identity:
            return self._node.read(cid, offset, length)

        def send_in_batch(client: socket.socket, head: bytes) -> int:
            if len(head) > MAX_HEAD_BYTES:
                return 0
            # A batch waits for no client, so the leaf would be read again for what does not fit in the socket's buffer.
            leaf = (ref, size, offset, length, head.decode("latin-1")), client
            if not isinstance(client, ssl.SSLSocket):
                fits = length < client.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)
                return self._plain_leaves.submit(leaf, TIMEOUT_S) if fits else 0
            fits = len(head) + length <= SocketSink(client).room()
            if not fits or (rest := self._tls_leaves.submit(leaf, TIMEOUT_S)) is None:
                return 0
            if isinstance(rest, OSError):
                raise rest
            if rest:
                send(client, rest)
            return len(head) + length

        alone = self._node.downloads.node_range(ref, offset, length)
        return NodeRange(alone.request, alone.send_to, send_in_batch)

    def _relay(self, leaves: list[Leaf]) -> list[bytes | OSError | None]:
        """Read the ranges and send them by TLS. Return None for one that is left out, and otherwise as `send_each`."""
        buffer = _buffers.take() or mmap.mmap(-1, MAX_LEAVES_BYTES + wire.MAX_MESSAGE, mmap.MAP_PRIVATE)
        with contextlib.ExitStack() as stack:
            stack.callback(_buffers.add, buffer)
            try:
                views = self._node.downloads.read_leaves([leaf for leaf, _ in leaves], memoryview(buffer))
            except errors.P2pfsError as error:
                raise NotSent(str(error)) from error
            # A caller that gives up closes its socket. The descriptor must not pass to another client during the job.
            ready = {at: (client, views[at]) for at, (_, client) in enumerate(leaves) if views[at] and _is_open(client)}
            for client, _ in ready.values():
                stack.enter_context(client.makefile("rb", buffering=0))
            outcomes = dict(zip(ready, send_each(list(ready.values())), strict=True))
        return list(map(outcomes.get, range(len(leaves))))


def _weight(leaf: Leaf) -> int:
    """The minimum limits the number of leaves in a batch."""
    return max(MAX_LEAVES_BYTES // MAX_LEAVES, leaf[0][1])


def _is_open(client: socket.socket) -> bool:
    return getattr(client, "_sslobj", None) is not None
