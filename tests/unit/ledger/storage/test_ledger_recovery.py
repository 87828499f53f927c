"""Tests ledger recovery. A damaged ledger is never served: it is fully rebuilt, or else marked as partial."""

import contextlib
import json
import os
import random
import shutil
import sqlite3
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.catalog.schema import quarantine
from p2pfs.disks.datadir import prepare_data_dir, upgrade_format
from p2pfs.ledger.conflict_reports import SupersededLedger
from p2pfs.ledger.raft.effects import LogWrite
from p2pfs.ledger.raft.log import AppliedState, LogEntry, PersistentState, TermStart
from p2pfs.ledger.rows import Row, RowKey
from p2pfs.ledger.storage import ledger_journal, ledger_recovery
from p2pfs.ledger.storage.ledger_recovery import open_ledger
from p2pfs.ledger.storage.raft_storage import RaftStorage, encode_command
from p2pfs.ledger.storage.reader import LedgerReader

PAGE = 4096
TERMS = (TermStart(1, 11),)


class LedgerDir:
    """A data directory with a ledger, and the rows that the ledger should have."""

    def __init__(self, folder: Path, voters: tuple[str, ...] = ("b/1", "c/1")) -> None:
        prepare_data_dir(folder)
        self.path, self.journal = folder / "ledger.sqlite", folder / "ledger.jsonl"
        self.rows: dict[RowKey, Row] = {}
        ledger = self.open()
        self.id, self.applied = ledger.id, AppliedState(0, 1, (f"a/{ledger.id}", *voters), terms=TERMS)
        ledger.initialize(PersistentState(1, "", self.applied))
        ledger.close()
        self.write(range(300))
        self.write(range(0, 300, 7), is_removal=True)

    def open(self) -> RaftStorage:
        return open_ledger(self.path, "a")

    def write(self, keys: range, is_removal: bool = False, ledger: RaftStorage | None = None) -> None:
        with contextlib.nullcontext(ledger) if ledger else contextlib.closing(self.open()) as ledger:
            for first in range(0, len(keys), 20):
                self.applied = self.applied._replace(seq=(seq := self.applied.seq + 1))
                rows = [Row(row_key(key), seq, None if is_removal else value(key)) for key in keys[first : first + 20]]
                ledger.apply([LogEntry(seq, 1, encode_command(rows))], self.applied)
                self.rows = {at: row for at, row in (self.rows | {it.row_key: it for it in rows}).items() if row.value}

    def reopen(self) -> tuple[str, PersistentState, dict[RowKey, Row]]:
        with contextlib.closing(self.open()) as ledger:
            ledger.verify()
            return ledger.id, ledger.saved(), {row.row_key: row for row in ledger.all_rows()}

    def assert_fully_rebuilt(self) -> None:
        id, saved, rows = self.reopen()
        assert (rows, saved.applied, saved.is_partial) == (self.rows, self.applied, False)
        assert id != self.id, "it may have forgotten a vote"

    def first_page(self, name: str) -> int:
        with contextlib.closing(sqlite3.connect(self.path)) as db:
            return db.execute("SELECT rootpage - 1 FROM sqlite_master WHERE name = ?", (name,)).fetchone()[0]


def row_key(key: int) -> RowKey:
    return RowKey("object", "b", f"key{key:04}")


def value(key: int) -> str:
    return json.dumps({"cid": f"cid{key}", "size": 3000 + key})


def overwrite(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), data, offset)


def flip(path: Path, text: bytes, at: int) -> None:
    """Flip a bit in every occurrence of `text`, since free pages may hold stale copies of it."""
    changed = text[:at] + bytes([text[at] ^ 1]) + text[at + 1 :]
    data = path.read_bytes()
    assert text in data
    overwrite(path, 0, data.replace(text, changed))


@pytest.fixture
def node(tmp_path: Path) -> LedgerDir:
    return LedgerDir(tmp_path / "a")


def test_a_sound_ledger_keeps_its_id(node: LedgerDir) -> None:
    assert node.reopen() == (node.id, PersistentState(1, "", node.applied), node.rows)


