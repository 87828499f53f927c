"""Maintains `ledger.jsonl`, the ledger's second copy: a snapshot of all rows, followed by every change since.

Changes are appended before they are acknowledged, without a sync. The file is therefore current after a clean shutdown
or a crash of only the process, and its header shows whether either applies. The line format is in
`ledger/storage/ledger_dump.py`.
"""

import contextlib
import logging
import math
import os
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import BinaryIO, NamedTuple

from p2pfs import errors
from p2pfs.disks.datadir import TEMP_SUFFIX, disk_error, sync_folder, write_all
from p2pfs.ledger.raft.log import AppliedState
from p2pfs.ledger.raft.messages import applied_from_wire
from p2pfs.ledger.rows import Row
from p2pfs.ledger.storage import ledger_dump as dump
from p2pfs.ledger.storage.reader import LedgerReader

log = logging.getLogger(__name__)

CLOSED, BEHIND = "closed", "behind"
"""States in the header. Any other value is the boot id under which a node is appending to the file."""
SLACK_BYTES = 4 * 1024**2
"""The file is rewritten once it exceeds twice its initial size plus this many bytes."""
MAX_BEHIND_ROWS = 1000
"""A draft may leave this many changes to the writer thread."""
_STATE_WIDTH = 36


class JournalState(NamedTuple):
    """The applied state and row digest that a copy of the ledger claims to have."""

    applied: AppliedState
    digest: int


class JournalDraft(NamedTuple):
    """A new snapshot file, which `LedgerJournal.install` brings up to date and moves into place."""

    file: BinaryIO
    applied: AppliedState


