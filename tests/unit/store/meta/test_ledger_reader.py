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
from p2pfs.core.meta.ledger import ABSENT, FULL, Change, Row, RowKey
from p2pfs.core.raft.effects import Write
from p2pfs.core.raft.log import AppliedState, LogEntry, Saved
from p2pfs.store.datadir import prepare_data_dir
from p2pfs.store.meta import ledger_reader
from p2pfs.store.meta.ledger_reader import LedgerReader
from p2pfs.store.meta.raft_log import RaftStorage, command

DAY_MS = 24 * 3600 * 1000


def begun(path: Path) -> RaftStorage:
    """Prepare a data directory and open a ledger in it."""
    prepare_data_dir(path.parent)
    return RaftStorage(path)


@pytest.fixture
def kept(tmp_path: Path) -> Iterator[RaftStorage]:
    with_file = begun(tmp_path / "ledger.sqlite")
    yield with_file
    with_file.close()


def place(number: int) -> RowKey:
    return RowKey("object", "b", f"k{number}")


def value(number: int, size: int = 1) -> str:
    return json.dumps({"cid": f"cid{number}", "size": size})


def apply(kept: RaftStorage, seq: int, *rows: tuple[RowKey, str | None]) -> None:
    kept.apply([LogEntry(seq, 1, command([Row(it, 0, text) for it, text in rows]))], AppliedState(seq, 1, ("me/x",)))


def everything(reader: LedgerReader) -> dict[RowKey, Row]:
    return {row.place: row for row in reader.written(0, 2**62, 10_000)}


@given(st.lists(st.tuples(st.integers(0, 5), st.one_of(st.none(), st.integers(0, 9))), max_size=30), st.data())
def test_pages_bring_another_one_level(changes: list[tuple[int, int | None]], data: st.DataObject) -> None:
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr(ledger_reader, "PAGE_BYTES", 150)
        one, other = (begun(Path(folder) / name) for name in ("one", "other"))
        wanted: dict[RowKey, str] = {}
        for seq, (key, size) in enumerate(changes, 1):
            text = None if size is None else value(seq, size)
            apply(one, seq, (place(key), text))
            wanted.pop(place(key), None)
            if text is not None:
                wanted[place(key)] = text
            if data.draw(st.booleans()):  # transfer some chunks while writes continue
                learn(one, other)
        while learn(one, other):
            pass
        assert {it: row.value for it, row in everything(other).items()} == wanted
        assert everything(other) == everything(one)
        assert other.usage("object", "b") == one.usage("object", "b")
        assert one.usage("object", "b") == (len(wanted), sum(json.loads(text)["size"] for text in wanted.values()))
        for file in (one, other):
            file.close()


def learn(one: RaftStorage, other: RaftStorage) -> bool:
    page, rows = one.news(other.level.seq, other.is_from_nothing)
    other.take_page(rows, Write(1, ""), AppliedState(page.up_to, 1, ("me/x",)), is_first=not page.after)
    return page.up_to < one.level.seq


def test_changes_are_decided_by_the_rows(kept: RaftStorage) -> None:
    apply(kept, 1, (place(1), value(1)))
    first, second, third = (Change(((place(2), value(it)),), ((place(2), ABSENT),)) for it in range(3))
    taken = Change(((place(1), None),), ((place(1), 1),))
    rows, refused = kept.decide([first, taken, second, third], 2)
    assert refused == [None, None, place(2), place(2)]
    assert rows == [Row(place(2), 2, value(0)), Row(place(1), 2, None)]


def test_a_bucket_holds_no_more_than_its_quota(kept: RaftStorage) -> None:
    def put(key: int, size: int) -> Change:
        return Change(((RowKey("object", "b", str(key)), json.dumps({"size": size})),), ())

    full = RowKey(FULL, "b")
    apply(kept, 1, (RowKey("bucket", "", "b"), '{"quota":100}'), (RowKey("object", "b", "0"), '{"size":50}'))
    _, refused = kept.decide([put(1, 30), put(2, 30), put(0, 71), put(3, 20), put(0, 10), put(4, 40), put(5, 1)], 2)
    assert refused == [None, full, full, None, None, None, full]
    elsewhere = Change(((RowKey("object", "c", "1"), '{"size":1000}'),), ())
    assert kept.decide([elsewhere, Change(((RowKey("object", "b", "0"), None),), ())], 2)[1] == [None, None]