@pytest.mark.parametrize("text", [b'"size": 3100', b"key0100"])
def test_a_flipped_bit_is_an_error_and_never_a_wrong_answer(node: LedgerDir, text: bytes) -> None:
    flip(node.path, text, len(text) - 4)
    with contextlib.closing(LedgerReader(node.path)) as reader:
        for query in (
            lambda: reader.row(row_key(100)), lambda: reader.rows_at([row_key(100)]),
            lambda: reader.after(row_key(99), 1), lambda: reader.after(row_key(0), 1000), reader.verify,
        ):
            with pytest.raises(errors.Corrupt):
                query()
    node.assert_fully_rebuilt()


@pytest.mark.trouble
@pytest.mark.parametrize("name", ["rows", "rows_by_seq", "gone", "usage", "meta", "log"])
def test_a_zeroed_page_loses_nothing(node: LedgerDir, name: str) -> None:
    overwrite(node.path, node.first_page(name) * PAGE, bytes(PAGE))
    node.assert_fully_rebuilt()
    assert (node.path.parent / "quarantine" / "ledger.sqlite.1").exists()


@pytest.mark.trouble
def test_seeded_damage_anywhere_loses_nothing(node: LedgerDir) -> None:
    rng, files = random.Random(28), {path: path.read_bytes() for path in (node.path, node.journal)}
    used = [offset for offset, byte in enumerate(files[node.path]) if byte and offset >= 100]
    for offset in rng.sample(used, 30):
        for path, data in files.items():
            path.write_bytes(data)
        overwrite(node.path, offset, bytes([files[node.path][offset] ^ 1 << rng.randrange(8)]))
        _, saved, rows = node.reopen()
        assert (rows, saved.applied, saved.is_partial) == (node.rows, node.applied, False), offset


def test_an_index_that_hides_a_row_is_noticed_before_garbage_is_collected(node: LedgerDir) -> None:
    data = node.path.read_bytes()
    leaf = next(at for at in range(PAGE, len(data), PAGE) if data[at] == 10 and b"key0100" in data[at : at + PAGE]
                and b"cid" not in data[at : at + PAGE])
    overwrite(node.path, leaf + 4, bytes([data[leaf + 4] - 1]))  # the page's cell count
    with contextlib.closing(LedgerReader(node.path)) as reader:
        assert len(reader.written(0, 99, 1000)) == len(node.rows) - 1
        with pytest.raises(errors.Corrupt):
            reader.check_complete()


@pytest.mark.trouble
@pytest.mark.parametrize("damage", ["missing", "empty", "truncated", "older"])
def test_journal_replaces_database(node: LedgerDir, damage: str) -> None:
    older = node.path.read_bytes()
    node.write(range(300, 320))
    if damage == "missing":
        node.path.unlink()
    else:
        node.path.write_bytes({"empty": b"", "truncated": older[: 3 * PAGE], "older": older}[damage])
    node.assert_fully_rebuilt()


def test_rows_of_both_damaged_copies_add_up(node: LedgerDir) -> None:
    flip(node.path, b'"size": 3100', 9)
    flip(node.journal, b"cid201", 4)
    node.assert_fully_rebuilt()


def test_intact_table_suffices_without_journal(node: LedgerDir) -> None:
    node.journal.unlink()
    overwrite(node.path, node.first_page("rows_by_seq") * PAGE, bytes(PAGE))
    node.assert_fully_rebuilt()


