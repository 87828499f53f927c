"""Records the changes of a discarded local ledger history as conflicts, so all nodes report them and keep the data."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from p2pfs import errors
from p2pfs.core.meta import conflicts
from p2pfs.core.meta.ledger import INCIDENT, Change, Row, RowKey
from p2pfs.node.meta.ledger_checks import LedgerChecks
from p2pfs.node.meta.proposer import Proposer, check_quota
from p2pfs.node.meta.raft_node import RaftNode
from p2pfs.store.meta import ledger_recovery
from p2pfs.store.meta.ledger_reader import LedgerReader
from p2pfs.store.meta.ledger_superseded import Superseded

log = logging.getLogger(__name__)

LOOK_S = 0.5
BATCH_ROWS = 256
CHANGE_BYTES = 128 * 1024


class LedgerReports:
    """The worker that records conflicts. Until it is done, `is_pending` blocks garbage collection on all nodes."""

    def __init__(self, raft_node: RaftNode, proposer: Proposer, checks: LedgerChecks) -> None:
        self._raft_node = raft_node
        self._proposer = proposer
        self._checks = checks
        self._superseded = ledger_recovery.superseded(raft_node.path)
        self._beginnings = raft_node.beginnings
        """The ledger's generation at the last scan for superseded files."""

    def start(self) -> None:
        """Start the worker in the Raft node's greenlet group."""
        self._raft_node.group.loop("report", self._step)

    @property
    def is_pending(self) -> bool:
        """Whether this node may have changes, or may have lost changes, that no ledger row records yet."""
        raft_node = self._raft_node
        return bool(self._superseded) or raft_node.ledger.is_partial or self._beginnings != raft_node.beginnings

    def _step(self) -> float:
        raft_node = self._raft_node
        if (beginnings := raft_node.beginnings) != self._beginnings:
            self._superseded = self._checks.run(lambda: ledger_recovery.superseded(raft_node.path))
            self._beginnings = beginnings
        if raft_node.is_whole and raft_node.keeper.leader:
            with contextlib.suppress(errors.Unreachable):  # no leader for now
                while self._superseded:
                    self._keep_conflicts(self._superseded[0])
                    del self._superseded[0]
        return LOOK_S

    def _keep_conflicts(self, path: Path) -> None:
        raft_node, beginnings, kept = self._raft_node, self._raft_node.beginnings, 0
        self._proposer.sync()
        level, lacks_rows = raft_node.level, bool(self._proposer.loss)
        with contextlib.closing(self._checks.run(lambda: Superseded(path, level, lacks_rows))) as old:
            rows = old.candidates()
            while batch := self._checks.run(lambda: list(islice(rows, BATCH_ROWS))):
                found = raft_node.read(lambda reader, batch=batch: list(_conflicts(reader, old, batch)))  # type: ignore[misc]
                self._submit(found)
                kept += len(found)
            if beginnings != raft_node.beginnings:
                raise errors.Unready("the ledger was replaced again meanwhile")
            self._checks.run(old.remove)
        if kept:
            log.warning("%d changes of this node's discarded history are kept: p2pfs-cli ledger conflicts", kept)

    def _submit(self, rows: list[tuple[RowKey, str | None]]) -> None:
        if Change(tuple(rows)).weight > CHANGE_BYTES and len(rows) > 1:
            self._submit(rows[: len(rows) // 2])
            self._submit(rows[len(rows) // 2 :])
        elif rows:
            check_quota(self._proposer.submit([Change(tuple(rows))])[0])


def _conflicts(reader: LedgerReader, old: Superseded, rows: list[Row]) -> Iterator[tuple[RowKey, str | None]]:
    """Yield the rows of a discarded history that the current one has neither as a row nor as a conflict."""
    histories = {kind.split(":")[1] for kind, _ in reader.groups() if kind.startswith(conflicts.PREFIX)}
    for row in (row for row in rows if old.is_own(row, reader)):
        current, value = reader.row(row.place), row.value
        if row.place.kind.startswith((conflicts.PREFIX, INCIDENT)):
            if value is not None and current is None:
                yield row.place, value
            continue
        if value is None and current is not None and current.seq <= min(old.fork or row.seq, row.seq):
            value = conflicts.removal(current.seq)
        known = [current, *(reader.row(conflicts.place_of(history, row.place)) for history in histories)]
        if value is not None and all(it is None or it.value != value for it in known):
            yield conflicts.place_of(old.history, row.place), value
