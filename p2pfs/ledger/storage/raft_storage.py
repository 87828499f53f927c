"""Persists the Raft term, vote and log in the ledger's own file, so that the rows and the log are always consistent.

Calls block, and only one native thread may use the storage at a time. `ledger_recovery.py` opens it for a node.
"""

import contextlib
import json
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.disks.datadir import (
    FORMAT_FILE,
    WITH_LEDGER,
    disk_error,
    has_feature,
    is_data_dir,
    upgrade_format,
)
from p2pfs.disks.device_reads import DatabaseEvictor
from p2pfs.ledger import conflict_rows
from p2pfs.ledger.raft.effects import LogWrite
from p2pfs.ledger.raft.log import AppliedState, LogEntry, PersistentState
from p2pfs.ledger.rows import FULL, GAP, INCIDENT, MAX_ROWS, Row, RowKey, Txn
from p2pfs.ledger.storage.ledger_journal import JournalDraft, JournalState, LedgerJournal, change_lines
from p2pfs.ledger.storage.ledger_schema import with_checksum
from p2pfs.ledger.storage.reader import WriteResult
from p2pfs.ledger.storage.reserved_space import RESERVE_BYTES, TERM_RESERVE_BYTES, LedgerReserve
from p2pfs.ledger.storage.transaction_hooks import Rules, Summary
from p2pfs.ledger.storage.writer import CLEARED_KEY, Ledger

FULL_TRANSFER_KEY = "from-nothing"
"""A `meta` key that is `yes` while all rows come from snapshot chunks that started at the first change."""
FINGERPRINT_KEY = "files"
"""A `meta` key: the value of `fingerprint` when the voter got its id."""
PARTIAL_KEY = "partial"
"""A `meta` key that is `yes` while the table is salvaged and may be missing rows."""
VERIFIED_KEY = "verified"
"""A `meta` key: the Unix time of the last verification of the whole file, and the `fingerprint` then."""


class Alerts(NamedTuple):
    """The incidents, the gaps and the number of conflicts in the ledger, which need an operator's attention."""

    incidents: tuple[Row, ...] = ()
    conflicts: int = 0
    gaps: tuple[Row, ...] = ()


