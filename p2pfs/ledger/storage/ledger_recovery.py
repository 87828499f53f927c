"""Opens a node's ledger, and replaces one that is damaged, missing, rolled back or from a discarded history.

A replacement gets a new voter id, because it may have forgotten the votes and acknowledgements of the old file (Ongaro,
section 3.8). It is built next to the old file, which is moved away only afterwards and is never deleted here.
"""

import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any

from p2pfs import errors
from p2pfs.catalog.schema import quarantine
from p2pfs.disks import layout
from p2pfs.disks.datadir import TEMP_SUFFIX, disk_errors, has_feature, make_folder, sync_folder
from p2pfs.ledger.raft.effects import LogWrite
from p2pfs.ledger.raft.log import AppliedState, Log, PersistentState
from p2pfs.ledger.rows import MAX_ROWS, Row
from p2pfs.ledger.storage.ledger_journal import JournalState, LedgerJournal
from p2pfs.ledger.storage.ledger_schema import new_id
from p2pfs.ledger.storage.raft_storage import (
    FINGERPRINT_KEY,
    PARTIAL_KEY,
    RaftStorage,
    has_had_ledger,
    is_contiguous,
    require_mounted,
)
from p2pfs.ledger.storage.reader import PURGED_KEY
from p2pfs.ledger.storage.reserved_space import LedgerReserve
from p2pfs.ledger.storage.salvage import SalvageReader
from p2pfs.ledger.storage.transaction_hooks import Summary

log = logging.getLogger(__name__)

SMALL_BYTES = 32 * 1024**2
"""A ledger up to this size is verified before use, and a larger one while in use."""
SUPERSEDED = "superseded"
"""The directory that holds ledgers of discarded histories until their conflicts are recorded in the current ledger."""
DIVERGED_PREFIX = "differing-"
"""The name prefix of a superseded ledger whose rows diverged although its history did not."""
UNKNOWN_VOTER = "0" * 16
"""The placeholder id of a ledger that was lost together with the list of voters."""


def open_ledger(path: Path, member: str, damage: str = "", watched: Sequence[Summary[Any]] = ()) -> RaftStorage:
    """Open a member's ledger, rebuilding it if needed. `damage` describes known damage. Raises Refused, NoSpace."""
    require_mounted(path.parent)
    reserve = LedgerReserve(path)
    while True:
        try:
            with disk_errors(f"cannot open {path}"):
                return _open_or_rebuild(path, member, damage, watched)
        except errors.NoSpace:
            if not reserve.release():
                raise


@contextlib.contextmanager
def keeping_vote(path: Path, member: str, feature: int) -> Iterator[None]:
    """Wrap a step before `open_ledger` that may add `feature` to the format, which would look like a copy."""
    if not feature or has_feature(path.parent, feature) or not has_had_ledger(path.parent):
        yield
        return
    with contextlib.closing(open_ledger(path, member)) as ledger:
        try:
            yield
        finally:
            ledger.renew_fingerprint()


def _open_or_rebuild(path: Path, member: str, damage: str, watched: Sequence[Summary[Any]]) -> RaftStorage:
    with disk_errors(f"cannot replace {path}"):
        _finish_replacement(path)
    if not damage:
        try:
            return _open(path, watched)
        except (errors.Corrupt, errors.InternalError, errors.ProtocolError) as error:
            damage = str(error)
    log.error("the ledger is damaged: %s", damage)
    with _replacement(path, quarantine) as new, contextlib.closing(SalvageReader(path)) as old:
        _rebuild(new, old, LedgerJournal(path), member)
    return _open(path, watched)


def _open(path: Path, watched: Sequence[Summary[Any]]) -> RaftStorage:
    was_killed = path.with_name(f"{path.name}-wal").exists()
    if has_had_ledger(path.parent) and not (path.exists() and path.stat().st_size):
        raise errors.Corrupt(f"{path} is missing or empty")
    ledger = RaftStorage(path)
    try:
        if is_small := path.stat().st_size <= SMALL_BYTES:
            ledger.verify()
        elif was_killed and not ledger.journal.is_from_this_boot():
            # After a power cut, a disk may have lied about its cache. The end of a process tears no page.
            ledger.check_structure()
        ledger.watch(watched)
        saved = ledger.saved()
        _check_not_rolled_back(ledger, saved, was_killed)
        if saved.applied.voters:
            _check_not_copied(ledger, saved)
            ledger.mark_data_dir()
            ledger.journal.resume(JournalState(saved.applied, ledger.digest))
            if saved.is_partial:  # a journal would make the rows look complete
                ledger.journal.mark_behind()
            elif is_small and not ledger.journal.is_open:
                with contextlib.suppress(errors.NoSpace):  # retried later, and reported by `status`
                    ledger.journal.install(ledger.journal.draft(ledger), ledger)
    except BaseException:
        ledger.close()
        raise
    return ledger


