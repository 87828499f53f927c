"""Batches concurrent reads of objects, so that many S3 requests share one request to the node."""

from __future__ import annotations

from typing import Any

from p2pfs import green
from p2pfs.batcher import Batcher
from p2pfs.core.protocol import object_batch, wire
from p2pfs.gateway.common.node_client import NodeClient

MAX_BATCHES_IN_FLIGHT = 4
READ_BATCH_THRESHOLD = 8
"""This many queued reads justify sending a batch while another is still in flight."""
MAX_READ_BATCH = 24
"""This many rows of the maximum size fit in one response along with their content."""
TIMEOUT_S = 60.0


class ObjectReads:
    """Batched reads of objects. All greenlets can share an instance. Methods raise P2pfsError."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        group = green.Group("object-reads")
        self._reads: Batcher[tuple[str, str, bool], tuple[list[Any] | None, bytes | None]] = Batcher(
            group, "read", self._read_batch, MAX_READ_BATCH, MAX_BATCHES_IN_FLIGHT, min_batch=READ_BATCH_THRESHOLD
        )

    def read(self, bucket: str, key: str, with_content: bool) -> tuple[list[Any] | None, bytes | None]:
        """Return the current version's row or None, with the content if `with_content` and it is small and readily
        available.
        """
        return self._reads.submit((bucket, key, with_content), TIMEOUT_S)

    def _read_batch(self, requests: list[tuple[str, str, bool]]) -> list[tuple[list[Any] | None, bytes | None]]:
        results = object_batch.unpack(self._node.call("OBJECTS", wire.dump_json(requests)))
        return [(row, None if data is None else bytes(data)) for row, data in results]
