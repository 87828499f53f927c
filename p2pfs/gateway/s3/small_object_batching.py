"""Batches concurrent reads and writes of small objects, so that many S3 requests share one request to the node."""

from __future__ import annotations

from typing import Any, NamedTuple

from p2pfs import errors, green
from p2pfs.batcher import Batcher
from p2pfs.core.meta.ledger import RowKey, Txn
from p2pfs.core.protocol import block_batch, object_batch, wire
from p2pfs.gateway.common.node_client import NodeClient

MAX_BATCHES_IN_FLIGHT = 4
"""The maximum number of read batches in flight, and likewise of write batches."""
READ_BATCH_THRESHOLD = 8
"""This many queued reads justify sending a batch while another is still in flight."""
WRITE_BATCH_THRESHOLD = 16
"""The threshold for writes is higher, because each batch costs every node two fsyncs."""
MAX_READ_BATCH = 24
"""This many rows of the maximum size fit in one response along with their content."""
TIMEOUT_S = 60.0


class SmallWriteResult(NamedTuple):
    """The result of storing a small object's content and committing its ledger transaction."""

    cid: str
    replicas: int
    coding: str
    outcome: int | RowKey | None
    """The result as from `NodeClient.change`, or None if there was no transaction."""


class SmallObjects:
    """Batched access to small objects. All greenlets can share an instance. Methods raise P2pfsError."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        group = green.Group("small-objects")
        self._writes: Batcher[tuple[Txn | str, bytes], SmallWriteResult] = Batcher(
            group, "write", self._write_batch, block_batch.BATCH_BYTES, MAX_BATCHES_IN_FLIGHT, _weight,
            WRITE_BATCH_THRESHOLD
        )
        self._reads: Batcher[tuple[str, str, bool], tuple[list[Any] | None, bytes | None]] = Batcher(
            group, "read", self._read_batch, MAX_READ_BATCH, MAX_BATCHES_IN_FLIGHT, min_batch=READ_BATCH_THRESHOLD
        )

    def write(self, bucket: str, content: bytes, change: Txn | None) -> SmallWriteResult:
        """Store the content, then commit `change`. The node adds the CID to its first row; the caller sets the size."""
        return self._writes.submit((change or bucket, content), TIMEOUT_S)

    def read(self, bucket: str, key: str, with_content: bool) -> tuple[list[Any] | None, bytes | None]:
        """Return the current version's row or None, with the content if `with_content` and it is small and readily
        available.
        """
        return self._reads.submit((bucket, key, with_content), TIMEOUT_S)

    def _write_batch(self, items: list[tuple[Txn | str, bytes]]) -> list[SmallWriteResult | errors.P2pfsError]:
        def header(change: Txn | str) -> object:
            return change.to_wire() if isinstance(change, Txn) else change if self._node.supports_parity() else None

        body = object_batch.pack([(header(change), content) for change, content in items])
        return [_parse_result(row) for row in wire.parse_json(self._node.call("WRITE", body), list)]

    def _read_batch(self, requests: list[tuple[str, str, bool]]) -> list[tuple[list[Any] | None, bytes | None]]:
        results = object_batch.unpack(self._node.call("OBJECTS", wire.dump_json(requests)))
        return [(row, None if data is None else bytes(data)) for row, data in results]


def _weight(item: tuple[Txn | str, bytes]) -> int:
    change, content = item
    return block_batch.weight(len(content) + (change.weight if isinstance(change, Txn) else len(change)))


def _parse_result(row: dict[str, Any]) -> SmallWriteResult | errors.P2pfsError:
    if "error" in row:
        return errors.from_wire(*row["error"])
    outcome = row.get("outcome")
    return SmallWriteResult(
        row["cid"], row["replicas"], row.get("coding", ""), RowKey(*outcome) if isinstance(outcome, list) else outcome
    )
