"""Persists the Raft term, vote and log in the ledger's own file, so that the rows and the log are always consistent.

Calls block, and only one native thread may use the storage at a time. `ledger_recovery.py` opens it for a node.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple, TypeVar

from p2pfs import errors
from p2pfs.core.meta import conflicts
from p2pfs.core.meta.buckets import BUCKET
from p2pfs.core.meta.ledger import FULL, INCIDENT, MAX_ROWS, Change, Row, RowKey
from p2pfs.core.raft.effects import Write
from p2pfs.core.raft.log import AppliedState, LogEntry, Saved
from p2pfs.store.datadir import FORMAT_FILE, PLAIN, _read_format, disk_error, is_data_dir, raise_format
from p2pfs.store.meta.ledger_journal import Draft, Journal, State
from p2pfs.store.meta.ledger_reader import Changed
from p2pfs.store.meta.ledger_reserve import LAST_BYTES, RESERVE_BYTES, Reserve
from p2pfs.store.meta.ledger_schema import with_checksum
from p2pfs.store.meta.ledger_writer import Ledger

T = TypeVar("T")

FROM_NOTHING = "from-nothing"
"""A `meta` key that is `yes` while all rows come from snapshot chunks that started at the first change."""
FILES = "files"
"""A `meta` key: the value of `fingerprint` when the voter got its id."""
PARTIAL = "partial"
"""A `meta` key that is `yes` while the table is salvaged and may be missing rows."""


class Alerts(NamedTuple):
    """The incidents and the number of conflicts in the ledger, which need an operator's attention."""

    incidents: tuple[Row, ...] = ()
    conflicts: int = 0