def ensure_journal(ledger: RaftStorage) -> None:
    """At a stop, write the journal of a ledger too new to have one, for the disks' copies. Raises NoSpace, Corrupt."""
    with contextlib.suppress(OSError):
        if not ledger.journal.path.exists() and ledger.path.stat().st_size <= SMALL_BYTES:
            ledger.journal.install(ledger.journal.draft(ledger), ledger)


def _check_not_rolled_back(ledger: RaftStorage, saved: PersistentState, was_killed: bool) -> None:
    """Raise Corrupt if other files show that the ledger once had later changes."""
    raft_log, in_journal = Log(saved.applied, saved.entries), ledger.journal.last_state()
    # Only voters sync what they receive, so after a power loss a learner's database may be behind its journal.
    may_lag = was_killed and bool(raft_log.voters) and not _is_voter(ledger, raft_log.voters)
    if in_journal is not None and in_journal.applied.seq > raft_log.last.seq and not may_lag:
        raise errors.Corrupt(
            f"{ledger.path} ends at change {raft_log.last.seq}, and {ledger.journal.path.name} at "
            f"{in_journal.applied.seq}"
        )
    quarantined = (ledger.path.parent / layout.QUARANTINE).glob(f"{ledger.path.name}.*")
    if not raft_log.voters and has_had_ledger(ledger.path.parent) and any(quarantined):
        raise errors.Corrupt(f"{ledger.path} is empty, and an earlier one is in {layout.QUARANTINE}/")


def _check_not_copied(ledger: RaftStorage, saved: PersistentState) -> None:
    """Give a copied ledger a new id, since it may be stale. A sole voter keeps its id, as no peer relied on it."""
    voters = Log(saved.applied, saved.entries).voters
    is_sole_voter = len(voters) == 1 and _is_voter(ledger, voters)
    if ledger.get_meta(FINGERPRINT_KEY) not in (None, ledger.fingerprint()) and not is_sole_voter:
        log.warning("the data directory was copied or restored: this node does not vote until it has caught up")
        ledger.commit_meta({"id": new_id(), "vote": ""})


def _is_voter(ledger: RaftStorage, voters: Iterable[str]) -> bool:
    return any(voter.endswith(f"/{ledger.id}") for voter in voters)


# --- replacement -------------------------------------------------------------------------------------

def supersede(path: Path, saved: PersistentState, is_same_history: bool = False) -> None:
    """Move a closed ledger to SUPERSEDED and replace it with an empty one. Raises NoSpace.

    `is_same_history` means that it applied the right entries and only its rows differ.
    """
    def move(path: Path) -> Path:
        path.with_suffix(".jsonl").unlink(missing_ok=True)  # or the new ledger would appear rolled back
        return move_to_superseded(path, is_same_history)

    require_mounted(path.parent)
    with _replacement(path, move) as new, new.writing():
        new.save_applied(saved.applied)


def move_to_superseded(path: Path, is_same_history: bool = False) -> Path:
    """Move a closed ledger to SUPERSEDED, and return its new path. Raises OSError."""
    folder = path.with_name(SUPERSEDED)
    make_folder(str(folder))
    moved = folder / f"{DIVERGED_PREFIX if is_same_history else ''}{new_id()}.sqlite"
    for suffix in ("-wal", ""):  # the WAL exists if a reader still has the file open
        with contextlib.suppress(FileNotFoundError):
            path.with_name(path.name + suffix).replace(moved.with_name(moved.name + suffix))
    path.with_name(f"{path.name}-shm").unlink(missing_ok=True)
    sync_folder(str(folder))
    return moved


def superseded(path: Path) -> list[Path]:
    """Return the remaining ledgers that `supersede` set aside."""
    return sorted(path.with_name(SUPERSEDED).glob("*.sqlite"))


