"""Finds, counts and changes the pins and objects that wait for a conversion to another redundancy policy."""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import methodcaller
from typing import NamedTuple

from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.rows import OBJECT, VERSION
from p2pfs.catalog import pin_versions
from p2pfs.catalog.pins import PARTITIONS, Pin
from p2pfs.catalog.protection import Protection
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.formats.stripes.status_records import Backlog
from p2pfs.ledger.proposer import Proposer
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import Row, RowKey, Txn, value_of
from p2pfs.repair.gc_roots import rows_as_pins

PAGE = 250


class Record(NamedTuple):
    """A pin, or a version of an object."""

    pin: Pin
    row: Row | None = None
    """The ledger row that `pin` stands for."""

    @property
    def protection(self) -> Protection:
        """How its content is kept."""
        return Protection.of(self.pin)

    @property
    def title(self) -> str:
        """Its name for messages."""
        return f"{SCHEME * (self.row is not None)}{self.pin.name[:200]}" or str(self.pin.cid)


class PendingRecords:
    """Reads this node's catalog and ledger. A repeated search skips what was not pending and has not changed since."""

    def __init__(
        self, catalog: ReplicatedCatalog, raft_node: RaftNode, proposer: Proposer, id: str, replicas: Callable[[], int]
    ) -> None:
        """`id` is this node's. `replicas` returns the cluster's setting, which is the minimum for objects."""
        self._catalog = catalog
        self._raft_node = raft_node
        self._proposer = proposer
        self._id = id
        self._replicas = replicas
        self._clean_digests: list[int | None] = [None] * PARTITIONS
        """The digest with which each partition of the catalog had no pending pin."""
        self._clean_rows = raft_node.generation, 0
        """The ledger's generation, and the change up to which it has no pending row."""
        self.backlog = Backlog()
        """The last count of all pending records, and why those that this node converts are waiting."""

    def __iter__(self) -> Iterator[Record]:
        """Yield the pending objects, and then the pins. Raises Unready."""
        yield from self.objects()
        yield from map(Record, self._pins())

    def objects(self) -> Iterator[Record]:
        """Yield the pending objects and versions. Raises Unready."""
        return self.of_rows(self._rows())

    def _pins(self) -> Iterator[Pin]:
        catalog = self._catalog
        for number, digest in enumerate(catalog.run(catalog.catalog.digests).buckets):
            if digest and digest != self._clean_digests[number]:
                pins = catalog.run(catalog.catalog.pending, number)
                self._clean_digests[number] = None if pins else digest
                yield from pins

    def _rows(self) -> Iterator[Row]:
        raft_node = self._raft_node
        generation, last = raft_node.generation, raft_node.complete_up_to
        after, is_clean = self._clean_rows[1] if self._clean_rows[0] == generation else 0, True
        while after < last and (rows := raft_node.read_any(methodcaller("pending", after, PAGE))):
            pending = [it for it in rows if it.row_key.kind in (OBJECT, VERSION) and _is_pending(it)]
            after, is_clean = rows[-1].seq, is_clean and not pending
            if is_clean:
                self._clean_rows = generation, min(after, last)
            yield from pending
        if is_clean:
            self._clean_rows = generation, last

    def of_rows(self, rows: Iterable[Row]) -> Iterator[Record]:
        """Yield the records of the rows that have content. Raises Corrupt."""
        return (Record(pin, row) for row in rows for pin in rows_as_pins([row], self._replicas()))

    def current(self, record: Record) -> Record | None:
        """Read a record again. Returns None if it was removed, or now has other content."""
        if record.row is None:
            pin = self._catalog.run(self._catalog.catalog.record, record.pin.key)
            return None if pin is None or pin.removed else Record(pin)
        row = self._raft_node.read(methodcaller("row", record.row.row_key))
        return next((it for it in self.of_rows([row] if row else []) if it.pin.cid == record.pin.cid), None)

    def change(self, changes: Sequence[tuple[Record, Protection]], is_requested: bool = False) -> list[Record]:
        """Change the protection of records that were just read. Returns those whose rows have changed in between.

        A removal or overwrite wins; see `amend` for `is_requested`. Raises Unready, Unreachable, NoSpace.
        """
        rows = [(it, _transaction(it.row, new)) for it, new in changes if it.row is not None]
        outcomes = self._proposer.commit_all([change for _, change in rows]) if rows else []
        if rows:
            self._proposer.refresh()
        pins = [new.apply(it.pin) for it, new in changes if it.row is None]
        pin_versions.amend(self._catalog, pins, self._id, is_requested)
        return [it for (it, _), outcome in zip(rows, outcomes, strict=True) if isinstance(outcome, RowKey)]


def _is_pending(row: Row) -> bool:
    return ',pending"' in (row.value or "") and str(value_of(row).get("coding")).endswith(",pending")


def _transaction(row: Row, new: Protection) -> Txn:
    value = value_of(row) | {"replicas": new.replicas, "coding": str(new.coding)}
    if new.coding is None:
        del value["coding"]
    return Txn(((row.row_key, json.dumps(value, separators=(",", ":"))),), ((row.row_key, row.seq),))
