"""Batches concurrent reads of objects, so that many S3 requests share one request to the node."""

import socket
from collections.abc import Iterator

from p2pfs import green
from p2pfs.base.batcher import Batcher
from p2pfs.buckets.gateway_verbs import READOBJECTS, LeafRequest, Lookup
from p2pfs.buckets.rows import WireRow
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.http.streaming import NodeRange
from p2pfs.pins.gateway_verbs import Range
from p2pfs.protocol import object_batch, wire

MAX_BATCHES_IN_FLIGHT = 4
READ_BATCH_THRESHOLD = 16
"""This many queued reads justify a batch while another is in flight. Each costs a round trip to the Raft leader."""
MAX_READ_BATCH = 24
"""This many rows of the maximum size fit in one response along with their content."""
MIN_LEAF_WEIGHT = wire.MAX_BLOCK // MAX_READ_BATCH
"""A batch of leaves fills at most one buffer of the node. This weight also limits their number."""
TIMEOUT_S = 60.0


class ObjectReads:
    """Batched reads of objects. All greenlets can share an instance. Methods raise P2pfsError."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        group = green.Group("object-reads")
        self._reads: Batcher[Lookup, tuple[WireRow | None, bytes | None]] = Batcher(
            group, "read", self._read_batch, MAX_READ_BATCH, MAX_BATCHES_IN_FLIGHT, min_batch=READ_BATCH_THRESHOLD
        )
        self._leaves: Batcher[tuple[LeafRequest, socket.socket], int] = Batcher(
            group, "leaves", node.downloads.send_leaves, wire.MAX_BLOCK, MAX_BATCHES_IN_FLIGHT,
            lambda item: max(MIN_LEAF_WEIGHT, item[0][1]),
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

        def send_to(client: socket.socket, head: bytes) -> int:
            # A batch waits for no client, so the leaf would be read again for what does not fit in the socket's buffer.
            fits = length < client.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)
            leaf = ref, size, offset, length, head.decode("latin-1")
            sent = self._leaves.submit((leaf, client), TIMEOUT_S) if fits else 0
            return sent or self._node.downloads.send_direct(Range(offset, length, ref), client, head)

        return NodeRange(self._node.downloads.node_range(ref, offset, length).request, send_to)