def test_what_was_promised_is_there_after_a_start(tmp_path: Path) -> None:
    kept = begun(tmp_path / "ledger.sqlite")
    entries = tuple(LogEntry(seq, 3, b"[]", ("a/1", "b/2") if seq == 2 else None) for seq in range(1, 5))
    kept.write(Write(3, "b/2", None, entries))
    kept.write(Write(4, "", 3, (LogEntry(4, 4, b"[1]"),)))
    kept.close()
    again = RaftStorage(tmp_path / "ledger.sqlite")
    assert again.id == kept.id
    assert again.saved() == Saved(4, "", AppliedState(), (*entries[:3], LogEntry(4, 4, b"[1]")))
    again.apply([LogEntry(1, 3, b"")], AppliedState(1, 3, ("a/1",)))
    assert [entry.seq for entry in again.saved().entries] == [2, 3, 4], "what is applied leaves the log"
    again.close()


def test_content_that_no_row_keeps_any_more_is_known_for_a_while(kept: RaftStorage) -> None:
    apply(kept, 1, (place(1), value(1)))
    apply(kept, 2, (place(1), value(2)))
    apply(kept, 3, (place(1), None))
    dropped = kept.dropped(0, "", 10)
    assert [it.cid for it in dropped] == ["cid1", "cid2"]
    kept.forget(dropped[0].at_ms + 1000, 500, 7)
    assert kept.dropped(0, "", 10) == []


def test_who_was_away_for_too_long_begins_with_nothing(kept: RaftStorage, tmp_path: Path) -> None:
    apply(kept, 1, (place(1), value(1)))
    late = begun(tmp_path / "late.sqlite")
    learn(kept, late)
    apply(kept, 2, (place(1), None))
    apply(kept, 3, (place(2), value(2)))
    for day in range(9):
        kept.forget(day * DAY_MS, 0, 7)
    page, rows = kept.news(late.level.seq)
    assert page.after == 0, "that the first one was removed is not known any more"
    late.take_page(rows, Write(1, ""), AppliedState(page.up_to, 1, ("me/x",)), is_first=True)
    assert everything(late) == everything(kept)
    assert set(everything(late)) == {place(2)}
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
    kept = begun(tmp_path / "ledger.sqlite")
    assert (tmp_path / "format").read_text().startswith("1\n")
    apply(kept, 1, (place(1), value(1)))
    assert (tmp_path / "format").read_text().startswith("2\n")
    kept.close()


def test_an_error_that_cannot_pass_is_not_taken_for_a_full_disk(kept: RaftStorage) -> None:
    with pytest.raises(errors.InternalError, match="syntax"), kept.writing():
        kept._db.execute("INSERT nonsense")


def test_nothing_is_written_where_the_disk_is_not_mounted(tmp_path: Path) -> None:
    kept = RaftStorage(tmp_path / "ledger.sqlite")
    with pytest.raises(errors.NoSpace, match="is its disk mounted"):
        kept.write(Write(1, "a/1"))
    assert not (tmp_path / "format").exists()
    kept.close()


@pytest.mark.parametrize("key", ["я" * 500, "\x01" * 1000, "😀" * 250], ids=["cyrillic", "control", "emoji"])
def test_a_page_is_measured_in_the_bytes_that_travel(kept: RaftStorage, key: str) -> None:
    for seq in range(1, 200):
        apply(kept, seq, (RowKey("object", "b", f"{key}{seq}"), value(seq)))
    _, rows = kept.news(0)
    assert 0.9 < len(json.dumps([row.to_wire() for row in rows])) / ledger_reader.PAGE_BYTES < 1.02
