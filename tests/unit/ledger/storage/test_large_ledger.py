"""Lookups cost the same in a large ledger, and its file shrinks with its content."""

import contextlib
import os
import sqlite3

import pytest

from p2pfs import errors
from p2pfs.buckets.lifecycle import DAY_MS
from p2pfs.buckets.rows import dump_value
from p2pfs.disks.datadir import prepare_data_dir
from p2pfs.ledger.raft.log import AppliedState
from p2pfs.ledger.rows import Row, RowKey
from p2pfs.ledger.storage import ledger_journal, ledger_recovery, writer
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.ledger.storage.writer import Ledger


@pytest.fixture
def ledger(tmp_path):
    with contextlib.closing(Ledger(tmp_path / "ledger.sqlite")) as ledger:
        yield ledger


def write(ledger, versions):
    seq = ledger.applied.seq + 1
    with ledger.writing():
        ledger.write_rows(Row(RowKey("version", "b", "k", -id), seq, it and dump_value(it)) for id, it in versions)
        ledger.save_applied(AppliedState(seq, 1, ("me/x",)))


def steps(ledger, query):
    """Return the result, and the number of SQLite's instructions."""
    query()
    taken = []
    ledger._db.set_progress_handler(lambda: taken.append(1), 1)
    result = query()
    ledger._db.set_progress_handler(None, 1)
    return result, len(taken)


def test_aliases_and_pending_rows_are_found_without_a_scan(ledger):
    def query():
        assert len(ledger.with_sealed_parts(0, 99, 9)) == 1
        return [ledger.aliased("b", "k", it) for it in ("null", "id2", "id3")], len(ledger.pending(0, 9))

    write(ledger, [(1, {"is_null": True}), (2, {"foreign_id": "id2", "coding": "2+1,pending"})])
    write(ledger, [(3, {"tags": {"is_null": "true"}, "seal": {}, "parts": [1]})])
    found, few = steps(ledger, query)
    assert found == ([1, 2, None], 1)
    write(ledger, [(id, {"foreign_id": f"id{id}"}) for id in range(4, 1000)])
    assert steps(ledger, query) == (found, pytest.approx(few, rel=0.2))


def test_an_older_file_works_without_the_indexes_and_gets_them(ledger):
    ledger._db.executescript("DROP INDEX rows_by_alias; DROP INDEX rows_pending")
    write(ledger, [(1, {"is_null": True, "coding": "2+1,pending"})])
    assert (ledger.aliased("b", "k", "null"), len(ledger.pending(0, 9))) == (None, 1)
    Ledger(ledger.path).close()
    assert ledger.aliased("b", "k", "null") == 1


@pytest.mark.parametrize("is_older", [False, True])
def test_the_file_shrinks_after_nine_tenths_are_deleted(ledger, monkeypatch, is_older):
    monkeypatch.setattr(writer, "SPARE_PAGES", 4)
    if is_older:
        ledger._db.executescript("PRAGMA auto_vacuum = NONE; VACUUM")
    write(ledger, [(id, {"etag": "x" * 250}) for id in range(5000)])
    ledger._db.execute("PRAGMA wal_checkpoint")
    before = ledger.path.stat()
    write(ledger, [(id, None) for id in range(5000) if id % 10])
    for day in (1, 9):
        while ledger.purge(day * DAY_MS, 0, 7):
            pass
    ledger.shrink(2**30)
    ledger.verify()
    assert ledger.path.stat().st_size < before.st_size / 3 and ledger.total_usage().rows == 500
    assert ledger.path.stat().st_ino == before.st_ino, "or the node would take it for a copy"


def test_a_purge_goes_in_steps_and_misses_nothing(ledger, monkeypatch):
    monkeypatch.setattr(writer, "PURGE_ROWS", 3)
    for id in range(10):
        write(ledger, [(id, None)])
    with ledger.writing():
        ledger.record_dropped((f"cid{it}", DAY_MS * (5 if it % 3 else 99)) for it in range(7))
    steps = [sum(iter(lambda day=day: ledger.purge(day * DAY_MS, 0, 7), False)) for day in (1, 9)]
    assert steps == [2, 3] and not list(ledger.changes(0))
    assert [it.cid for it in ledger.dropped(0, "", 9)] == ["cid0", "cid3", "cid6"]


def test_shrinking_waits_for_space_and_for_readers(ledger):
    write(ledger, [(id, {"etag": "x" * 800}) for id in range(2000)])
    with contextlib.closing(LedgerReader(ledger.path)) as reader, reader.read_transaction():
        assert reader.applied.seq == 1
        write(ledger, [(id, None) for id in range(2000)])
        before = pages(ledger)
        ledger.shrink(2**30)
    ledger.shrink(2**20)
    assert pages(ledger) == before
    ledger.shrink(2**30)
    assert pages(ledger) < before


def pages(ledger):
    return ledger._db.execute("PRAGMA page_count").fetchone()[0]


def test_damage_to_an_optional_index_is_repaired_or_noticed(ledger):
    write(ledger, [(1, {"coding": "2+1,pending"})])
    [(page,)] = ledger._db.execute("SELECT rootpage FROM sqlite_master WHERE name = 'rows_pending'")
    ledger.close()
    data, start = bytearray(ledger.path.read_bytes().replace(b"substr", b"substs")), (page - 1) * 4096
    data[start + int.from_bytes(data[start + 8 : start + 10]) + 2] ^= 1  # seq 1 becomes 0
    ledger.path.write_bytes(data)
    with contextlib.closing(Ledger(ledger.path)) as damaged:
        write(damaged, [(2, {"is_null": True})])
        with pytest.raises(errors.Corrupt):
            damaged.verify()


def test_a_statement_is_not_compiled_again_for_each_row(ledger):
    compiled = []
    ledger._db.set_authorizer(lambda action, *_: compiled.append(action) or sqlite3.SQLITE_OK)
    write(ledger, [(id, None) for id in range(50)])
    assert compiled.count(sqlite3.SQLITE_DELETE) == 1


@pytest.mark.parametrize("has_rebooted", [False, True])
def test_only_a_crash_of_the_machine_makes_a_start_read_a_large_file(tmp_path, monkeypatch, has_rebooted):
    prepare_data_dir(tmp_path)
    ledger_recovery.open_ledger(path := tmp_path / "ledger.sqlite", "me").close()
    (tmp_path / "ledger.sqlite-wal").touch()
    boot_id = "0" * 36 if has_rebooted else ledger_journal._boot_id()
    path.with_suffix(".jsonl").write_bytes(ledger_journal._header(boot_id))
    checks = []
    monkeypatch.setattr(ledger_recovery, "SMALL_BYTES", 0)
    monkeypatch.setattr(LedgerReader, "check_structure", lambda it: checks.append(it.path))
    ledger_recovery.open_ledger(path, "me").close()
    assert checks == [path] * has_rebooted


def test_scattered_writes_use_no_temporary_file(ledger):
    write(ledger, [(id, {"etag": "x" * 900}) for id in range(1000)])
    before = os.listdir("/proc/self/fd")
    with ledger.writing():
        ledger.write_rows(Row(RowKey("version", "b", "k", -id), 2, "{}") for id in range(0, 1000, 5))
        assert len(os.listdir("/proc/self/fd")) <= len(before)