class RaftStorage(Ledger):
    """The ledger together with its log of unapplied commands, its journal and its disk reserve."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.journal, self.reserve = LedgerJournal(path), LedgerReserve(path)
        self.evictor = DatabaseEvictor(path)
        self.is_partial = False
        self.id = ""
        """Changes when the file is recreated or copied, since it may have lost votes and acknowledged entries."""
        self.history = ""
        """While it stays the same, also across restarts, a row with an old seq can vanish but not appear."""
        self.alerts = Alerts()
        self._watched: Sequence[Summary[Any]] = ()
        self.clear_count = 0
        self._terms: object = None
        self._is_dir_marked = False
        try:
            self.reload()
            self._verified = self.get_meta(VERIFIED_KEY) or ""
        except BaseException:
            super().close()
            raise

    def reload(self) -> None:
        """Refresh the cached attributes from the database."""
        self.id, self.is_partial = self.get_meta("id") or "", self.get_meta(PARTIAL_KEY) == "yes"
        self._read_alerts()

    def close(self) -> None:
        """Close the journal and the database."""
        self.journal.close()
        super().close()
        self.evictor.close()

    def saved(self) -> PersistentState:
        """Load the persisted Raft state. Raises Corrupt if the log has a gap."""
        term, vote = int(self.get_meta("term") or 0), self.get_meta("vote") or ""
        applied, entries = self.applied, self.entries()
        if not is_contiguous(applied, entries):
            raise errors.Corrupt(f"{self.path}: its log has a gap")
        return PersistentState(term, vote, applied, entries, self.is_partial)

    def fingerprint(self) -> str:
        """Return a value that no copy of the directory shares: ctime cannot be set. See `renew_fingerprint`."""
        try:
            return f"{self.path.with_name(FORMAT_FILE).stat().st_ctime_ns} {self.path.stat().st_ino}"
        except OSError as error:
            raise disk_error(f"cannot stat {error.filename}", error) from error

    def renew_fingerprint(self) -> None:
        """Record the fingerprint again after this process has rewritten `format`, or the next start suspects a copy."""
        if self.get_meta(FINGERPRINT_KEY) not in (None, fingerprint := self.fingerprint()):
            self.commit_meta({FINGERPRINT_KEY: fingerprint})

    def verified_at(self) -> int:
        """Return when this very file was last verified before it was opened, as a Unix time, or 0."""
        at, _, fingerprint = self._verified.partition(" ")
        return int(at) if fingerprint == self.fingerprint() else 0

    def note_verified(self, at: float) -> None:
        """Record a verification for the next start."""
        self.save_hint(VERIFIED_KEY, f"{int(at)} {self.fingerprint()}")

    def commit_meta(self, meta: dict[str, str]) -> None:
        """Durably set metadata values."""
        self._commit(lambda: self.set_meta(meta))
        self.reload()

    # --- Raft ----------------------------------------------------------------------------------------

    def initialize(self, saved: PersistentState) -> None:
        """Durably write the initial state of a ledger."""
        self._change((), saved.applied, LogWrite(saved.term, saved.vote, None, saved.entries))

    def write(self, write: LogWrite) -> None:
        """Durably write the term, the vote and new log entries."""
        self._commit(lambda: self.write_log(write))

    def write_log(self, write: LogWrite) -> None:
        """Write the term, the vote and the log changes. Call this inside `writing`."""
        self.set_meta({"term": str(write.term), "vote": write.vote})
        if write.truncate_after is not None:
            self._db.execute("DELETE FROM log WHERE seq > ?", (write.truncate_after,))
        self._insert("log", [
            with_checksum(it.seq, it.term, it.body, None if it.voters is None else json.dumps(it.voters), it.hash)
            for it in write.entries
        ])

    def apply(self, entries: Iterable[LogEntry], applied: AppliedState) -> WriteResult:
        """Apply committed commands to the rows. No sync is needed, because the log retains them until one happens."""
        def prepare() -> None:
            if self.is_partial:  # The node was elected despite its partial table, and its first entry reports the loss.
                self.set_meta({PARTIAL_KEY: "no"})

        changed = self._change([row for entry in entries for row in entry_rows(entry)], applied, None, prepare)
        self.is_partial = False
        return changed

    @property
    def may_lack_rows(self) -> bool:
        """Whether rows may have been lost, and the operator has not accepted that. Any thread may ask."""
        return self.is_partial or bool(self.alerts.incidents)

    @property
    def is_full_transfer(self) -> bool:
        """Whether all rows come from snapshot chunks that started at the first change."""
        return self.get_meta(FULL_TRANSFER_KEY) == "yes"

    def install_chunk(self, rows: Sequence[Row], write: LogWrite, applied: AppliedState, is_first: bool) -> WriteResult:
        """Durably install a snapshot chunk from another node. With `is_first`, it replaces all local rows."""
        if is_first:
            self.journal.mark_behind()
            self.clear_count += 1

        def prepare() -> None:
            if is_first:
                self.clear()
            if is_first or not applied.snapshot_seq:
                self.set_meta({FULL_TRANSFER_KEY: "yes" if applied.snapshot_seq else "no"})

        changed = self._change(rows, applied, write, prepare)
        self._read_alerts()
        return changed

    def mark_partial(self) -> None:
        """Durably mark a table whose snapshot transfer is unfinished as salvaged."""
        applied = self.applied
        applied = applied._replace(
            seq=max(applied.seq, self.last_written()), snapshot_seq=0, snapshot_end=0, hash=0, terms=()
        )
        self._change((), applied, LogWrite(applied.term, "", 0), lambda: self.set_meta({PARTIAL_KEY: "yes"}))
        self.journal.mark_behind()

    def _change(
        self, rows: Sequence[Row], applied: AppliedState, write: LogWrite | None = None,
        prepare: Callable[[], None] = lambda: None,
    ) -> WriteResult:
        with_terms = applied.terms is not self._terms

        def change() -> WriteResult:
            prepare()
            changed = self.write_rows(rows)
            if write is not None:
                self.write_log(write)
            self.save_applied(applied, with_terms)
            self._db.execute("DELETE FROM log WHERE seq <= ?", (applied.seq,))
            return changed

        changed = self._commit(change, is_synced=write is not None)
        self._terms = applied.terms
        digest = changed.digests[-1][1] if changed.digests else self.digest
        changed = changed._replace(lines=change_lines(changed.rows, JournalState(applied, digest), with_terms))
        self.journal.append(changed.lines)
        if not self._is_dir_marked and applied.voters:
            self.mark_data_dir()
        if any(row.row_key.kind.startswith((INCIDENT, conflict_rows.PREFIX)) for row in changed.rows):
            self._read_alerts()
        self.watch(self._watched)
        return changed

    def watch(self, summaries: Sequence[Summary[Any]]) -> None:
        """Keep these current in `summaries`."""
        self._watched = summaries
        for summary in summaries:
            self.summary(summary)

    def mark_data_dir(self) -> None:
        """Mark the data directory as having a ledger.

        This locks out older versions, which would garbage-collect the blocks of buckets. It also lets a node that finds
        the mark without a ledger know that it has lost one.
        """
        if not has_had_ledger(self.path.parent):
            self.flush()  # the file was created without a sync, because most nodes never need it
        upgrade_format(str(self.path.parent))
        if self.get_meta(FINGERPRINT_KEY) != (fingerprint := self.fingerprint()):
            self.commit_meta({FINGERPRINT_KEY: fingerprint})
        self._is_dir_marked = True
        self.reserve.refill()

    def _read_alerts(self) -> None:
        self.history = f"{self.id} {self.get_meta(CLEARED_KEY)}"
        groups = self.usage_by_bucket()
        count = sum(usage.rows for (kind, _), usage in groups.items() if kind.startswith(conflict_rows.PREFIX))
        incidents, gaps = (tuple(self.after(RowKey(kind), MAX_ROWS)) for kind in (INCIDENT, GAP))
        self.alerts = Alerts(incidents, count, gaps)

    # --- the journal ---------------------------------------------------------------------------------

    def install_journal(self, draft: JournalDraft, clear_count: int) -> None:
        """Install a draft, or discard it if `clear_count` has changed since the draft was started. Raises NoSpace."""
        if clear_count == self.clear_count:
            self.journal.install(draft, self)
        else:
            self.journal.discard(draft)

    # --- a full disk ---------------------------------------------------------------------------------

    def decide(
        self, changes: Sequence[Txn], seq: int, rules: Rules, is_short_of_space: bool = False
    ) -> tuple[list[Row], list[RowKey | None]]:
        """Like `Ledger.decide`, but on a full disk keep the rest of the reserve for changes that free space."""
        def frees_space(change: Txn) -> bool:
            is_conflict = any(row_key.kind.startswith(conflict_rows.PREFIX) for row_key, _ in change.rows)
            return is_conflict or rules.frees_space(change)  # garbage collection waits until conflicts are recorded

        writable_bytes = self.reserve.writable_bytes()
        fits = [
            writable_bytes >= RESERVE_BYTES or (writable_bytes >= TERM_RESERVE_BYTES and frees_space(change))
            for change in changes
        ]
        fitting = [change for change, has_space in zip(changes, fits, strict=True) if has_space]
        rows, rejections = super().decide(fitting, seq, rules, writable_bytes < RESERVE_BYTES // 2)
        undecided = [index for index, has_space in enumerate(fits) if has_space][len(rejections) :]
        outcomes = iter(rejections)
        return rows, [next(outcomes) if it else RowKey(FULL) for it in fits[: min(undecided, default=None)]]

    def _commit[T](self, job: Callable[[], T], is_synced: bool = True) -> T:
        """Run `job` in a transaction. On a full disk, first reuse SQLite's WAL and then draw on the reserve."""
        if not self._is_dir_marked:
            require_mounted(self.path.parent)
        is_first_failure = True
        while True:
            try:
                with self.writing(is_synced):
                    return job()
            except errors.NoSpace:
                if not is_first_failure and not self.reserve.release():
                    raise
                is_first_failure = False
                with contextlib.suppress(errors.NoSpace):
                    self.flush()

    def flush(self) -> None:
        """Durably checkpoint as much of SQLite's WAL as readers allow."""
        with self._errors():
            self._db.execute("PRAGMA synchronous = FULL")
            self._db.execute("PRAGMA wal_checkpoint(PASSIVE)")


def require_mounted(data_dir: Path) -> None:
    """Raise NoSpace unless this is a data directory, to prevent writes into an empty mount point."""
    if not is_data_dir(data_dir):
        raise errors.NoSpace(f"{data_dir} holds no data: is its disk mounted?")


def has_had_ledger(data_dir: Path) -> bool:
    """Return whether `RaftStorage.mark_data_dir` has marked the data directory."""
    return has_feature(data_dir, WITH_LEDGER)


def is_contiguous(applied: AppliedState, entries: Sequence[LogEntry]) -> bool:
    """Return whether the entries continue from the applied state without a gap."""
    return all(entry.seq == seq for seq, entry in enumerate(entries, applied.seq + 1))


def encode_command(rows: Iterable[Row]) -> bytes:
    """Encode rows as the body of a log entry. Their seq is omitted, because the entry supplies it."""
    return json.dumps([[*row.row_key, row.value] for row in rows], separators=(",", ":")).encode("ascii")


def entry_rows(entry: LogEntry) -> Iterable[Row]:
    """Decode the rows that a log entry writes."""
    for *row_key, value in json.loads(entry.body) if entry.body else ():
        yield Row(RowKey(*row_key), entry.seq, value)