class RaftStorage(Ledger):
    """The ledger together with its log of unapplied commands, its journal and its disk reserve."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.journal, self.reserve = Journal(path), Reserve(path)
        self.is_partial = False
        self.id = ""
        """Changes when the file is recreated or copied, since it may have lost votes and acknowledged entries."""
        self.alerts = Alerts()
        self.clearings = 0
        self._terms: object = None
        self._is_settled = False
        try:
            self.reload()
        except BaseException:
            super().close()
            raise

    def reload(self) -> None:
        """Refresh the cached attributes from the database."""
        self.id, self.is_partial = self.recall("id") or "", self.recall(PARTIAL) == "yes"
        self._read_alerts()

    def close(self) -> None:
        """Close the journal and the database."""
        self.journal.close()
        super().close()

    def saved(self) -> Saved:
        """Load the persisted Raft state. Raises Corrupt if the log has a gap."""
        term, vote = int(self.recall("term") or 0), self.recall("vote") or ""
        level, entries = self.level, self.entries()
        if not follow(level, entries):
            raise errors.Corrupt(f"{self.path}: its log has a gap")
        return Saved(term, vote, level, entries, self.is_partial)

    def fingerprint(self) -> str:
        """Return a value that no copy of the directory shares: `format` is never rewritten, and ctime cannot be set."""
        try:
            return f"{self.path.with_name(FORMAT_FILE).stat().st_ctime_ns} {self.path.stat().st_ino}"
        except OSError as error:
            raise disk_error(f"cannot stat {error.filename}", error) from error

    def note(self, notes: dict[str, str]) -> None:
        """Durably set metadata values."""
        self._commit(lambda: self.remember(notes))
        self.reload()

    # --- Raft ----------------------------------------------------------------------------------------

    def begin(self, saved: Saved) -> None:
        """Durably write the initial state of a ledger."""
        self._change((), saved.level, Write(saved.term, saved.vote, None, saved.entries))

    def write(self, write: Write) -> None:
        """Durably write the term, the vote and new log entries."""
        self._commit(lambda: self.write_log(write))

    def write_log(self, write: Write) -> None:
        """Write the term, the vote and the log changes. Call this inside `writing`."""
        self.remember({"term": str(write.term), "vote": write.vote})
        if write.cut is not None:
            self._db.execute("DELETE FROM log WHERE seq > ?", (write.cut,))
        self._insert("log", [
            with_checksum(it.seq, it.term, it.body, None if it.voters is None else json.dumps(it.voters), it.hash)
            for it in write.entries
        ])

    def apply(self, entries: Iterable[LogEntry], level: AppliedState) -> Changed:
        """Apply committed commands to the rows. No sync is needed, because the log retains them until one happens."""
        def prepare() -> None:
            if self.is_partial:  # The node was elected despite its partial table, and its first entry reports the loss.
                self.remember({PARTIAL: "no"})

        changed = self._change([row for entry in entries for row in rows_of(entry)], level, None, prepare)
        self.is_partial = False
        return changed

    @property
    def is_from_nothing(self) -> bool:
        """Whether all rows come from snapshot chunks that started at the first change."""
        return self.recall(FROM_NOTHING) == "yes"

    def take_page(self, rows: Sequence[Row], write: Write, level: AppliedState, is_first: bool) -> Changed:
        """Durably install a snapshot chunk from another node. With `is_first`, it replaces all local rows."""
        if is_first:
            self.journal.fall_behind()
            self.clearings += 1

        def prepare() -> None:
            if is_first:
                self.clear()
            if is_first or not level.patched:
                self.remember({FROM_NOTHING: "yes" if level.patched else "no"})

        changed = self._change(rows, level, write, prepare)
        self._read_alerts()
        return changed

    def make_partial(self) -> None:
        """Durably mark a table whose snapshot transfer is unfinished as salvaged."""
        level = self.level
        level = level._replace(seq=max(level.seq, self.last_written()), patched=0, goal=0, hash=0, terms=())
        self._change((), level, Write(level.term, "", 0), lambda: self.remember({PARTIAL: "yes"}))
        self.journal.fall_behind()

    def _change(
        self, rows: Sequence[Row], level: AppliedState, write: Write | None = None,
        prepare: Callable[[], None] = lambda: None,
    ) -> Changed:
        with_terms = level.terms is not self._terms

        def change() -> Changed:
            prepare()
            changed = self.take(rows)
            if write is not None:
                self.write_log(write)
            self.note_level(level, with_terms)
            self._db.execute("DELETE FROM log WHERE seq <= ?", (level.seq,))
            return changed

        changed = self._commit(change, is_synced=write is not None)
        self._terms = level.terms
        digest = changed.digests[-1][1] if changed.digests else self.digest
        self.journal.append(changed.rows, State(level, digest), with_terms)
        if not self._is_settled and level.voters:
            self.settle()
        if any(row.place.kind.startswith((INCIDENT, conflicts.PREFIX)) for row in changed.rows):
            self._read_alerts()
        return changed

    def settle(self) -> None:
        """Mark the data directory as having a ledger.

        This locks out older versions, which would garbage-collect the blocks of buckets. It also lets a node that finds
        the mark without a ledger know that it has lost one.
        """
        if not has_had_ledger(self.path.parent):
            self.flush()  # the file was created without a sync, because most nodes never need it
        raise_format(str(self.path.parent))
        if self.recall(FILES) != (fingerprint := self.fingerprint()):
            self.note({FILES: fingerprint})
        self._is_settled = True
        self.reserve.refill()

    def _read_alerts(self) -> None:
        count = sum(usage.rows for (kind, _), usage in self.groups().items() if kind.startswith(conflicts.PREFIX))
        self.alerts = Alerts(tuple(self.after(RowKey(INCIDENT), MAX_ROWS)), count)

    # --- the journal ---------------------------------------------------------------------------------

    def install_journal(self, draft: Draft, clearings: int) -> None:
        """Install a draft, or discard it if `clearings` has changed since the draft was started. Raises NoSpace."""
        if clearings == self.clearings:
            self.journal.install(draft, self)
        else:
            self.journal.discard(draft)

    # --- a full disk ---------------------------------------------------------------------------------

    def decide(self, changes: Sequence[Change], seq: int) -> tuple[list[Row], list[RowKey | None]]:
        """Like `Ledger.decide`, but on a full disk keep the rest of the reserve for changes that free space."""
        room = self.reserve.room_bytes()
        fits = [room >= RESERVE_BYTES or (room >= LAST_BYTES and not _only_adds(change)) for change in changes]
        rows, refused = super().decide([change for change, does in zip(changes, fits, strict=True) if does], seq)
        outcomes = iter(refused)
        return rows, [next(outcomes) if does else RowKey(FULL) for does in fits]

    def _commit(self, job: Callable[[], T], is_synced: bool = True) -> T:
        """Run `job` in a transaction. On a full disk, first reuse SQLite's WAL and then draw on the reserve."""
        if not self._is_settled:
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
    """Return whether `RaftStorage.settle` has marked the data directory."""
    return (_read_format(str(data_dir)) or PLAIN) > PLAIN


def _only_adds(change: Change) -> bool:
    """Return whether a change only adds data. Bucket rows are exempt, as are conflicts, which GC waits for."""
    return all(
        value is not None and not place.kind.startswith((BUCKET, conflicts.PREFIX)) for place, value in change.rows
    )


def follow(level: AppliedState, entries: Sequence[LogEntry]) -> bool:
    """Return whether the entries continue from the applied state without a gap."""
    return all(entry.seq == seq for seq, entry in enumerate(entries, level.seq + 1))


def command(rows: Iterable[Row]) -> bytes:
    """Encode rows as the body of a log entry. Their seq is omitted, because the entry supplies it."""
    return json.dumps([[*row.place, row.value] for row in rows], separators=(",", ":")).encode("ascii")


def rows_of(entry: LogEntry) -> Iterable[Row]:
    """Decode the rows that a log entry writes."""
    for *place, value in json.loads(entry.body) if entry.body else ():
        yield Row(RowKey(*place), entry.seq, value)
