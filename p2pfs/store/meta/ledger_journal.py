"""`ledger.jsonl`, the second copy of the ledger: all rows as of some change, followed by every change since.

Changes are appended before they are acknowledged, without a sync. So the file is current after a clean stop, and after
a crash of the process alone; its header says which of these holds. The line format is in `core/meta/ledger_dump.py`.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import BinaryIO, NamedTuple

from p2pfs import errors
from p2pfs.core.meta import ledger_dump as dump
from p2pfs.core.meta.ledger import Row
from p2pfs.core.raft.log import AppliedState
from p2pfs.core.raft.messages import level_from_wire
from p2pfs.store.datadir import TEMP_ENDING, disk_error, sync_folder, write_all
from p2pfs.store.meta.ledger_reader import LedgerReader

log = logging.getLogger(__name__)

CLOSED, BEHIND = "closed", "behind"
"""States of the header. Any other is the id of the boot in which a node appends to the file."""
SLACK_BYTES = 4 * 1024**2
"""The file is written anew when it has grown by its own size, and by this."""
_STATE_WIDTH = 36


class State(NamedTuple):
    """What a copy of the ledger claims to have."""

    level: AppliedState
    digest: int


class Draft(NamedTuple):
    """A new file with all rows, which `Journal.install` brings up to date and puts in place."""

    file: BinaryIO
    level: AppliedState


class Journal:
    """For the thread that writes the ledger, except where a method says otherwise."""

    def __init__(self, ledger: Path) -> None:
        self.path = ledger.with_suffix(".jsonl")
        self._temp = self.path.with_name(self.path.name + TEMP_ENDING)
        self._fd: int | None = None
        self._rewrite_at_bytes = 0

    # --- reading, before it is opened ------------------------------------------------------------------

    def is_current(self) -> bool:
        """Does its header promise every change that was applied?"""
        try:
            with self.path.open("rb") as file:
                state = dump.parse_header(file.readline(dump.MAX_LINE_BYTES)).get("state")
        except (OSError, errors.P2pfsError):
            return False
        return state in (CLOSED.ljust(_STATE_WIDTH), _boot_id())

    def last_state(self) -> State | None:
        """As of the last checkpoint, without the terms. Reads only the end of the file."""
        states = [found for found in self.records(last_bytes=4 * 1024**2) if isinstance(found, State)]
        return states[-1] if states else None

    def records(self, last_bytes: int | None = None) -> Iterator[Row | State]:
        """All that can be read; damaged lines are left out, which a digest reveals."""
        terms: list[object] = []
        with contextlib.suppress(OSError), self.path.open("rb") as file:
            if last_bytes is not None:
                file.seek(max(0, os.fstat(file.fileno()).st_size - last_bytes))
            for line in iter(lambda: file.readline(dump.MAX_LINE_BYTES), b""):
                if last_bytes is not None and not line.startswith(b"{"):
                    continue
                with contextlib.suppress(errors.Corrupt, errors.ProtocolError, TypeError):
                    found = dump.parse_line(line)
                    if isinstance(found, dump.DumpCheckpoint):
                        terms = found.raft[6] if len(found.raft) > 6 else terms
                        yield State(level_from_wire([*found.raft[:6], terms]), found.digest)
                    else:
                        yield found

    # --- appending -------------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """It has every change, and takes the next."""
        return self._fd is not None

    @property
    def is_due(self) -> bool:
        """It should be written anew."""
        return self._fd is None or not (file := os.fstat(self._fd)).st_nlink or file.st_size > self._rewrite_at_bytes

    def resume(self, table: State) -> None:
        """Append to the file if it ends with the table's state; else mark it as behind."""
        try:
            self._fd = os.open(self.path, os.O_RDWR)
            size = os.lseek(self._fd, 0, os.SEEK_END)
            ends = [_checkpoint(table, with_terms) for with_terms in (False, True)]
            if not any(os.pread(self._fd, len(end), max(0, size - len(end))) == end for end in ends):
                raise OSError("it does not end with the last change")
            self._rewrite_at_bytes = 2 * size + SLACK_BYTES
            self._set_state(_boot_id())
        except OSError:
            self.fall_behind()

    def append(self, rows: Iterable[Row], state: State, with_terms: bool) -> None:
        """Raises nothing: the table has the change, and the file is written anew when the disk takes it."""
        if self._fd is not None:
            try:
                write_all(self._fd, b"".join([*map(dump.row_line, rows), _checkpoint(state, with_terms)]))
            except OSError as error:
                log.warning("%s cannot be written, and falls behind the ledger: %s", self.path, error.strerror)
                self.fall_behind()

    def fall_behind(self) -> None:
        """It takes no more changes, and says so."""
        if self._fd is not None:
            try:
                self._set_state(BEHIND)
            except OSError:
                with contextlib.suppress(OSError):
                    self.path.unlink()
            os.close(self._fd)
            self._fd = None

    def close(self) -> None:
        """Make it durable, and say so in its header."""
        if self._fd is not None:
            with contextlib.suppress(OSError):  # then it is as after a crash
                os.fdatasync(self._fd)
                self._set_state(CLOSED)
            os.close(self._fd)
            self._fd = None

    def _set_state(self, state: str) -> None:
        assert self._fd is not None
        os.pwrite(self._fd, _header(state), 0)  # in place: this needs no free block
        os.fdatasync(self._fd)

    # --- writing it anew -------------------------------------------------------------------------------

    def draft(self, reader: LedgerReader) -> Draft:
        """Copy all rows. Any one thread may do this while changes go on. Raises NoSpace, Corrupt."""
        with self._writing(), contextlib.ExitStack() as on_failure, reader.frozen():
            self._temp.unlink(missing_ok=True)
            file = on_failure.enter_context(open(os.open(self._temp, os.O_RDWR | os.O_CREAT, 0o600), "r+b"))
            state = State(reader.level, reader.digest)
            file.writelines(chain([_header(_boot_id())], map(dump.row_line, reader.all_rows()), [_checkpoint(state)]))
            file.flush()
            os.fdatasync(file.fileno())
            on_failure.pop_all()
            return Draft(file, state.level)

    def install(self, draft: Draft, table: LedgerReader) -> None:
        """Add what changed since the draft, and use it from now on. Raises NoSpace, Corrupt."""
        with self._writing(), draft.file as file:
            file.writelines(map(dump.row_line, table.changes(draft.level.has)))
            file.write(_checkpoint(State(table.level, table.digest)))
            file.flush()
            self._temp.replace(self.path)
            if self._fd is not None:
                os.close(self._fd)
            self._fd, self._rewrite_at_bytes = os.dup(file.fileno()), 2 * file.tell() + SLACK_BYTES
            sync_folder(str(self.path.parent))

    def discard(self, draft: Draft) -> None:
        """It is of a table that has been replaced."""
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


def _header(state: str) -> bytes:
    return dump.header_line(state=state.ljust(_STATE_WIDTH))


def _checkpoint(state: State, with_terms: bool = True) -> bytes:
    return dump.checkpoint_line(dump.DumpCheckpoint(state.level.seq, state.digest, state.level[: 7 if with_terms else 6]))


def _boot_id() -> str:
    """Where the kernel does not tell it, one that no later start takes for its own."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text()[:_STATE_WIDTH]
    except OSError:
        return os.urandom(_STATE_WIDTH // 2).hex()
