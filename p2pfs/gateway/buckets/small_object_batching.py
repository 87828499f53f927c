"""Batches concurrent writes of objects of one leaf, so that many S3 requests share one request to the node."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, NamedTuple

from p2pfs import errors, green
from p2pfs.batcher import Batcher
from p2pfs.core.meta.ledger import RowKey, Txn
from p2pfs.core.protocol import block_batch, object_batch, wire
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.pacing.budget import Budget

MAX_BATCHES_IN_FLIGHT = 4
WRITE_BATCH_THRESHOLD = 16
"""This many queued writes justify another batch in flight, which costs every node two fsyncs."""
MEDIUM_BATCH_THRESHOLD = 6
"""The threshold for objects over `wire.MAX_SMALL`. They have their own batches, so they do not delay small ones."""
MAX_BUFFERED_BYTES = 12 * 1024 * 1024
"""While such objects of this total size are being written, further ones are streamed to the node."""
TIMEOUT_S = 60.0


class SmallWriteResult(NamedTuple):
    """The result of storing a small object's content and committing its ledger transaction."""

    cid: str
    replicas: int
    coding: str
    outcome: int | RowKey | None
    """The result as from `LedgerClient.change`, or None if there was no transaction."""


class SmallObjects:
    """Batched writes of small objects. All greenlets can share an instance. Methods raise P2pfsError."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        group = green.Group("small-objects")
        self._writes: Batcher[tuple[Txn | str, bytes], SmallWriteResult] = Batcher(
            group, "write", self._write_batch, block_batch.BATCH_BYTES, MAX_BATCHES_IN_FLIGHT, _weight,
            WRITE_BATCH_THRESHOLD
        )
        self._medium_writes: Batcher[tuple[Txn | str, bytes], SmallWriteResult] = Batcher(
            group, "write", self._write_batch, wire.MAX_BLOCK, MAX_BATCHES_IN_FLIGHT, _weight, MEDIUM_BATCH_THRESHOLD
        )
        self._budget = Budget(MAX_BUFFERED_BYTES // wire.MAX_SMALL, MAX_BUFFERED_BYTES)

    def admits(self, size: int) -> bool:
        """Return whether content of this size should be read as a whole and passed to `write`."""
        if size <= wire.MAX_SMALL:
            return size > 0
        return size <= wire.MAX_BLOCK and size <= self._node.uploads.leaf_bytes() and self._budget.has_room(size)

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

    def write(self, bucket: str, content: bytes, change: Txn | None) -> SmallWriteResult:
        """Store the content, then commit `change`. The node adds the CID to its first row; the caller sets the size."""
        writes = self._writes if len(content) <= wire.MAX_SMALL else self._medium_writes
        return writes.submit((change or bucket, content), TIMEOUT_S)

    def _write_batch(self, items: list[tuple[Txn | str, bytes]]) -> list[SmallWriteResult | errors.P2pfsError]:
        body = object_batch.pack([
            (change.to_wire() if isinstance(change, Txn) else change, content) for change, content in items
        ])
        return [_parse_result(row) for row in wire.parse_json(self._node.transport.call("WRITE", body), list)]


def _weight(item: tuple[Txn | str, bytes]) -> int:
    change, content = item
    # With this factor, the transactions of the largest batch still fit in one Raft entry.
    return block_batch.weight(len(content) + (4 * change.weight if isinstance(change, Txn) else len(change)))


def _parse_result(row: dict[str, Any]) -> SmallWriteResult | errors.P2pfsError:
    if "error" in row:
        return errors.from_wire(*row["error"])
    outcome = row.get("outcome")
    return SmallWriteResult(
        row["cid"], row["replicas"], row.get("coding", ""), RowKey(*outcome) if isinstance(outcome, list) else outcome
    )
