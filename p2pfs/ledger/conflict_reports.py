"""Records the changes of a discarded local ledger history as conflicts, so all nodes report them and keep the data."""

import contextlib
import logging
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from p2pfs import errors, green
from p2pfs.catalog.schema import quarantine
from p2pfs.disks.datadir import disk_errors
from p2pfs.ledger import conflict_rows
from p2pfs.ledger.bulk import submit
from p2pfs.ledger.consistency_checks import LedgerChecks
from p2pfs.ledger.proposer import Proposer, check_outcome
from p2pfs.ledger.raft.fork_detection import last_common
from p2pfs.ledger.raft.log import AppliedState
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import INCIDENT, Row, Txn
from p2pfs.ledger.storage import ledger_recovery
from p2pfs.ledger.storage.ledger_recovery import DIVERGED_PREFIX
from p2pfs.ledger.storage.raft_storage import PARTIAL_KEY, entry_rows
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.ledger.storage.salvage import SalvageReader

log = logging.getLogger(__name__)

POLL_S = 0.5
BATCH_ROWS = 256


class ConflictReporter:
    """The worker that records conflicts. Until it is done, `is_pending` blocks garbage collection on all nodes."""

    def __init__(self, raft_node: RaftNode, proposer: Proposer, checks: LedgerChecks) -> None:
        self._raft_node = raft_node
        self._proposer = proposer
        self._checks = checks
        self._superseded = ledger_recovery.superseded(raft_node.path)
        self._generation = raft_node.generation
        """The ledger's generation at the last scan for superseded files."""

    def start(self) -> None:
        """Start the worker in the Raft node's greenlet group."""
        self._raft_node.group.loop("report", self._step, wakes_on=[self._raft_node.changes])

    @property
    def is_pending(self) -> bool:
        """Whether this node may have changes, or may have lost changes, that no ledger row records yet."""
        raft_node = self._raft_node
        return bool(self._superseded) or raft_node.ledger.is_partial or self._generation != raft_node.generation

    def _step(self) -> green.Pause:
        raft_node = self._raft_node
        if (generation := raft_node.generation) != self._generation:
            self._superseded = self._checks.run(lambda: ledger_recovery.superseded(raft_node.path))
            self._generation = generation
        if raft_node.is_complete and raft_node.routes:
            with contextlib.suppress(errors.Unreachable):  # no leader for now
                while self._superseded:
                    self._record_conflicts(self._superseded[0])
                    del self._superseded[0]
        return POLL_S if self._superseded else green.Idle(POLL_S)

    def _record_conflicts(self, path: Path) -> None:
        raft_node, generation, recorded = self._raft_node, self._raft_node.generation, 0
        self._proposer.sync()
        applied, is_partial = raft_node.applied, bool(self._proposer.loss_reason)
        with contextlib.closing(self._checks.run(lambda: SupersededLedger(path, applied, is_partial))) as discarded:
            rows = discarded.candidates()
            while batch := self._checks.run(lambda: list(islice(rows, BATCH_ROWS))):
                recorded += self._record_batch(discarded, batch)
            if generation != raft_node.generation:
                raise errors.Unready("the ledger was replaced again during the report")
            self._checks.run(discarded.remove)
        if recorded:
            log.warning("%d changes of this node's discarded history are kept: p2pfs-cli ledger conflicts", recorded)

    def _record_batch(self, discarded: SupersededLedger, batch: list[Row]) -> int:
        def changes() -> list[Txn]:
            return self._raft_node.read(lambda reader: list(_conflicts(reader, discarded, batch)))

        batch = [row for row in batch if row.row_key.kind not in self._raft_node.rules.transient_kinds]
        if not (new := changes()):
            return 0
        self._submit(new)
        # Another node with the same change in its history may have recorded it meanwhile. The later record gives way.
        self._proposer.sync()
        self._submit([change for change in changes() if change.seen])
        return len(new)

    def _submit(self, changes: list[Txn]) -> None:
        for outcome in submit(self._proposer, changes):
            check_outcome(outcome)


def _conflicts(reader: LedgerReader, discarded: SupersededLedger, rows: list[Row]) -> Iterator[Txn]:
    """Yield a write for each row of a discarded history that the current one has neither as a row nor as a conflict.

    A conflict of this history that repeats an earlier one of another history is removed, unless either has changed:
    the node that rewrites the earlier one makes it the later, and removes it too.
    """
    histories = {kind.split(":")[1] for kind, _ in reader.usage_by_bucket() if kind.startswith(conflict_rows.PREFIX)}
    for row in (row for row in rows if discarded.is_conflict(row, reader)):
        current, value = reader.row(row.row_key), row.value
        if row.row_key.kind.startswith((conflict_rows.PREFIX, INCIDENT)):
            if value is not None and current is None:
                yield Txn(((row.row_key, value),))
            continue
        if value is None and current is not None and current.seq <= min(discarded.fork or row.seq, row.seq):
            value = conflict_rows.removal_value(current.seq)
        own = conflict_rows.conflict_key(discarded.history, row.row_key)
        recorded = (reader.row(conflict_rows.conflict_key(history, row.row_key)) for history in histories)
        same = sorted((it.seq, it.row_key) for it in recorded if it is not None and it.value == value)
        if own in (row_key for _, row_key in same[1:]):
            yield Txn(((own, None),), tuple((row_key, seq) for seq, row_key in same))
        elif value is not None and not same and (current is None or current.value != value):
            yield Txn(((own, value),))


# --- the discarded ledger ------------------------------------------------------------------------------
# Reads the ledger of a discarded history to find changes that the current history may be missing.

class SupersededLedger(SalvageReader):
    """One of the files that `ledger_recovery.supersede` set aside. Raises NoSpace."""

    def __init__(self, path: Path, current: AppliedState, is_current_partial: bool = False) -> None:
        super().__init__(path)
        state = self.state()
        self._applied = state.applied if state else AppliedState()
        self._is_current_partial = is_current_partial
        self._is_same_history = path.name.startswith(DIVERGED_PREFIX)
        common = last_common(self._applied, current) or 0
        self.history = f"{self._applied.hash:x}"
        self.fork = common if common < self._applied.seq or self.meta(PARTIAL_KEY) == "yes" else 0
        """The last change common to both histories, or 0 if they differ but their terms do not show where."""

    def candidates(self) -> Iterator[Row]:
        """Yield rows and tombstones to test with `is_conflict`, including logged ones, which may have been
        acknowledged.
        """
        entries = () if self._is_same_history else self.log() or ()
        logged = {row.row_key: row for entry in entries for row in entry_rows(entry)}
        after = 0 if self._is_current_partial else self.fork
        for row in self.intact_rows():
            if row.seq > after and row.row_key not in logged and (row.value is not None or self._is_deleted(row)):
                yield row
        yield from logged.values()

    def is_conflict(self, row: Row, current: LedgerReader) -> bool:
        """Return False if the current history also had this change and has since overwritten it."""
        if row.seq <= self.fork:
            return current.last_change(row.row_key) < row.seq
        return not self._is_same_history or current.last_change(row.row_key) <= self._applied.seq

    def _is_deleted(self, removal: Row) -> bool:
        with contextlib.suppress(errors.Corrupt):
            return self.row(removal.row_key) is None
        return False

    def remove(self) -> None:
        """Delete the file once its readable content is saved elsewhere. A partly unreadable file is quarantined."""
        is_intact = self.has_all_rows()
        self.close()
        with disk_errors(f"cannot remove {self.path}"):
            if is_intact:
                self.path.unlink()
            else:
                quarantine(self.path.replace(self.path.parent.with_name(self.path.name)))
