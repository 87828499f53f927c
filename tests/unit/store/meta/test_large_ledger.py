"""Lookups cost the same in a large ledger, and its file shrinks with its content."""

import contextlib
import json

import pytest

from p2pfs.core.buckets.lifecycle import DAY_MS
from p2pfs.core.meta.ledger import Row, RowKey
from p2pfs.core.raft.log import AppliedState
from p2pfs.store.meta import ledger_writer
from p2pfs.store.meta.ledger_writer import Ledger


@pytest.fixture
def ledger(tmp_path):
    with contextlib.closing(Ledger(tmp_path / "ledger.sqlite")) as ledger:
        yield ledger


def write(ledger, versions):
    seq = ledger.applied.seq + 1
    with ledger.writing():
        ledger.write_rows(Row(RowKey("version", "b", "k", -id), seq, it and json.dumps(it)) for id, it in versions)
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
        return [ledger.aliased("b", "k", it) for it in ("null", "id2", "tag")], len(ledger.pending(0, 9))

    write(ledger, [(1, {"is_null": True}), (2, {"foreign_id": "id2", "coding": "2+1,pending"})])
    write(ledger, [(3, {"tags": {"foreign_id": "tag", "is_null": "1"}})])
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
    monkeypatch.setattr(ledger_writer, "SPARE_PAGES", 4)
    if is_older:
        ledger._db.executescript("PRAGMA auto_vacuum = NONE; VACUUM")
    write(ledger, [(id, {"etag": "x" * 250}) for id in range(5000)])
    ledger._db.execute("PRAGMA wal_checkpoint")
    before = ledger.path.stat()
    write(ledger, [(id, None) for id in range(5000) if id % 10])
    for day in (1, 9):
        ledger.purge(day * DAY_MS, 0, 7)
    ledger.shrink(2**30)
    ledger.verify()
    assert ledger.path.stat().st_size < before.st_size / 3 and ledger.total_usage().rows == 500
    assert ledger.path.stat().st_ino == before.st_ino, "or the node would take it for a copy"
