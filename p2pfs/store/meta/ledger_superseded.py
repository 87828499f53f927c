"""Reads the ledger of a discarded history to find changes that the current history may be missing."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from p2pfs import errors
from p2pfs.core.meta.ledger import Row
from p2pfs.core.raft.history import last_common
from p2pfs.core.raft.log import AppliedState
from p2pfs.store.datadir import disk_error
from p2pfs.store.meta.catalog_schema import quarantine
from p2pfs.store.meta.ledger_reader import LedgerReader
from p2pfs.store.meta.ledger_recovery import SAME_HISTORY
from p2pfs.store.meta.ledger_salvage import Salvage
from p2pfs.store.meta.raft_log import PARTIAL, rows_of


class Superseded(Salvage):
    """One of the files that `ledger_recovery.supersede` set aside. Raises NoSpace."""

    def __init__(self, path: Path, current: AppliedState, current_lacks_rows: bool = False) -> None:
        super().__init__(path)
        state = self.state()
        self._level = state.level if state else AppliedState()
        self._current_lacks_rows = current_lacks_rows
        self._is_same_history = path.name.startswith(SAME_HISTORY)
        common = last_common(self._level, current) or 0
        self.history = f"{self._level.hash:x}"
        self.fork = common if common < self._level.seq or self.meta(PARTIAL) == "yes" else 0
        """The last change common to both histories, or 0 if they differ but their terms do not show where."""

    def candidates(self) -> Iterator[Row]:
        """Yield rows and tombstones to test with `is_own`, including logged ones, which may have been acknowledged."""
        entries = () if self._is_same_history else self.log() or ()
        logged = {row.place: row for entry in entries for row in rows_of(entry)}
        after = 0 if self._current_lacks_rows else self.fork
        for row in self.intact_rows():
            if row.seq > after and row.place not in logged and (row.value is not None or self._is_gone(row)):
                yield row
        yield from logged.values()

    def is_own(self, row: Row, current: LedgerReader) -> bool:
        """Return False if the current history also had this change and has since overwritten it."""
        if row.seq <= self.fork:
            return current.last_change(row.place) < row.seq
        return not self._is_same_history or current.last_change(row.place) <= self._level.seq

    def _is_gone(self, removal: Row) -> bool:
        with contextlib.suppress(errors.Corrupt):
            return self.row(removal.place) is None
        return False

    def remove(self) -> None:
        """Delete the file once its readable content is saved elsewhere. A partly unreadable file is quarantined."""
        is_intact = self.has_all_rows()
        self.close()
        try:
            if is_intact:
                self.path.unlink()
            else:
                quarantine(self.path.replace(self.path.parent.with_name(self.path.name)))
        except OSError as error:
            raise disk_error(f"cannot remove {self.path}", error) from error
