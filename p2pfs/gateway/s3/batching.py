"""Batches concurrent reads and writes of small objects, so that many S3 requests share one request to the node."""

from __future__ import annotations

from typing import Any, NamedTuple

from p2pfs import errors, green
from p2pfs.batcher import Batcher
from p2pfs.core.meta.ledger import Change, RowKey
from p2pfs.core.protocol import block_batch, object_batch, wire
from p2pfs.gateway.common.node_client import NodeClient

MAX_BATCHES_IN_FLIGHT = 4
"""The maximum number of read batches in flight, and likewise of write batches."""
WORTH_READS = 8
"""This many queued reads justify sending a batch while another is still in flight."""
WORTH_WRITES = 16
"""The threshold for writes is higher, because each batch costs every node two fsyncs."""
MAX_READ = 24
"""This many rows of the maximum size fit in one response along with their content."""
ANSWER_S = 60.0


class Written(NamedTuple):
    """The result of storing a small object's content and committing its ledger transaction."""

    cid: str
    replicas: int
    outcome: int | RowKey | None
    """The result as from `NodeClient.change`, or None if there was no transaction."""


class SmallObjects:
    """Batched access to small objects. All greenlets can share an instance. Methods raise P2pfsError."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        group = green.Group("small-objects")
        self._writes: Batcher[tuple[Change | None, bytes], Written] = Batcher(
            group, "write", self._write, block_batch.BYTES, MAX_BATCHES_IN_FLIGHT, _weight, WORTH_WRITES
        )
        self._reads: Batcher[tuple[str, str, bool], tuple[list[Any] | None, bytes | None]] = Batcher(
            group, "read", self._read, MAX_READ, MAX_BATCHES_IN_FLIGHT, worth=WORTH_READS
        )

    def write(self, content: bytes, change: Change | None) -> Written:
        """Store the content, then commit `change`. The node adds the CID to its first row; the caller sets the size."""
        return self._writes.ask((change, content), ANSWER_S)

    def read(self, bucket: str, key: str, is_read: bool) -> tuple[list[Any] | None, bytes | None]:
        """Return the current version's row or None, with the content if `is_read` and it is small and readily
        available.
        """
        return self._reads.ask((bucket, key, is_read), ANSWER_S)

    def _write(self, items: list[tuple[Change | None, bytes]]) -> list[Written | errors.P2pfsError]:
        body = object_batch.pack([(None if change is None else change.to_wire(), content) for change, content in items])
        return [_written(row) for row in wire.parse_json(self._node.tell("WRITE", body), list)]

    def _read(self, wishes: list[tuple[str, str, bool]]) -> list[tuple[list[Any] | None, bytes | None]]:
        found = object_batch.unpack(self._node.tell("OBJECTS", wire.dump_json(wishes)))
        return [(row, None if data is None else bytes(data)) for row, data in found]


def _weight(item: tuple[Change | None, bytes]) -> int:
    change, content = item
    return block_batch.weight(len(content) + (0 if change is None else change.weight))


def _written(row: dict[str, Any]) -> Written | errors.P2pfsError:
    if "error" in row:
        return errors.from_wire(*row["error"])
    outcome = row.get("outcome")
    return Written(row["cid"], row["replicas"], RowKey(*outcome) if isinstance(outcome, list) else outcome)
