"""Tests the on-disk ledger: applying changes, persisting Raft state, and syncing a replica with snapshot chunks."""

import json
import sqlite3
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.buckets.quotas import Quotas
from p2pfs.disks.datadir import prepare_data_dir
from p2pfs.formats.ipld.cid import CID, DAG_JSON
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.ledger.raft.effects import LogWrite
from p2pfs.ledger.raft.log import AppliedState, LogEntry, PersistentState
from p2pfs.ledger.rows import ABSENT, FULL, Row, RowKey, Txn
from p2pfs.ledger.storage import reader
from p2pfs.ledger.storage.raft_storage import RaftStorage, encode_command
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.ledger.storage.transaction_hooks import Rules

DAY_MS = 24 * 3600 * 1000


def open_storage(path: Path) -> RaftStorage:
    """Prepare a data directory and open a ledger in it."""
    prepare_data_dir(path.parent)
    return RaftStorage(path)


@pytest.fixture
def kept(tmp_path: Path) -> Iterator[RaftStorage]:
    storage = open_storage(tmp_path / "ledger.sqlite")
    yield storage
    storage.close()


def row_key(number: int) -> RowKey:
    return RowKey("object", "b", f"k{number}")


def value(number: int, size: int = 1) -> str:
    return json.dumps({"cid": f"cid{number}", "size": size})


def apply(kept: RaftStorage, seq: int, *rows: tuple[RowKey, str | None]) -> None:
    kept.apply(
        [LogEntry(seq, 1, encode_command([Row(it, 0, text) for it, text in rows]))], AppliedState(seq, 1, ("me/x",))
    )


def all_rows(reader: LedgerReader) -> dict[RowKey, Row]:
    return {row.row_key: row for row in reader.written(0, 2**62, 10_000)}


@pytest.mark.trouble
@given(st.lists(st.tuples(st.integers(0, 5), st.one_of(st.none(), st.integers(0, 9))), max_size=30), st.data())
def test_snapshot_chunks_bring_replica_in_sync(changes: list[tuple[int, int | None]], data: st.DataObject) -> None:
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr(reader, "CHUNK_BYTES", 150)
        one, other = (open_storage(Path(folder) / name) for name in ("one", "other"))
        expected: dict[RowKey, str] = {}
        for seq, (key, size) in enumerate(changes, 1):
            text = None if size is None else value(seq, size)
            apply(one, seq, (row_key(key), text))
            expected.pop(row_key(key), None)
            if text is not None:
                expected[row_key(key)] = text
            if data.draw(st.booleans()):  # transfer some chunks while writes continue
                transfer_chunk(one, other)
        while transfer_chunk(one, other):
            pass
        assert {it: row.value for it, row in all_rows(other).items()} == expected
        assert all_rows(other) == all_rows(one)
        assert other.usage("object", "b") == one.usage("object", "b")
        assert one.usage("object", "b") == (len(expected), sum(json.loads(text)["size"] for text in expected.values()))
        for file in (one, other):
            file.close()


def transfer_chunk(one: RaftStorage, other: RaftStorage) -> bool:
    chunk, rows = one.snapshot_chunk(other.applied.seq, other.is_full_transfer)
    other.install_chunk(rows, LogWrite(1, ""), AppliedState(chunk.up_to, 1, ("me/x",)), is_first=not chunk.after)
    return chunk.up_to < one.applied.seq


def test_preconditions_are_checked_against_rows(kept: RaftStorage) -> None:
    apply(kept, 1, (row_key(1), value(1)))
    first, second, third = (Txn(((row_key(2), value(it)),), ((row_key(2), ABSENT),)) for it in range(3))
    removal = Txn(((row_key(1), None),), ((row_key(1), 1),))
    rows, rejections = kept.decide([first, removal, second, third], 2, Rules())
    assert rejections == [None, None, row_key(2), row_key(2)]
    assert rows == [Row(row_key(2), 2, value(0)), Row(row_key(1), 2, None)]


def test_a_bucket_holds_no_more_than_its_quota(kept: RaftStorage) -> None:
    def put(key: int, size: int) -> Txn:
        return Txn(((RowKey("object", "b", str(key)), json.dumps({"size": size})),), ())

    full = RowKey(FULL, "b")
    apply(kept, 1, (RowKey("bucket", "", "b"), '{"quota":100}'), (RowKey("object", "b", "0"), '{"size":50}'))
    _, rejections = kept.decide(
        [put(1, 30), put(2, 30), put(0, 71), put(3, 20), put(0, 10), put(4, 40), put(5, 1)], 2, Rules([Quotas])
    )
    assert rejections == [None, full, full, None, None, None, full]
    elsewhere = Txn(((RowKey("object", "c", "1"), '{"size":1000}'),), ())
    assert kept.decide([elsewhere, Txn(((RowKey("object", "b", "0"), None),))], 2, Rules([Quotas]))[1] == [None, None]


