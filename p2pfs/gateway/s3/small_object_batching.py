"""Batches concurrent writes of small objects, so that many S3 requests share one request to the node."""

from __future__ import annotations

from typing import Any, NamedTuple

from p2pfs import errors, green
from p2pfs.batcher import Batcher
from p2pfs.core.meta.ledger import RowKey, Txn
from p2pfs.core.protocol import block_batch, object_batch, wire
from p2pfs.gateway.common.node_client import NodeClient

MAX_BATCHES_IN_FLIGHT = 4
WRITE_BATCH_THRESHOLD = 16
"""This many queued writes justify another batch in flight, which costs every node two fsyncs."""
TIMEOUT_S = 60.0


class SmallWriteResult(NamedTuple):
    """The result of storing a small object's content and committing its ledger transaction."""

    cid: str
    replicas: int
    coding: str
    outcome: int | RowKey | None
    """The result as from `NodeClient.change`, or None if there was no transaction."""


class SmallObjects:
    """Batched writes of small objects. All greenlets can share an instance. Methods raise P2pfsError."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        group = green.Group("small-objects")
        self._writes: Batcher[tuple[Txn | str, bytes], SmallWriteResult] = Batcher(
            group, "write", self._write_batch, block_batch.BATCH_BYTES, MAX_BATCHES_IN_FLIGHT, _weight,
            WRITE_BATCH_THRESHOLD
        )

    def write(self, bucket: str, content: bytes, change: Txn | None) -> SmallWriteResult:
        """Store the content, then commit `change`. The node adds the CID to its first row; the caller sets the size."""
        return self._writes.submit((change or bucket, content), TIMEOUT_S)

    def _write_batch(self, items: list[tuple[Txn | str, bytes]]) -> list[SmallWriteResult | errors.P2pfsError]:
        def header(change: Txn | str) -> object:
            return change.to_wire() if isinstance(change, Txn) else change if self._node.supports_parity() else None

        body = object_batch.pack([(header(change), content) for change, content in items])
        return [_parse_result(row) for row in wire.parse_json(self._node.call("WRITE", body), list)]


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