@contextlib.contextmanager
def _replacement(path: Path, move_away: Callable[[Path], Path]) -> Iterator[RaftStorage]:
    """Yield an empty ledger, which replaces `path` when the `with` block ends."""
    temp = path.with_name(path.name + TEMP_SUFFIX)
    with disk_errors(f"cannot replace {path}"):
        try:
            _remove(temp)
            with contextlib.closing(RaftStorage(temp)) as new:
                yield new
                new.flush()
            temp.replace(_replacement_path(path))
            sync_folder(str(path.parent))
            log.warning("the previous ledger is kept as %s", move_away(path))
            _finish_replacement(path)
        finally:
            _remove(temp)


def _replacement_path(path: Path) -> Path:
    """Return the path of a finished replacement, which startup does not delete as a temporary file."""
    return path.with_name(f"{path.name}.new")


def _finish_replacement(path: Path) -> None:
    """Complete a replacement if the old file was moved away, and otherwise discard it. Raises OSError."""
    if path.exists():
        _replacement_path(path).unlink(missing_ok=True)
    elif _replacement_path(path).exists():
        _remove(path)
        _replacement_path(path).replace(path)
        sync_folder(str(path.parent))


def _remove(path: Path) -> None:
    for suffix in ("", "-wal", "-shm"):
        path.with_name(path.name + suffix).unlink(missing_ok=True)


def _rebuild(new: RaftStorage, old: SalvageReader, journal: LedgerJournal, member: str) -> None:
    """Fill `new` from the damaged file and the journal. To be complete, it must have the digest of the newer one."""
    in_table, entries = old.state(), old.log()
    in_journal = _replay(new, journal)
    target = max(filter(None, (in_table, in_journal)), key=lambda state: state.applied.seq, default=None)
    if target is None or new.digest != target.digest:
        replayed = in_journal.applied.seq if in_journal and new.digest == in_journal.digest else 0
        if old.has_all_rows() and target is in_table:
            with new.writing(is_synced=False):
                new.clear()  # the journal may be so old that later tombstones have been purged
            replayed = 0
        _write_rows(new, (row for row in old.intact_rows() if row.seq > replayed))
    if target is None and not new.last_written() and not has_had_ledger(new.path.parent):
        return  # the ledger was always empty

    applied = target.applied if target else AppliedState(voters=(f"{member}/{UNKNOWN_VOTER}",))
    has_log = (
        in_table is not None and entries is not None and is_contiguous(in_table.applied, entries)
        and in_table.applied.seq + len(entries) >= applied.seq
    )
    is_complete = target is not None and new.digest == target.digest and (has_log or journal.is_current())
    is_complete &= old.meta(PARTIAL_KEY) != "yes"
    if not is_complete:  # keep all salvaged rows, and give later changes higher seqs than any of them
        applied = applied._replace(seq=max(applied.seq, new.last_written()), snapshot_seq=0, snapshot_end=0)
    later = tuple(entry for entry in entries or () if has_log and entry.seq > applied.seq)
    with new.writing(is_synced=False):
        new.record_dropped(old.intact_dropped())
        new.write_log(LogWrite(max(applied.term, int(old.meta("term") or 0)), "", None, later))
        new.save_applied(applied)
        new.set_meta({PARTIAL_KEY: "no" if is_complete else "yes", PURGED_KEY: str(applied.seq)})
    log.warning(
        "the ledger was rebuilt with %d rows, %s", new.total_usage().rows,
        "none was lost" if is_complete else "and may be incomplete: another node's, if any, will replace it",
    )


def _replay(new: RaftStorage, journal: LedgerJournal) -> JournalState | None:
    """Replay the journal into `new` and return the state of its last checkpoint."""
    last = None
    records = journal.records()
    while batch := list(islice(records, MAX_ROWS)):
        last = next((it for it in reversed(batch) if isinstance(it, JournalState)), last)
        _write_rows(new, (it for it in batch if isinstance(it, Row)))
    return last


def _write_rows(new: RaftStorage, rows: Iterable[Row]) -> None:
    rows = iter(rows)
    for first in rows:
        with new.writing(is_synced=False):
            new.write_rows(chain([first], islice(rows, MAX_ROWS)))
