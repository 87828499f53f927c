"""What a Raft voter must not forget, in the ledger's own file: then a table and the log after it always fit together.

Blocking, plain Python, for one native thread at a time. `ledger_recovery.py` opens it for a node.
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
"""Key: `yes` while all rows are from pages that began with the first change."""
FILES = "files"
"""Key: `fingerprint` as it was when the voter got its id."""
PARTIAL = "partial"
"""Key: `yes` while the table is a salvaged one that may lack rows."""


class Alerts(NamedTuple):
    """What the rows say needs an operator."""

    incidents: tuple[Row, ...] = ()
    conflicts: int = 0


class RaftStorage(Ledger):
    """The ledger, with the log of commands that are not in its rows yet, its second copy, and its reserve."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.journal, self.reserve = Journal(path), Reserve(path)
        self.is_partial = False
        self.id = ""
        """Another id for each file that was begun or copied: what a voter promised, such a file may not know."""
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
        """Read what the attributes hold."""
        self.id, self.is_partial = self.recall("id") or "", self.recall(PARTIAL) == "yes"
        self._read_alerts()

    def close(self) -> None:
        """Let go of the files."""
        self.journal.close()
        super().close()

    def saved(self) -> Saved:
        """As it was written last."""
        term, vote = int(self.recall("term") or 0), self.recall("vote") or ""
        level, entries = self.level, self.entries()
        if not follow(level, entries):
            raise errors.Corrupt(f"{self.path}: its log has a gap")
        return Saved(term, vote, level, entries, self.is_partial)

    def fingerprint(self) -> str:
        """What a copy of the data directory cannot keep: `format` is never rewritten, and nobody can set a ctime."""
        try:
            return f"{self.path.with_name(FORMAT_FILE).stat().st_ctime_ns} {self.path.stat().st_ino}"
        except OSError as error:
            raise disk_error(f"cannot look at {error.filename}", error) from error

    def note(self, notes: dict[str, str]) -> None:
        """Keep small texts. Durable."""
        self._commit(lambda: self.remember(notes))
        self.reload()

    # --- Raft ----------------------------------------------------------------------------------------

    def begin(self, saved: Saved) -> None:
        """Write down how a ledger begins. Durable."""
        self._change((), saved.level, Write(saved.term, saved.vote, None, saved.entries))

    def write(self, write: Write) -> None:
        """A vote, and what was added to the log. Durable."""
        self._commit(lambda: self.write_log(write))

    def write_log(self, write: Write) -> None:
        """In the block of `writing`."""
        self.remember({"term": str(write.term), "vote": write.vote})
        if write.cut is not None:
            self._db.execute("DELETE FROM log WHERE seq > ?", (write.cut,))
        self._insert("log", [
            with_checksum(it.seq, it.term, it.body, None if it.voters is None else json.dumps(it.voters), it.hash)
            for it in write.entries
        ])

    def apply(self, entries: Iterable[LogEntry], level: AppliedState) -> Changed:
        """Committed commands become rows. Not synced: the log has them until it is."""
        def prepare() -> None:
            if self.is_partial:  # It was elected all the same, and its first entry reports the loss.
                self.remember({PARTIAL: "no"})

        changed = self._change([row for entry in entries for row in rows_of(entry)], level, None, prepare)
        self.is_partial = False
        return changed

    @property
    def is_from_nothing(self) -> bool:
        """All rows are from pages that began with the first change."""
        return self.recall(FROM_NOTHING) == "yes"

    def take_page(self, rows: Sequence[Row], write: Write, level: AppliedState, is_first: bool) -> Changed:
        """Rows of another node's ledger; `is_first`: in place of all that is here. Durable."""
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
        """Take a table that is still being fetched for a salvaged one. Durable."""
        level = self.level
        level = level._replace(seq=max(level.seq, self.last_written()), patched=0, goal=0, hash=0, terms=())
        self._change((), level, Write(level.term, "", 0), lambda: self.remember({PARTIAL: "yes"}))
        self.journal.fall_behind()

    def _change(
        self, rows: Sequence[Row], level: AppliedState, write: Write | None = None, prepare: Callable[[], None] = lambda: None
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
        """Mark the data directory as one with buckets: a version that does not know them would collect their blocks,
        and a node that finds the mark without a ledger knows that it has lost one.
        """
        if not has_had_ledger(self.path.parent):
            self.flush()  # the file was made without a sync, for most nodes never need it
        raise_format(str(self.path.parent))
        if self.recall(FILES) != (fingerprint := self.fingerprint()):
            self.note({FILES: fingerprint})
        self._is_settled = True
        self.reserve.refill()

    def _read_alerts(self) -> None:
        count = sum(usage.rows for (kind, _), usage in self.groups().items() if kind.startswith(conflicts.PREFIX))
        self.alerts = Alerts(tuple(self.after(RowKey(INCIDENT), MAX_ROWS)), count)

    # --- the second copy -----------------------------------------------------------------------------

    def install_journal(self, draft: Draft, clearings: int) -> None:
        """`clearings`: as it was before the draft was begun. Raises NoSpace."""
        if clearings == self.clearings:
            self.journal.install(draft, self)
        else:
            self.journal.discard(draft)

    # --- a full disk ---------------------------------------------------------------------------------

    def decide(self, changes: Sequence[Change], seq: int) -> tuple[list[Row], list[RowKey | None]]:
        """What is left of the reserve is for changes that free space."""
        room = self.reserve.room_bytes()
        fits = [room >= RESERVE_BYTES or (room >= LAST_BYTES and not _only_adds(change)) for change in changes]
        rows, refused = super().decide([change for change, does in zip(changes, fits, strict=True) if does], seq)
        outcomes = iter(refused)
        return rows, [next(outcomes) if does else RowKey(FULL) for does in fits]

    def _commit(self, job: Callable[[], T], is_synced: bool = True) -> T:
        """Run `job` in a transaction. On a full disk, first reuse SQLite's log, and then draw on the reserve."""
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
        """Move SQLite's log into the file, durably, as far as no reader needs it."""
        with self._errors():
            self._db.execute("PRAGMA synchronous = FULL")
            self._db.execute("PRAGMA wal_checkpoint(PASSIVE)")


def require_mounted(data_dir: Path) -> None:
    """Nothing is written into an empty mount point. Raises NoSpace."""
    if not is_data_dir(data_dir):
        raise errors.NoSpace(f"{data_dir} holds no data: is its disk mounted?")


def has_had_ledger(data_dir: Path) -> bool:
    """Does the data directory have the mark of `RaftStorage.settle`?"""
    return (_read_format(str(data_dir)) or PLAIN) > PLAIN


def _only_adds(change: Change) -> bool:
    """Not so conflicts: garbage collection waits for them."""
    return all(
        value is not None and not place.kind.startswith((BUCKET, conflicts.PREFIX)) for place, value in change.rows
    )


def follow(level: AppliedState, entries: Sequence[LogEntry]) -> bool:
    """Are these the entries right after that table?"""
    return all(entry.seq == seq for seq, entry in enumerate(entries, level.seq + 1))


def command(rows: Iterable[Row]) -> bytes:
    """What the log has of rows: they get their number from their entry."""
    return json.dumps([[*row.place, row.value] for row in rows], separators=(",", ":")).encode("ascii")


def rows_of(entry: LogEntry) -> Iterable[Row]:
    """The rows that an entry makes."""
    for *place, value in json.loads(entry.body) if entry.body else ():
        yield Row(RowKey(*place), entry.seq, value)