def test_raft_state_survives_reopen(tmp_path: Path) -> None:
    kept = open_storage(tmp_path / "ledger.sqlite")
    entries = tuple(LogEntry(seq, 3, b"[]", ("a/1", "b/2") if seq == 2 else None) for seq in range(1, 5))
    kept.write(LogWrite(3, "b/2", None, entries))
    kept.write(LogWrite(4, "", 3, (LogEntry(4, 4, b"[1]"),)))
    kept.close()
    reopened = RaftStorage(tmp_path / "ledger.sqlite")
    assert reopened.id == kept.id
    assert reopened.saved() == PersistentState(4, "", AppliedState(), (*entries[:3], LogEntry(4, 4, b"[1]")))
    reopened.apply([LogEntry(1, 3, b"")], AppliedState(1, 3, ("a/1",)))
    assert [entry.seq for entry in reopened.saved().entries] == [2, 3, 4], "what is applied leaves the log"
    reopened.close()


def test_a_replaced_or_removed_stripe_map_is_dropped(kept: RaftStorage) -> None:
    old, new = (str(CID(DAG_JSON, multihash(SHA2_256, it))) for it in (b"old", b"new"))
    apply(kept, 1, (row_key(1), json.dumps({"cid": "a", "coding": f"2+1,{old}"})))
    apply(kept, 2, (row_key(1), json.dumps({"cid": "a", "coding": f"2+1,{old}", "tags": {"b": "c"}})))
    assert kept.dropped(0, "", 10) == []
    apply(kept, 3, (row_key(1), json.dumps({"cid": "a", "coding": f"4+2,{new}"})))
    assert {it.cid for it in kept.dropped(0, "", 10)} == {"a", old}
    apply(kept, 4, (row_key(1), None))
    assert {it.cid for it in kept.dropped(0, "", 10)} == {"a", old, new}


def test_dropped_content_is_retained_for_grace(kept: RaftStorage) -> None:
    apply(kept, 1, (row_key(1), value(1)))
    apply(kept, 2, (row_key(1), value(2)))
    apply(kept, 3, (row_key(1), None))
    dropped = kept.dropped(0, "", 10)
    assert [it.cid for it in dropped] == ["cid1", "cid2"]
    kept.purge(dropped[0].at_ms + 1000, 500, 7)
    assert kept.dropped(0, "", 10) == []


def test_replica_behind_purge_gets_full_snapshot(kept: RaftStorage, tmp_path: Path) -> None:
    apply(kept, 1, (row_key(1), value(1)))
    late = open_storage(tmp_path / "late.sqlite")
    transfer_chunk(kept, late)
    apply(kept, 2, (row_key(1), None))
    apply(kept, 3, (row_key(2), value(2)))
    for day in range(9):
        kept.purge(day * DAY_MS, 0, 7)
    chunk, rows = kept.snapshot_chunk(late.applied.seq)
    assert chunk.after == 0, "that the first one was removed is not known any more"
    late.install_chunk(rows, LogWrite(1, ""), AppliedState(chunk.up_to, 1, ("me/x",)), is_first=True)
    assert all_rows(late) == all_rows(kept)
    assert set(all_rows(late)) == {row_key(2)}
    late.close()


def test_another_programs_file_is_left_alone(tmp_path: Path) -> None:
    path = tmp_path / "ledger.sqlite"
    with sqlite3.connect(path) as db:
        db.execute("CREATE TABLE theirs (x)")
    before = path.read_bytes()
    with pytest.raises(errors.Refused, match="not a ledger of this version"):
        RaftStorage(path)
    assert b"theirs" in path.read_bytes()
    assert len(before) == path.stat().st_size


def test_a_version_without_buckets_refuses_a_data_directory_with_them(tmp_path: Path) -> None:
    kept = open_storage(tmp_path / "ledger.sqlite")
    assert (tmp_path / "format").read_text().startswith("41\n")
    apply(kept, 1, (row_key(1), value(1)))
    assert (tmp_path / "format").read_text().startswith("42\n")
    kept.close()


def test_permanent_error_is_not_no_space(kept: RaftStorage) -> None:
    with pytest.raises(errors.InternalError, match="syntax"), kept.writing():
        kept._db.execute("INSERT nonsense")


def test_nothing_is_written_where_the_disk_is_not_mounted(tmp_path: Path) -> None:
    kept = RaftStorage(tmp_path / "ledger.sqlite")
    with pytest.raises(errors.NoSpace, match="is its disk mounted"):
        kept.write(LogWrite(1, "a/1"))
    assert not (tmp_path / "format").exists()
    kept.close()


@pytest.mark.trouble
@pytest.mark.parametrize("key", ["я" * 500, "\x01" * 1000, "😀" * 250], ids=["cyrillic", "control", "emoji"])
def test_chunk_size_counts_wire_bytes(kept: RaftStorage, key: str) -> None:
    for seq in range(1, 200):
        apply(kept, seq, (RowKey("object", "b", f"{key}{seq}"), value(seq)))
    _, rows = kept.snapshot_chunk(0)
    assert 0.9 < len(json.dumps([row.to_wire() for row in rows])) / reader.CHUNK_BYTES < 1.02
