"""Small objects on their way to the node and back: what many requests want at once travels in one message."""

from __future__ import annotations

from typing import Any, NamedTuple

from p2pfs import errors, green
from p2pfs.batcher import Batcher
from p2pfs.core.meta.ledger import Change, RowKey
from p2pfs.core.protocol import block_batch, object_batch, wire
from p2pfs.gateway.common.node_client import NodeClient

AT_ONCE = 4
"""Messages of a kind on their way."""
WORTH_READS = 8
"""So many requests are worth a message of their own while another one is answered."""
WORTH_WRITES = 16
"""Each message of these costs all nodes two syncs."""
MAX_READ = 24
"""So many rows, as large as they may be, fit into an answer beside their contents."""
ANSWER_S = 60.0


class Written(NamedTuple):
    """A content that is kept, and what became of the change that came with it."""

    cid: str
    replicas: int
    outcome: int | RowKey | None
    """As of `NodeClient.change`; None: there was no change."""


class SmallObjects:
    """Safe to use from all greenlets at once. Raises P2pfsError."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        group = green.Group("small-objects")
        self._writes: Batcher[tuple[Change | None, bytes], Written] = Batcher(
            group, "write", self._write, block_batch.BYTES, AT_ONCE, _weight, WORTH_WRITES
        )
        self._reads: Batcher[tuple[str, str, bool], tuple[list[Any] | None, bytes | None]] = Batcher(
            group, "read", self._read, MAX_READ, AT_ONCE, worth=WORTH_READS
        )

    def write(self, content: bytes, change: Change | None) -> Written:
        """Keep a content, and then make the change, whose first row gets the content's name, size apart."""
        return self._writes.ask((change, content), ANSWER_S)

    def read(self, bucket: str, key: str, is_read: bool) -> tuple[list[Any] | None, bytes | None]:
        """An object's newest version as a row, or None; with its content if `is_read`, and it is small and at hand."""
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