class LedgerJournal:
    """The journal file. Only the ledger's writer thread may use it, unless a method says otherwise."""

    def __init__(self, ledger: Path) -> None:
        self.path = ledger.with_suffix(".jsonl")
        self._temp = self.path.with_name(self.path.name + TEMP_SUFFIX)
        self._fd: int | None = None
        self._rewrite_at_bytes = 0

    # --- reading, before `resume` ----------------------------------------------------------------------

    def is_current(self) -> bool:
        """Return whether the header guarantees that the file has every applied change."""
        return self._read_state() in (CLOSED.ljust(_STATE_WIDTH), _boot_id())

    def is_from_this_boot(self) -> bool:
        """Return whether a node has been appending to the file since the machine started."""
        return self._read_state() == _boot_id()

    def _read_state(self) -> object:
        try:
            with self.path.open("rb") as file:
                return dump.parse_header(file.readline(dump.MAX_LINE_BYTES)).get("state")
        except (OSError, errors.P2pfsError):
            return None

    def last_state(self) -> JournalState | None:
        """Return the state at the last checkpoint, without the terms. Reads only the end of the file."""
        states = [record for record in self.records(last_bytes=4 * 1024**2) if isinstance(record, JournalState)]
        return states[-1] if states else None

    def records(self, last_bytes: int | None = None) -> Iterator[Row | JournalState]:
        """Yield all readable rows and checkpoints. Damaged lines are skipped, which shows as a digest mismatch."""
        terms: list[object] = []
        with contextlib.suppress(OSError), self.path.open("rb") as file:
            if last_bytes is not None:
                file.seek(max(0, os.fstat(file.fileno()).st_size - last_bytes))
            for line in iter(lambda: file.readline(dump.MAX_LINE_BYTES), b""):
                if last_bytes is not None and not line.startswith(b"{"):
                    continue
                with contextlib.suppress(errors.Corrupt, errors.ProtocolError, TypeError):
                    record = dump.parse_line(line)
                    if isinstance(record, dump.DumpCheckpoint):
                        terms = record.raft[6] if len(record.raft) > 6 else terms
                        yield JournalState(applied_from_wire([*record.raft[:6], terms]), record.digest)
                    else:
                        yield record

    # --- appending -------------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """Whether the file has every change and accepts further appends."""
        return self._fd is not None

    @property
    def needs_rewrite(self) -> bool:
        """Whether the file needs a rewrite, because it is behind, deleted or too large."""
        return self._fd is None or not (file := os.fstat(self._fd)).st_nlink or file.st_size > self._rewrite_at_bytes

    def resume(self, table: JournalState) -> None:
        """Open the file for appending if it ends with the database's state. Otherwise mark it as behind."""
        try:
            self._fd = os.open(self.path, os.O_RDWR)
            size = os.lseek(self._fd, 0, os.SEEK_END)
            ends = [_checkpoint(table, with_terms) for with_terms in (False, True)]
            if not any(os.pread(self._fd, len(end), max(0, size - len(end))) == end for end in ends):
                raise OSError("it does not end with the last change")
            self._rewrite_at_bytes = 2 * size + SLACK_BYTES
            self._set_state(_boot_id())
        except OSError:
            self.mark_behind()

    def append(self, lines: bytes) -> None:
        """Append `change_lines`. Never raises: the database has them, and the file is rewritten once the disk allows.
        """
        if self._fd is not None:
            try:
                write_all(self._fd, lines)
            except OSError as error:
                log.warning("%s cannot be written, and falls behind the ledger: %s", self.path, error.strerror)
                self.mark_behind()

    def mark_behind(self) -> None:
        """Stop appending and mark the file as behind, or delete it if that fails."""
        if self._fd is not None:
            try:
                self._set_state(BEHIND)
            except OSError:
                with contextlib.suppress(OSError):
                    self.path.unlink()
            os.close(self._fd)
            self._fd = None

    def close(self) -> None:
        """Sync the file and mark it as cleanly closed."""
        if self._fd is not None:
            with contextlib.suppress(OSError):  # on failure, the file looks as it would after a crash
                os.fdatasync(self._fd)
                self._set_state(CLOSED)
            os.close(self._fd)
            self._fd = None

    def _set_state(self, state: str) -> None:
        assert self._fd is not None
        os.pwrite(self._fd, _header(state), 0)  # in place, so this works on a full disk
        os.fdatasync(self._fd)

    # --- rewriting -------------------------------------------------------------------------------------

    def draft(self, reader: LedgerReader) -> JournalDraft:
        """Snapshot all rows. Any one thread may do this concurrently with writes. Raises NoSpace, Corrupt.

        It then adds the changes made meanwhile, for as long as it gains on them, since writes wait for `install`.
        """
        with self._writing(), contextlib.ExitStack() as on_failure:
            self._temp.unlink(missing_ok=True)
            file = on_failure.enter_context(open(os.open(self._temp, os.O_RDWR | os.O_CREAT, 0o600), "r+b"))
            file.write(_header(_boot_id()))
            rows, last_behind = reader.all_rows(), math.inf
            while True:
                with reader.read_transaction():
                    state = JournalState(reader.applied, reader.digest)
                    file.writelines(chain(map(dump.row_line, rows), [_checkpoint(state)]))
                file.flush()
                os.fdatasync(file.fileno())
                since = state.applied.resume_after
                if not MAX_BEHIND_ROWS < (behind := reader.count_changes(since)) < last_behind:
                    on_failure.pop_all()
                    return JournalDraft(file, state.applied)
                rows, last_behind = reader.changes(since), behind

    def install(self, draft: JournalDraft, table: LedgerReader) -> None:
        """Append the changes made since the draft, and make it the journal. Raises NoSpace, Corrupt."""
        with self._writing(), draft.file as file:
            file.writelines(map(dump.row_line, table.changes(draft.applied.resume_after)))
            file.write(_checkpoint(JournalState(table.applied, table.digest)))
            file.flush()
            self._temp.replace(self.path)
            if self._fd is not None:
                os.close(self._fd)
            self._fd, self._rewrite_at_bytes = os.dup(file.fileno()), 2 * file.tell() + SLACK_BYTES
            sync_folder(str(self.path.parent))

    def discard(self, draft: JournalDraft) -> None:
        """Delete a draft whose table has been replaced."""
        draft.file.close()
        with contextlib.suppress(OSError):
            self._temp.unlink()

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            with contextlib.suppress(OSError):
                self._temp.unlink()
            if isinstance(error, OSError):
                raise disk_error(f"cannot write {self.path}", error) from error
            raise


def change_lines(rows: Iterable[Row], state: JournalState, with_terms: bool) -> bytes:
    """Return the lines for one change: its rows, and the checkpoint after them."""
    return b"".join([*map(dump.row_line, rows), _checkpoint(state, with_terms)])


def behind_header() -> bytes:
    """Return the first line of a file that may lack the last changes."""
    return _header(BEHIND)


def closed_header() -> bytes:
    """Return the first line of a file that has every change."""
    return _header(CLOSED)


def _header(state: str) -> bytes:
    return dump.header_line(state=state.ljust(_STATE_WIDTH))


def _checkpoint(state: JournalState, with_terms: bool = True) -> bytes:
    return dump.checkpoint_line(
        dump.DumpCheckpoint(state.applied.seq, state.digest, state.applied[: 7 if with_terms else 6])
    )


def _boot_id() -> str:
    """Return the kernel's boot id, or else a random value that no later start will match."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text()[:_STATE_WIDTH]
    except OSError:
        return os.urandom(_STATE_WIDTH // 2).hex()