def test_rows_around_a_bad_page_are_salvaged_and_the_loss_is_known(node: LedgerDir) -> None:
    node.journal.unlink()
    overwrite(node.path, node.path.read_bytes().rindex(b"cid150") // PAGE * PAGE, bytes(PAGE))
    for _ in range(2):
        _, saved, rows = node.reopen()
        assert saved.is_partial and rows.items() < node.rows.items() and row_key(1) in rows and row_key(299) in rows


def test_journal_may_be_stale_after_power_loss(node: LedgerDir, monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.closing(node.open()):
        left = node.journal.read_bytes()
    for boot, is_partial in ((ledger_journal._boot_id(), False), ("x" * 36, True)):
        node.journal.write_bytes(left)
        node.path.unlink()
        monkeypatch.setattr(ledger_journal, "_boot_id", lambda boot=boot: boot)
        _, saved, rows = node.reopen()
        assert (rows, saved.is_partial) == (node.rows, is_partial)


def test_a_node_that_lost_both_copies_knows_it(node: LedgerDir) -> None:
    node.path.unlink()
    node.journal.unlink()
    _, saved, rows = node.reopen()
    assert saved.is_partial and saved.applied.voters and not rows


def test_a_node_that_never_had_buckets_has_lost_none(tmp_path: Path) -> None:
    prepare_data_dir(tmp_path)
    (tmp_path / "ledger.sqlite").write_bytes(b"x" * PAGE)
    with contextlib.closing(open_ledger(tmp_path / "ledger.sqlite", "a")) as ledger:
        assert ledger.saved() == PersistentState()


@pytest.mark.trouble
@pytest.mark.parametrize("damage", ["none", "missing", "truncated"])
def test_a_crash_between_the_renames_of_a_rebuild_loses_nothing(
    node: LedgerDir, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    def quarantine_and_die(path: Path) -> Path:
        quarantine(path)
        raise SystemExit

    overwrite(node.path, node.first_page("rows_by_seq") * PAGE, bytes(PAGE))
    monkeypatch.setattr(ledger_recovery, "quarantine", quarantine_and_die)
    with pytest.raises(SystemExit):
        node.open()
    monkeypatch.undo()
    rebuilt = node.path.with_name("ledger.sqlite.new")
    if damage == "truncated":
        os.truncate(rebuilt, 3 * PAGE)
    else:
        (rebuilt if damage == "missing" else node.journal).unlink()
    node.assert_fully_rebuilt()


def test_partial_table_gets_no_journal(node: LedgerDir) -> None:
    node.journal.unlink()
    flip(node.path, b'"size": 3100', 9)
    assert node.reopen()[1].is_partial
    node.path.unlink()
    assert node.reopen()[1].is_partial


def test_rewrite_includes_concurrent_changes(node: LedgerDir) -> None:
    with contextlib.closing(node.open()) as ledger, contextlib.closing(LedgerReader(node.path)) as reader:
        draft = ledger.journal.draft(reader)
        node.write(range(1, 5), is_removal=True, ledger=ledger)
        ledger.install_journal(draft, ledger.clear_count)
        node.write(range(400, 405), ledger=ledger)
    node.path.unlink()
    node.assert_fully_rebuilt()


@pytest.mark.parametrize(("bursts", "left"), [([20, 9, 5, 2], 2), ([20, 9, 9, 9], 9)], ids=["gains", "outrun"])
def test_a_draft_catches_up_before_writes_wait_for_it(node, monkeypatch, bursts, left):
    def write_meanwhile(fd):
        number, count = next(rounds)
        node.write(range(1, 1 + count), is_removal=not number % 2, ledger=ledger)

    rounds = enumerate(bursts)
    with contextlib.closing(node.open()) as ledger, contextlib.closing(LedgerReader(node.path)) as reader:
        with monkeypatch.context() as patch:
            patch.setattr("p2pfs.ledger.storage.ledger_journal.MAX_BEHIND_ROWS", 3)
            patch.setattr("os.fdatasync", write_meanwhile)
            draft = ledger.journal.draft(reader)
        assert len(list(ledger.changes(draft.applied.seq))) == left
        ledger.install_journal(draft, ledger.clear_count)
    node.path.unlink()
    node.assert_fully_rebuilt()


@pytest.mark.parametrize(("others", "keeps_id"), [((), True), (("b/1", "c/1"), False)])
def test_copied_ledger_gets_new_id_unless_sole_voter(tmp_path: Path, others: tuple, keeps_id: bool) -> None:
    node = LedgerDir(tmp_path / "a", others)
    shutil.copytree(tmp_path / "a", tmp_path / "backup")
    shutil.copytree(tmp_path / "backup", tmp_path / "a", dirs_exist_ok=True)  # the inodes stay
    id, saved, rows = node.reopen()
    assert (id == node.id, rows, saved.is_partial) == (keeps_id, node.rows, False)
    assert node.reopen()[0] == id


FORMAT_1 = """
CREATE TABLE rows (
    kind TEXT NOT NULL, bucket TEXT NOT NULL, key TEXT NOT NULL, version INTEGER NOT NULL,
    seq INTEGER NOT NULL, size INTEGER NOT NULL, value TEXT NOT NULL, PRIMARY KEY (kind, bucket, key, version)
) WITHOUT ROWID;
CREATE INDEX rows_by_seq ON rows (seq);
CREATE TABLE gone (
    kind TEXT NOT NULL, bucket TEXT NOT NULL, key TEXT NOT NULL, version INTEGER NOT NULL, seq INTEGER NOT NULL,
    PRIMARY KEY (kind, bucket, key, version)
) WITHOUT ROWID;
CREATE INDEX gone_by_seq ON gone (seq);
CREATE TABLE usage (
    kind TEXT NOT NULL, bucket TEXT NOT NULL, rows INTEGER NOT NULL, bytes INTEGER NOT NULL, PRIMARY KEY (kind, bucket)
) WITHOUT ROWID;
CREATE TABLE dropped (cid TEXT PRIMARY KEY, at_ms INTEGER NOT NULL) WITHOUT ROWID;
CREATE TABLE meta (key TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE log (seq INTEGER PRIMARY KEY, term INTEGER NOT NULL, body BLOB NOT NULL, voters TEXT);
PRAGMA application_id = 1882353772;
PRAGMA user_version = 1
"""


def format_1(folder: Path) -> Path:
    """Create a ledger in format 1, as commit e02f8ee wrote it."""
    prepare_data_dir(folder)
    upgrade_format(str(folder))
    with contextlib.closing(sqlite3.connect(folder / "ledger.sqlite")) as db, db:
        db.executescript(FORMAT_1)
        db.executemany("INSERT INTO meta VALUES (?, ?)", [("id", "1"), ("level", '[1,1,["a/1"],0,0]')])
        db.executemany("INSERT INTO rows VALUES (?, ?, ?, ?, 1, 1, ?)", [(*row_key(it), value(it)) for it in range(20)])
        db.execute("INSERT INTO usage VALUES ('object', 'b', 20, 20)")
    return folder / "ledger.sqlite"


@pytest.mark.parametrize("is_damaged", [False, True])
def test_format_1_is_migrated_or_salvaged(tmp_path: Path, is_damaged: bool) -> None:
    path = format_1(tmp_path)
    if is_damaged:
        overwrite(path, 2 * PAGE, bytes(PAGE))  # the index of the rows
    with contextlib.closing(open_ledger(path, "a")) as ledger:
        assert (len(list(ledger.all_rows())), ledger.saved().is_partial) == (20, is_damaged)
        assert (ledger.id == "1") != is_damaged


def test_a_superseded_ledger_gives_what_it_wrote_after_the_fork(node: LedgerDir) -> None:
    fork = node.applied.seq
    node.applied = node.applied._replace(terms=(*TERMS, TermStart(fork + 1, 22)))
    node.write(range(500, 502))
    node.write(range(1, 2), is_removal=True)
    with contextlib.closing(node.open()) as ledger:
        ledger.write(LogWrite(1, "", None, (LogEntry(fork + 3, 1, encode_command([Row(row_key(600), 0, "{}")])),)))
    ledger_recovery.supersede(node.path, PersistentState(applied=AppliedState(0, 5, ("b/1",), -1)))
    id, saved, rows = node.reopen()
    assert id != node.id and saved.applied.snapshot_seq and not rows
    [path] = ledger_recovery.superseded(node.path)
    old = SupersededLedger(path, AppliedState(99, 5, terms=(*TERMS, TermStart(fork + 1, 23))))
    assert {row.row_key: bool(row.value) for row in old.candidates()} == {
        row_key(1): False, row_key(500): True, row_key(501): True, row_key(600): True,
    }
    old.remove()
    assert not os.listdir(path.parent)


def test_writes_during_refetch_are_not_conflicts(node: LedgerDir, tmp_path: Path) -> None:
    other = LedgerDir(tmp_path / "b")
    other.write(range(1, 3), is_removal=True)
    ledger_recovery.supersede(
        node.path, PersistentState(applied=AppliedState(0, 5, ("b/1",), -1)), is_same_history=True
    )
    with contextlib.closing(SupersededLedger(ledger_recovery.superseded(node.path)[0], other.applied)) as old, \
            contextlib.closing(LedgerReader(other.path)) as current:
        assert {row.row_key for row in old.candidates() if not old.is_conflict(row, current)} == {
            row_key(1),
            row_key(2),
        }
