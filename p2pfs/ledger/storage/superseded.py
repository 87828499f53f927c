"""Reads the ledger of a discarded history to find changes that the current history may be missing."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from p2pfs import errors
from p2pfs.catalog.schema import quarantine
from p2pfs.disks.datadir import disk_errors
from p2pfs.ledger.raft.fork_detection import last_common
from p2pfs.ledger.raft.log import AppliedState
from p2pfs.ledger.rows import Row
from p2pfs.ledger.storage.ledger_recovery import DIVERGED_PREFIX
from p2pfs.ledger.storage.raft_storage import PARTIAL_KEY, entry_rows
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.ledger.storage.salvage import SalvageReader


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
