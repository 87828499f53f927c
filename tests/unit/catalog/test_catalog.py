"""Tests the on-disk catalog: merges, queries, digests, damage and the journal."""

import contextlib
import errno
import fnmatch
import io
import itertools
import os
import random
import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.catalog.catalog import INCOMPLETE_KEY, SYNCED_PREFIX, Catalog
from p2pfs.catalog.catalog_dump import CatalogJournal, read_snapshot, write_snapshot
from p2pfs.catalog.pins import Pin, partition_of, record_digest, supersedes
from p2pfs.catalog.reserved_space import RESERVE_BYTES, RESERVE_PAGES
from p2pfs.catalog.schema import quarantine
from p2pfs.cluster.hlc import stamp_of
from p2pfs.formats.ipld.cid import CID, DAG_JSON
from p2pfs.formats.redundancy import Coding, Redundancy
from tests.unit.catalog.catalog_records import all_lines, all_records, cid, delete_database, pin


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "catalog.sqlite"


@pytest.fixture
def catalog(path: Path) -> Iterator[Catalog]:
    made = Catalog(path)
    yield made
    made.close()


def expected_digests(pins: list[Pin]) -> int:
    total = 0
    for record in pins:
        total ^= record_digest(record)
    return total


def test_merge_returns_what_changed_and_keeps_the_newest(catalog: Catalog) -> None:
    old, new = pin(1, "a", 5), pin(1, "a", 6, size=11)
    assert catalog.merge([old]) == [old]
    assert catalog.merge([old]) == []
    assert catalog.merge([new, old]) == [new]
    assert catalog.find_name("a") == new


def with_map(number: int, stamp_ms: int, **fields: object) -> Pin:
    coding = Coding(Redundancy.parse("2+1"), CID(DAG_JSON, cid(number).multihash))
    return pin(1, "a", stamp_of(stamp_ms), **fields)._replace(coding=coding)


@pytest.mark.parametrize("order", [*itertools.permutations(range(3))], ids=str)
def test_the_maps_of_records_that_lose_a_merge_are_kept_in_any_order(catalog: Catalog, order: tuple[int, ...]) -> None:
    records = with_map(1, 1000), with_map(2, 2000, removed=True), with_map(3, 3000)
    catalog.merge(records[it] for it in (*order, *order))
    assert dict(catalog.dropped_maps(0, "", 9)).keys() == {str(it.coding.map) for it in records[:2]}


def test_dropped_maps_are_paged_and_purged_by_age(catalog: Catalog) -> None:
    catalog.merge([with_map(1, 1000), with_map(1, 1500), with_map(2, 2000), with_map(3, 3000), with_map(4, 4000)])
    first, *others = rows = catalog.dropped_maps(0, "", 9)
    assert sorted(at_ms for _, at_ms in rows) == [2000, 3000, 4000]
    assert catalog.dropped_maps(0, "", 1) == [first] and catalog.dropped_maps(0, first[0], 9) == others
    newer = catalog.dropped_maps(3000, "", 9)
    catalog.purge_dropped_maps([], 3000)
    assert catalog.dropped_maps(0, "", 9) == rows
    catalog.purge_dropped_maps(dict(rows), 3000)
    assert catalog.dropped_maps(0, "", 9) == newer == [it for it in rows if it[1] >= 3000]


@pytest.mark.parametrize("damage", ["cid = x'00'", "cid = 'text'", "at_ms = 'text'", "at_ms = 1 << 62"])
def test_a_damaged_dropped_map_is_reported(catalog: Catalog, damage: str) -> None:
    catalog.merge([with_map(1, 1000), with_map(2, 2000)])
    catalog._db.execute(f"UPDATE dropped_maps SET {damage}")
    with pytest.raises(errors.Corrupt):
        catalog.dropped_maps(0, "", 9)


ROWS = st.tuples(st.integers(0, 3), st.sampled_from("ab"), st.integers(0, 5), st.booleans())


@pytest.mark.trouble
@given(st.lists(ROWS, max_size=15), st.randoms(use_true_random=False))
@settings(max_examples=25)
def test_merge_order_does_not_matter(
    tmp_path_factory: pytest.TempPathFactory, rows: list[tuple[int, str, int, bool]], chance: random.Random
) -> None:
    pins = [pin(number, name, stamp, removed=removed) for number, name, stamp, removed in rows]
    model: dict[tuple[CID, str], Pin] = {}
    for record in pins:
        if record.key not in model or supersedes(record, model[record.key]):
            model[record.key] = record
    shuffled = pins[:]
    chance.shuffle(shuffled)
    folder = tmp_path_factory.mktemp("catalogs")
    digests = []
    for name, order in (("one", pins), ("two", shuffled)):
        catalog = Catalog(folder / name)
        for start in range(0, len(order), 4):
            catalog.merge(order[start : start + 4])
        assert set(all_records(catalog)) == set(model.values())
        digests.append(catalog.digests().buckets)
        catalog.close()
    assert digests[0] == digests[1]


def test_digests_are_updated_and_survive_reopen(path: Path) -> None:
    catalog = Catalog(path)
    catalog.merge([pin(number) for number in range(50)])
    catalog.merge([pin(number, stamp=2, removed=True) for number in range(10)])
    before = catalog.digests().buckets
    total = 0
    for number, digest in enumerate(before):
        assert digest == expected_digests(catalog.bucket(number))
        total ^= digest
    assert total == expected_digests(all_records(catalog)) != 0
    catalog.close()
    reopened = Catalog(path)
    assert reopened.digests().buckets == before
    reopened.close()


def test_a_merge_that_fails_leaves_nothing_behind(catalog: Catalog) -> None:
    catalog.merge([pin(1)])
    before = catalog.digests().buckets
    with pytest.raises(UnicodeEncodeError):
        catalog.merge([pin(2), pin(3, "\ud800")])
    assert catalog.digests().buckets == before
    assert catalog.counts() == (1, 0)
    catalog.merge([pin(2)])


def test_a_tombstone_hides_and_a_newer_pin_shows_again(catalog: Catalog) -> None:
    catalog.merge([pin(1, "a", 1)])
    catalog.merge([pin(1, "a", 2, removed=True)])
    assert catalog.find_name("a") is None
    assert catalog.find_cid(cid(1)) == []
    assert catalog.find_sha256(f"{1:064x}") is None
    assert catalog.pins() == []
    assert catalog.counts() == (0, 1)
    assert len(all_records(catalog)) == 1
    assert catalog.merge([pin(1, "a", 1)]) == []
    catalog.merge([pin(1, "a", 3)])
    assert catalog.counts() == (1, 0)
    assert catalog.newest_stamp() == 3


def test_name_resolves_to_newest_pin(catalog: Catalog) -> None:
    catalog.merge([pin(1, "a", 1), pin(2, "a", 2), pin(1, "b", 3)])
    found = catalog.find_name("a")
    assert found is not None
    assert found.cid == cid(2)
    assert [record.name for record in catalog.find_cid(cid(1))] == ["b", "a"]
    catalog.merge([pin(2, "a", 4, removed=True)])
    found = catalog.find_name("a")
    assert found is not None
    assert found.cid == cid(1)


@pytest.mark.parametrize("name", ["", "nobody", "\ud800", "a\x00b", "' OR 1=1 --"])
def test_unknown_name_is_not_found(catalog: Catalog, name: str) -> None:
    catalog.merge([pin(1), pin(2, "a")])
    assert catalog.find_name(name) is None


def test_pages_are_newest_first_and_complete(catalog: Catalog) -> None:
    pins = [pin(number, stamp=number // 3) for number in range(40)]
    catalog.merge(pins)
    catalog.merge([pin(7, stamp=99, removed=True)])
    seen: list[Pin] = []
    after = None
    while page := catalog.pins(after, 7):
        seen += page
        after = page[-1]
    expected = sorted((p for p in pins if p.cid != cid(7)), key=lambda p: (-p.stamp, p.cid.encode(), p.name))
    assert seen == expected


@pytest.mark.parametrize(("pattern", "is_each"), [("*", False), ("*", True), ("a/?", False), ("*[!1]", True)])
def test_each_name_is_listed_once_by_its_newest_pin(catalog: Catalog, pattern: str, is_each: bool) -> None:
    names = ["", "a/1", "a/2", "b", "c"]
    pins = [pin(number, names[number * number % 5], stamp=number // 2, removed=number % 7 == 3) for number in range(60)]
    catalog.merge(pins)
    live = sorted((it for it in pins if not it.removed), key=lambda it: (-it.stamp, it.cid.encode(), it.name))
    alone = [it for it in live if is_each or not it.name]
    expected = [
        (it, 1 if it in alone else sum(other.name == it.name for other in live))
        for it in live if fnmatch.fnmatchcase(it.name, pattern) and (it in alone or it == catalog.find_name(it.name))
    ]
    seen, after = catalog.list_names(None, 7, pattern, is_each)
    while after is not None:
        found, after = catalog.list_names(after, 7, pattern, is_each)
        seen += found
    assert seen == expected


@pytest.mark.parametrize("pattern", ["*", "a/?", "[!a]", "[d]", "\ud800"])
def test_each_removed_name_is_listed_once(catalog: Catalog, pattern: str) -> None:
    names = ["", "a/1", "a/2", "b", "[d]"]
    pins = [
        pin(number, names[number * number % 5], stamp_of(number // 2), created=number * 7 % 61, removed=True)
        for number in range(60)
    ]
    catalog.merge([*pins, pin(99, "b", stamp_of(3))])
    kept = [it for it in pins if it.stamp >= stamp_of(9) and it.name != "b"]
    newest = {name: max((it.created, it.stamp) for it in kept if it.name == name) for name in {it.name for it in kept}}
    expected = [
        (it, sum(other.name == it.name for other in kept) if it.name else 1)
        for it in sorted(kept, key=lambda it: (-it.stamp, it.cid.encode(), it.name))
        if (fnmatch.fnmatchcase(it.name, pattern) or it.name == pattern)
        and (not it.name or (it.created, it.stamp) == newest[it.name])
    ]
    seen, after = catalog.list_removed_names(9, None, 7, pattern)
    while after is not None:
        found, after = catalog.list_removed_names(9, after, 7, pattern)
        seen += found
    assert seen == expected


def test_pages_of_tombstones_are_newest_first_and_complete(catalog: Catalog) -> None:
    catalog.merge([pin(number, stamp=stamp_of(number // 3), removed=number % 2 == 0) for number in range(40)])
    seen: list[Pin] = []
    after = None
    while page := catalog.removed_since(4, after, 3):
        seen += page
        after = page[-1]
    expected = [record for record in all_records(catalog) if record.removed and record.stamp >= stamp_of(4)]
    assert seen == sorted(expected, key=lambda p: (-p.stamp, p.cid.encode(), p.name))
    assert catalog.removed_since(14) == []


def test_expiry_leaves_digests_unchanged(catalog: Catalog, path: Path) -> None:
    day = 86_400_000
    pins = [pin(number, "a", stamp_of(number), expires=(100 + number) * day) for number in range(4)]
    catalog.merge([*pins, pin(9, "b", stamp_of(5)), pin(8, "b", stamp_of(101 * day), removed=True)])
    digests = catalog.digests()
    assert catalog.expire(100 * day - 1) == []
    assert catalog.expire(102 * day) == [it.as_of(102 * day) for it in pins[:3]]
    assert catalog.expire(102 * day) == [] and catalog.counts() == (2, 4)
    assert catalog.digests() == digests
    assert catalog.find_name("a") == pins[3]
    assert [it.removed for it in catalog.merge([pins[0]])] == [], "it is the same record"
    seen, after = [], None
    while page := catalog.removed_since(101 * day, after, 1):
        seen, after = seen + page, page[-1]
    assert [it.cid for it in seen] == [cid(8), cid(2), cid(1)]
    assert catalog.expire(101 * day) == [pins[2]], "the clock was ahead"
    assert catalog.purge(101 * day) == 1
    assert not catalog.merge([pins[0].as_of(102 * day)]), "who was away brings nothing back"
    assert [it.cid for it in catalog.pins()] == [cid(9), cid(3), cid(2)]


def test_tombstones_are_found_by_root_by_name_and_by_sha256(catalog: Catalog) -> None:
    first, second = pin(1, "a", 5, created=1, removed=True), pin(2, "a", 6, created=2, removed=True)
    catalog.merge([first, second, pin(1, "b", 7, created=3, removed=True), pin(3, "a", 8)])
    assert catalog.find_removed(name="a") == [second, first]
    assert [record.name for record in catalog.find_removed(cid=cid(1))] == ["b", "a"]
    assert catalog.find_removed(sha256=f"{2:064x}") == [second]
    assert catalog.find_removed(name="") == catalog.find_removed(name="\ud800") == []
    assert catalog.find_removed(cid=cid(3)) == []


def test_metadata_survives_reopen(path: Path) -> None:
    catalog = Catalog(path)
    assert catalog.get_meta("a") is None
    catalog.set_meta("a", "1")
    catalog.set_meta("a", "2")
    catalog.close()
    catalog = Catalog(path)
    assert catalog.get_meta("a") == "2"
    catalog.close()


def test_listing_and_finding_use_an_index(catalog: Catalog) -> None:
    queries: list[str] = []
    catalog._db.set_trace_callback(queries.append)
    catalog.merge([pin(1, "a")])
    catalog.pins(pin(1), 5)
    catalog.find_name("a")
    catalog.find_sha256("0")
    catalog.find_cid(cid(1))
    catalog.bucket(3)
    catalog.removed_since(0)
    catalog.removed_since(5, pin(1), 5)
    catalog.named_in_trash("a", 5, pin(1), 5)
    catalog.expire(5)
    catalog.find_removed(cid=cid(1))
    catalog.find_removed(name="a")
    catalog.get_meta("a")
    catalog._db.set_trace_callback(None)
    for query in (text for text in queries if text.startswith("SELECT")):
        plan = [row[3] for row in catalog._db.execute("EXPLAIN QUERY PLAN " + query)]
        assert all(step.startswith(("SEARCH", "USE TEMP B-TREE FOR", "CORRELATED")) for step in plan), (query, plan)


@pytest.mark.trouble
def test_many_pins(path: Path) -> None:
    base = pin(1)
    pins = [base._replace(name=f"file-{number}", stamp=number) for number in range(12_000)]
    catalog = Catalog(path)
    assert len(catalog.merge(iter(pins))) == len(pins)
    assert catalog.merge(pins[:4000]) == []
    assert catalog.counts() == (12_000, 0)
    assert [record.stamp for record in catalog.pins(pins[500], 3)] == [499, 498, 497]
    digests = catalog.digests().buckets
    catalog.close()
    reopened = Catalog(path)
    assert reopened.digests().buckets == digests
    reopened.close()


def test_merge_survives_sigkill(path: Path) -> None:
    script = (
        "import os, signal, sys\n"
        "from pathlib import Path\n"
        "from p2pfs.formats.ipld.cid import CID\n"
        "from p2pfs.catalog.pins import Pin\n"
        "from p2pfs.catalog.catalog import Catalog\n"
        "catalog = Catalog(Path(sys.argv[1]))\n"
        "root = CID.parse(sys.argv[2])\n"
        "catalog.merge([Pin(root, str(n), 1, None, 1, 1, 1, n, 'node') for n in range(500)])\n"
        "catalog._db.execute('BEGIN')\n"
        "catalog._db.execute('DELETE FROM pins')\n"
        "os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    killed = subprocess.run([sys.executable, "-c", script, str(path), str(cid(1))], timeout=60, check=False)
    assert killed.returncode == -9
    catalog = Catalog(path)
    assert catalog.counts() == (500, 0)
    assert catalog.quarantined is None
    catalog.close()


def test_a_second_process_is_refused(catalog: Catalog, path: Path) -> None:
    with pytest.raises(errors.Refused, match="another process"):
        Catalog(path)


@pytest.mark.trouble
@pytest.mark.parametrize("damage", ["garbage", "header", "middle", "truncated"])
def test_damaged_file_is_quarantined_and_replaced(path: Path, damage: str) -> None:
    catalog = Catalog(path)
    catalog.merge([pin(number, f"name-{number}" * 20) for number in range(500)])
    catalog.close()
    data = bytearray(path.read_bytes())
    if damage == "garbage":
        data[:] = random.Random(1).randbytes(len(data))
    elif damage == "header":
        data[:100] = bytes(100)
    elif damage == "middle":
        data[4096:-4096] = b"\xa5" * (len(data) - 8192)
    else:
        del data[len(data) // 2 :]
    path.write_bytes(data)
    catalog = Catalog(path)
    assert catalog.is_new
    assert catalog.quarantined is not None
    assert catalog.quarantined.parent == path.parent / "quarantine"
    assert catalog.quarantined.stat().st_size == len(data)
    assert catalog.counts() == (0, 0)
    catalog.merge([pin(1)])
    catalog.close()


def test_two_damaged_files_are_both_kept(path: Path) -> None:
    for number in (1, 2):
        path.write_bytes(b"no database" * 100)
        catalog = Catalog(path)
        assert catalog.quarantined == path.parent / "quarantine" / f"catalog.sqlite.{number}"
        catalog.close()


def test_an_empty_file_is_a_new_catalog(path: Path) -> None:
    path.touch()
    catalog = Catalog(path)
    assert catalog.is_new
    assert catalog.quarantined is None
    catalog.close()


def test_a_database_of_another_program_is_left_alone(path: Path) -> None:
    other = sqlite3.connect(path)
    other.execute("CREATE TABLE mine (a)")
    other.commit()
    other.close()
    before = path.read_bytes()
    with pytest.raises(errors.Refused, match="another program"):
        Catalog(path)
    assert path.read_bytes() == before


def test_a_later_schema_is_left_alone(path: Path) -> None:
    Catalog(path).close()
    later = sqlite3.connect(path)
    later.execute("PRAGMA user_version = 3")
    later.close()
    with pytest.raises(errors.Refused, match="schema 3"):
        Catalog(path)


def test_a_full_disk_is_no_space_and_nothing_is_lost(catalog: Catalog) -> None:
    catalog.merge([pin(1)])
    pages = catalog._db.execute("PRAGMA page_count").fetchone()[0]
    catalog._db.execute(f"PRAGMA max_page_count = {pages}")
    with pytest.raises(errors.NoSpace, match="full"):
        catalog.merge([pin(number, "x" * 900) for number in range(100)])
    assert catalog.counts() == (1, 0)
    catalog._db.execute("PRAGMA max_page_count = 1000000")
    catalog.merge([pin(2)])
    assert catalog.counts() == (2, 0)


# --- the journal -------------------------------------------------------------------------------------

@pytest.fixture
def journal(path: Path) -> Path:
    return path.with_name("catalog.jsonl")


def open_catalog(path: Path, journal: Path) -> Catalog:
    """Open the catalog with its journal, as a node does."""
    catalog = Catalog(path)
    catalog.refill(journal)
    catalog.attach_journal(journal)
    return catalog


@contextlib.contextmanager
def full_disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Simulate a full disk: a write can overwrite existing bytes, and an append is cut short after one byte."""
    write = os.pwrite

    def cut(fd: int, data: bytes, offset: int) -> int:
        return write(fd, data[: max(1, os.fstat(fd).st_size - offset)], offset)

    with monkeypatch.context() as full:
        full.setattr("p2pfs.catalog.catalog_dump.os.pwrite", cut)
        yield


def readable_lines(journal: Path) -> list[Pin]:
    """Return the records of a journal that is marked as incomplete."""
    problems: list[str] = []
    pins = list(read_snapshot(journal, problems.append))
    assert len(problems) == 1 and "could not be added" in problems[0]
    return pins


def test_differences_of_partition(path: Path, journal: Path) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(number) for number in range(2000)])
    theirs = set(catalog.bucket(7)[2:])
    digests = {record_digest(record).to_bytes(16, "big") for record in theirs}
    assert digests < catalog.bucket_digests(7)
    alone = {b"a" * 16, b"b" * 16}
    records, unknown = catalog.differences(7, digests | alone)
    assert set(records) == set(catalog.bucket(7)) - theirs and len(records) == 2
    assert unknown == alone
    assert set(catalog.find_digests(7, digests | alone)) == theirs
    assert catalog.find_digests(8, digests) == []
    catalog.close()


def test_snapshot_and_appends_restore_catalog(path: Path, journal: Path) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(number, f"näme {number}", removed=number % 7 == 0) for number in range(50)])
    catalog.compact_journal()
    catalog.merge([pin(number, f"näme {number}", 5, removed=number % 3 == 0) for number in range(40, 100)])
    expected = catalog.digests()
    assert sorted(found.name for found in path.parent.glob("catalog.jsonl*")) == ["catalog.jsonl"]
    delete_database(path)  # as if the node was killed: nothing was closed
    reopened = open_catalog(path, journal)
    assert reopened.digests() == expected
    assert reopened.counts() == catalog.counts()
    assert reopened.get_meta(INCOMPLETE_KEY) is None
    reopened.close()


def test_a_record_is_in_the_journal_when_merge_returns(path: Path, journal: Path) -> None:
    catalog = open_catalog(path, journal)
    catalog.compact_journal()
    catalog.merge([pin(1)])
    assert all_lines(journal) == [pin(1)]
    catalog.merge([pin(1), pin(2), pin(1, stamp=2, removed=True)])
    assert all_lines(journal) == [pin(1), pin(2), pin(1, stamp=2, removed=True)]
    catalog.close()


def test_journal_is_reused_after_clean_stop(path: Path, journal: Path) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(number) for number in range(10)])
    catalog.close()
    inode = journal.stat().st_ino
    catalog = open_catalog(path, journal)
    catalog.compact_journal()
    assert journal.stat().st_ino == inode
    catalog.merge([pin(10)])
    catalog.close()
    assert len(all_lines(journal)) == 11


@pytest.mark.parametrize("change", ["removed", "cut", "behind"])
def test_stale_journal_is_rewritten_at_start(path: Path, journal: Path, change: str) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(number) for number in range(10)])
    catalog.close()
    if change == "removed":
        journal.unlink()
    elif change == "cut":
        journal.write_bytes(journal.read_bytes()[:-20])
    else:
        kept = journal.read_bytes()
        catalog = open_catalog(path, journal)
        catalog.merge([pin(10)])
        catalog._db.close()
        journal.write_bytes(kept)  # power was lost before the appended line reached the disk
    catalog = open_catalog(path, journal)
    catalog.compact_journal()
    assert set(all_lines(journal)) == set(all_records(catalog))
    catalog.close()


@pytest.mark.trouble
def test_mostly_obsolete_journal_is_compacted(path: Path, journal: Path) -> None:
    catalog = open_catalog(path, journal)
    catalog.compact_journal()
    longest = 0
    for stamp in range(40):
        catalog.merge([pin(number, stamp=stamp) for number in range(100)])
        catalog.compact_journal()
        longest = max(longest, len(all_lines(journal)))
    assert 1000 < longest <= 1300
    catalog.close()
    assert set(all_records(open_catalog(path, journal))) == {pin(number, stamp=39) for number in range(100)}


@pytest.mark.trouble
def test_rewrite_includes_concurrent_merges(path: Path, journal: Path) -> None:
    catalog = open_catalog(path, journal)
    catalog.compact_journal()
    for stamp in (1, 2, 3, 4):
        catalog.merge([pin(number, stamp=stamp) for number in range(2500)])
    steps = catalog.compaction_steps()
    assert (next(steps), next(steps)) == (1000, 2000)
    late = [pin(number, stamp=5) for number in (1, 2499, 9000, 9001)]
    catalog.merge(late)
    assert set(late) <= set(all_lines(journal)), "the old file is the journal until the new one is complete"
    assert [number >= 2504 for number in steps] == [True]
    assert set(late) <= set(all_lines(journal)) and len(all_lines(journal)) >= 2502
    expected = catalog.digests()
    delete_database(path)
    assert open_catalog(path, journal).digests() == expected


@pytest.mark.trouble
def test_rewrite_can_restart(path: Path, journal: Path) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(number) for number in range(1500)])
    cancelled = catalog.compaction_steps()
    next(cancelled)
    steps = catalog.compaction_steps()
    next(steps)
    assert list(cancelled) == []
    assert next(steps) == 1500 and list(steps) == []
    assert len(all_lines(journal)) == 1500
    catalog.close()
    assert sorted(found.name for found in path.parent.glob("catalog.jsonl*")) == ["catalog.jsonl"]


@pytest.mark.trouble
def test_purge_cancels_rewrite(path: Path, journal: Path) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([*(pin(number) for number in range(1500)), pin(2000, stamp=stamp_of(5), removed=True)])
    steps = catalog.compaction_steps()
    next(steps)
    assert catalog.purge(10) == 1
    assert list(steps) == []
    catalog.compact_journal()
    assert len(all_lines(journal)) == 1500 and pin(2000, stamp=stamp_of(5), removed=True) not in all_lines(journal)
    catalog.close()


def test_a_journal_that_cannot_be_written_stops_no_merge_and_catches_up(
    path: Path, journal: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(1)])
    catalog.compact_journal()
    with full_disk(monkeypatch):
        assert catalog.merge([pin(2)]) == [pin(2)]
        assert catalog.merge([pin(3)]) == [pin(3)]
    assert caplog.text.count("not current") == 1
    assert readable_lines(journal) == [pin(1)]
    catalog.merge([pin(4)])
    assert readable_lines(journal) == [pin(1), pin(4)]
    catalog.compact_journal()
    assert set(all_lines(journal)) == set(all_records(catalog)) == {pin(number) for number in (1, 2, 3, 4)}
    catalog.close()


@pytest.mark.parametrize("where", ["at a start", "while it runs"])
def test_journal_with_failed_append_is_incomplete(
    path: Path, journal: Path, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(1)])
    catalog.compact_journal()
    with full_disk(monkeypatch):
        catalog.merge([pin(2)])
    catalog.merge([pin(3)])
    if where == "at a start":
        delete_database(path)
        catalog = open_catalog(path, journal)
    else:
        delete_database(path)
        catalog.rebuild()
    assert set(all_records(catalog)) == {pin(1), pin(3)}
    assert catalog.get_meta(INCOMPLETE_KEY) == "yes"
    catalog.close()
    assert len(all_lines(journal)) == 2


def test_large_header_is_read_and_marked(
    path: Path, journal: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    notes = {f"{SYNCED_PREFIX}via.{number:0128}": "1790000000000" for number in range(8192)}
    write_snapshot(journal, [pin(1)], 1, notes)
    found: list[dict[str, str]] = []
    assert list(read_snapshot(journal, pytest.fail, found.append)) == [pin(1)]
    assert found == [notes]
    with full_disk(monkeypatch), contextlib.closing(CatalogJournal(journal, lambda: 0)) as kept:
        kept.append([pin(2)])
    assert readable_lines(journal) == [pin(1)]


def test_rewrite_makes_journal_complete(
    path: Path, journal: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    catalog = open_catalog(path, journal)
    with full_disk(monkeypatch):
        catalog.merge([pin(1)])
    catalog.compact_journal()
    delete_database(path)
    catalog = open_catalog(path, journal)
    assert all_records(catalog) == [pin(1)]
    assert catalog.get_meta(INCOMPLETE_KEY) != "yes"
    catalog.close()


def test_a_journal_that_somebody_removed_is_written_again(path: Path, journal: Path) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(1)])
    catalog.compact_journal()
    catalog.merge([pin(2)])
    journal.unlink()
    catalog.merge([pin(3)])
    catalog.compact_journal()
    assert len(all_lines(journal)) == 3
    catalog.close()


@pytest.mark.parametrize("is_removed", ["before it was opened", "meanwhile"])
def test_recreated_journal_is_incomplete(
    path: Path, journal: Path, is_removed: str
) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(1)])
    if is_removed == "before it was opened":
        catalog.close()
        journal.unlink()
        catalog = open_catalog(path, journal)
    else:
        journal.unlink()
        catalog.merge([pin(2)])
    catalog.merge([pin(3)])
    delete_database(path)
    catalog = open_catalog(path, journal)
    assert all_records(catalog) == [pin(3)]
    assert catalog.get_meta(INCOMPLETE_KEY) == "yes"
    catalog.close()


def test_journal_is_incomplete_after_failed_rewrite(
    path: Path, journal: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(1)])

    def break_down(folder: str) -> None:
        raise OSError(errno.EIO, "I/O error")

    with monkeypatch.context() as broken:
        broken.setattr("p2pfs.catalog.catalog_dump.sync_folder", break_down)
        with pytest.raises(errors.NoSpace):
            catalog.compact_journal()
    catalog.merge([pin(2)])
    assert readable_lines(journal) == [pin(1)]
    catalog.close()


def test_purged_tombstones_do_not_come_back_by_the_journal(path: Path, journal: Path) -> None:
    catalog = open_catalog(path, journal)
    gone, kept = pin(1, stamp=stamp_of(5), removed=True), pin(2, stamp=stamp_of(10), removed=True)
    catalog.merge([gone, kept, pin(3)])
    catalog.compact_journal()
    catalog.set_meta(SYNCED_PREFIX + "other", "77")
    assert catalog.purge(10) == 1
    assert catalog.merge([gone]) == []
    catalog.compact_journal()
    expected = catalog.digests()
    delete_database(path)
    reopened = open_catalog(path, journal)
    assert reopened.digests() == expected
    assert reopened.digests().purged_ms == 10
    assert reopened.get_meta(SYNCED_PREFIX + "other") == "77"
    assert reopened.counts() == (1, 1)
    assert reopened.merge([gone]) == []
    assert reopened.purge(3) == 0
    assert reopened.digests().purged_ms == 10
    assert reopened.merge([pin(3, stamp=stamp_of(5), removed=True)]) != []
    reopened.close()


def test_purge_with_fast_clock_does_not_shorten_later_tombstones(catalog: Catalog) -> None:
    catalog.merge([pin(1, stamp=stamp_of(5), removed=True)])
    assert catalog.purge(1000) == 1
    catalog.merge([pin(2, stamp=stamp_of(10)), pin(3, stamp=stamp_of(20))])
    catalog.merge([pin(2, stamp=stamp_of(11), removed=True), pin(3, stamp=stamp_of(21), removed=True)])
    assert catalog.purge(15) == 1
    assert (catalog.counts(), catalog.digests().purged_ms) == ((0, 1), 1000)


def test_a_new_database_counts_as_new_until_it_was_filled(path: Path, journal: Path) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(1), pin(2)])
    delete_database(path)
    killed_while_reading = Catalog(path)
    killed_while_reading.merge([pin(1)])
    killed_while_reading.close()
    catalog = open_catalog(path, journal)
    assert catalog.counts() == (2, 0)
    assert not catalog.is_new
    catalog.close()


@pytest.mark.trouble
def test_runtime_damage_is_repaired_from_journal(path: Path, journal: Path) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(number, f"name-{number}" * 20) for number in range(500)])
    expected = catalog.digests()
    catalog.close()
    catalog = open_catalog(path, journal)
    size = path.stat().st_size
    with path.open("r+b") as file:
        file.seek(4096)
        file.write(b"\xa5" * (size - 4096))
    catalog._db.execute("PRAGMA shrink_memory")
    with pytest.raises(errors.Corrupt):
        all_records(catalog)
    assert catalog.is_damaged
    catalog.rebuild()
    assert not catalog.is_damaged
    assert catalog.digests() == expected
    assert len(all_records(catalog)) == 500
    assert catalog.quarantined is not None
    assert catalog.get_meta(INCOMPLETE_KEY) == "no"
    catalog.merge([pin(1000)])
    catalog.compact_journal()
    assert set(all_lines(journal)) == set(all_records(catalog))
    catalog.close()


def test_failed_rebuild_marks_catalog_incomplete(
    path: Path, journal: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(number) for number in range(10)])
    before = journal.read_bytes()

    def fail(*args: object) -> int:
        raise OSError("the disk is failing")

    monkeypatch.setattr(catalog, "read_snapshot", fail)
    with pytest.raises(OSError, match="failing"):
        catalog.rebuild()
    # This catalog must not permit garbage collection, nor overwrite a journal that may be readable later.
    assert catalog.get_meta(INCOMPLETE_KEY) == "yes"
    catalog.compact_journal()
    catalog.close()
    assert journal.read_bytes() == before
    reopened = open_catalog(path, journal)
    assert reopened.counts() == (10, 0)
    reopened.close()


@pytest.mark.trouble
@pytest.mark.parametrize("step", ["to open the new one", "to note that records lack", "to end the filling"])
def test_failed_rebuild_resumes_on_next_call(
    path: Path, journal: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(number) for number in range(10)])
    catalog.compact_journal()
    for number in range(2000):  # enough to trigger a rewrite from the catalog's contents
        catalog.merge([pin(1, stamp=2 + number)])
    before = journal.read_bytes()

    def fail(*args: object) -> None:
        raise errors.NoSpace("the disk is full")

    def remember(key: str, value: str) -> None:
        fail() if (key, value) == (INCOMPLETE_KEY, "yes") else Catalog.set_meta(catalog, key, value)

    with monkeypatch.context() as full:
        if step == "to open the new one":
            full.setattr("p2pfs.catalog.catalog.open_database", fail)
        elif step == "to note that records lack":
            full.setattr(catalog, "set_meta", remember)
        else:
            full.setattr(catalog, "attach_journal", fail)
        for _ in range(2):
            with pytest.raises(errors.NoSpace):
                catalog.rebuild()
            assert catalog.is_damaged, "nobody may go on with what is here now"
    if step != "to open the new one":
        assert catalog.lacks_records()
    catalog.compact_journal()
    assert journal.read_bytes() == before
    catalog.rebuild()
    assert not catalog.is_damaged and not catalog.lacks_records()
    assert catalog.counts() == (10, 0)
    catalog.merge([pin(100)])
    catalog.compact_journal()
    assert set(all_lines(journal)) == set(all_records(catalog))
    assert [kept.name for kept in (path.parent / "quarantine").glob("*.[0-9]")] == ["catalog.sqlite.1"]
    catalog.close()


def test_interrupted_rebuild_resumes_at_start(
    path: Path, journal: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(number) for number in range(10)])
    catalog.compact_journal()

    def fail(*args: object) -> None:
        raise errors.NoSpace("the disk is full")

    with monkeypatch.context() as full:
        full.setattr(catalog, "set_meta", fail)
        with pytest.raises(errors.NoSpace):
            catalog.rebuild()
        catalog.close()
    reopened = Catalog(path)
    assert reopened.lacks_records()
    assert reopened.refill(journal) == 10
    reopened.attach_journal(journal)
    assert not reopened.lacks_records()
    reopened.close()


def test_invalid_utf8_name_is_damage(catalog: Catalog) -> None:
    catalog.merge([pin(1, "name")])
    catalog._db.execute("UPDATE pins SET name = CAST(x'ff' AS TEXT)")
    with pytest.raises(errors.Corrupt, match="UTF-8"):
        catalog.pins()
    assert catalog.is_damaged


def test_prefix_search_includes_last_name(path: Path) -> None:
    """A shell completes to the common prefix of the names returned, which must equal that of all matching names."""
    catalog = Catalog(path)
    names = ["", "a", "a*b", "a1", "a2", "a2", "a3", "ab", "a\U0010fffe", "b"]
    catalog.merge([pin(number, name) for number, name in enumerate(names)])
    catalog.merge([pin(3, "a1", stamp=2, removed=True)])
    assert catalog.names_with_prefix("a", 3) == ["a", "a*b", "a2", "a\U0010fffe"]
    assert catalog.names_with_prefix("", 100) == ["a", "a*b", "a2", "a3", "ab", "a\U0010fffe", "b"]
    assert catalog.names_with_prefix("b", 100) == ["b"]
    assert catalog.names_with_prefix("c", 100) == catalog.names_with_prefix("\udcff", 100) == []
    catalog.close()


def test_leftover_preallocation_table_is_dropped(path: Path) -> None:
    """A node was killed during preallocation and left the temporary table behind."""
    Catalog(path).close()
    db = sqlite3.connect(path)
    db.execute("CREATE TABLE room (x BLOB)")
    free = db.execute("PRAGMA freelist_count").fetchone()[0]
    db.execute("INSERT INTO room VALUES (zeroblob(?))", (free * 4096,))
    db.commit()
    assert db.execute("PRAGMA freelist_count").fetchone()[0] < RESERVE_PAGES
    db.close()
    catalog = Catalog(path)
    assert catalog._db.execute("PRAGMA freelist_count").fetchone()[0] >= RESERVE_PAGES
    assert path.with_name(path.name + ".reserve").stat().st_size == RESERVE_BYTES
    catalog.close()


def test_rebuild_without_journal_is_incomplete(path: Path, journal: Path) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(number) for number in range(10)])
    catalog.compact_journal()
    journal.unlink()
    catalog.rebuild()
    assert catalog.counts() == (10, 0), "salvaged"
    assert catalog.get_meta(INCOMPLETE_KEY) == "yes"
    catalog.close()


def test_restored_journal_completes_catalog(path: Path, journal: Path) -> None:
    catalog = open_catalog(path, journal)
    catalog.merge([pin(number) for number in range(10)])
    catalog.close()
    kept = journal.read_bytes()
    delete_database(path)
    journal.unlink()
    catalog = open_catalog(path, journal)
    catalog.set_meta(INCOMPLETE_KEY, "yes")
    catalog.close()
    # A journal that the incomplete catalog wrote itself does not make it complete.
    catalog = open_catalog(path, journal)
    assert catalog.get_meta(INCOMPLETE_KEY) == "yes"
    catalog.close()
    journal.write_bytes(kept)
    catalog = open_catalog(path, journal)
    assert catalog.counts() == (10, 0)
    assert catalog.get_meta(INCOMPLETE_KEY) == "no"
    catalog.close()
    assert len(all_lines(journal)) == 10


def test_a_last_line_that_was_cut_off_costs_that_line_only(path: Path, journal: Path) -> None:
    write_snapshot(journal, [pin(number) for number in range(10)], 10)
    journal.write_bytes(journal.read_bytes()[:-20])
    catalog = open_catalog(path, journal)
    assert catalog.counts() == (9, 0)
    assert catalog.lacks_records()
    catalog.merge([pin(20)])
    assert catalog.quarantined is None
    catalog.close()
    assert len(all_lines(journal)) == 10


def test_a_bad_line_costs_that_line_only_and_the_file_is_kept(
    path: Path, journal: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write_snapshot(journal, [pin(number) for number in range(10)], 10)
    data = journal.read_bytes().replace(b'"created"', b'"cre\x00ted"', 3)
    journal.write_bytes(data)
    catalog = open_catalog(path, journal)
    assert catalog.counts() == (7, 0)
    assert catalog.get_meta(INCOMPLETE_KEY) == "yes"
    assert "3 lines of the catalog's journal are lost" in caplog.text
    assert (path.parent / "quarantine" / "catalog.jsonl.1").read_bytes() == data
    catalog.close()
    assert len(all_lines(journal)) == 7


def test_lost_lines_reset_sync_and_purge_times(path: Path, journal: Path) -> None:
    """Otherwise members that still have these pins would treat them as removed when they reconnect."""
    write_snapshot(
        journal, [pin(number) for number in range(10)], 10, {"purged_until": "77", SYNCED_PREFIX + "other": "78"}
    )
    journal.write_bytes(journal.read_bytes().replace(b'"created"', b'"cre\x00ted"', 1))
    catalog = open_catalog(path, journal)
    assert catalog.counts() == (9, 0)
    assert (catalog.digests().purged_ms, catalog.get_meta_prefix(SYNCED_PREFIX)) == (0, {})
    assert catalog.merge([pin(1, stamp=stamp_of(5) + 1, removed=True)]) != []
    catalog.close()


@pytest.mark.parametrize("while_it_runs", [False, True])
def test_journal_above_max_records_is_kept_and_loss_recorded(
    path: Path, journal: Path, while_it_runs: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """`max_pins` was lowered, and then the database was lost."""
    catalog = open_catalog(path, journal)
    catalog.merge([pin(number) for number in range(5)])
    if while_it_runs:
        catalog.compact_journal()
        catalog.max_records = 3
        catalog.rebuild()
    else:
        catalog.close()
        delete_database(path)
        catalog = Catalog(path)
        catalog.max_records = 3
        catalog.refill(journal)
        catalog.attach_journal(journal)
    assert catalog.counts() == (3, 0)
    assert catalog.lacks_records(), "or the blocks of the other two would be collected"
    assert "2 lines of the catalog's journal are lost" in caplog.text
    assert len(all_lines(path.parent / "quarantine" / "catalog.jsonl.1")) == 5
    catalog.close()


def test_read_error_loses_rest_of_journal(
    path: Path, journal: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_snapshot(journal, [pin(number) for number in range(10)], 10)

    class Failing(io.BytesIO):
        left = 8

        def readline(self, size: int | None = -1) -> bytes:
            self.left -= 1
            if self.left < 0:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            return super().readline(size)

    def failing(fd: int, mode: str) -> Failing:
        os.close(fd)
        return Failing(journal.read_bytes())

    with monkeypatch.context() as broken:
        broken.setattr("p2pfs.catalog.catalog_dump.open", failing, raising=False)
        catalog = open_catalog(path, journal)
    assert catalog.counts() == (7, 0)
    assert catalog.lacks_records()
    assert (path.parent / "quarantine" / "catalog.jsonl.1").exists()
    catalog.close()


def test_a_snapshot_of_the_first_release_is_read(path: Path, journal: Path) -> None:
    lines = [b'{"format": "p2pfs-catalog", "records": 2, "version": 1}', pin(1).to_bytes(), pin(2).to_bytes()]
    journal.write_bytes(b"\n".join(lines) + b"\n")
    catalog = open_catalog(path, journal)
    assert catalog.counts() == (2, 0)
    catalog.close()


def test_no_snapshot_is_not_found(tmp_path: Path) -> None:
    with pytest.raises(errors.NotFound):
        all_lines(tmp_path / "none")


@given(st.binary(max_size=300), st.booleans())
@settings(max_examples=60)
def test_any_file_is_a_snapshot_or_malformed(
    tmp_path_factory: pytest.TempPathFactory, data: bytes, headed: bool
) -> None:
    snapshot = tmp_path_factory.getbasetemp() / "fuzz.jsonl"
    header = b'{"format": "p2pfs-catalog", "records": 2, "version": 2}\n'
    snapshot.write_bytes((header if headed else b"") + data)
    problems: list[str] = []
    if headed:
        assert list(read_snapshot(snapshot, problems.append)) == []
        assert len(problems) == data.count(b"\n")
    else:
        with pytest.raises(errors.Malformed):
            list(read_snapshot(snapshot, problems.append))


@pytest.mark.parametrize("header", [
    '{"format": "p2pfs-catalog", "records": 0, "version": 3}', '{"format": "p2pfs-catalog"}', "[]", "[" * 10_000,
])
def test_a_bad_header_is_malformed(tmp_path: Path, header: str) -> None:
    snapshot = tmp_path / "catalog.jsonl"
    snapshot.write_text(header + "\n")
    with pytest.raises(errors.Malformed):
        all_lines(snapshot)


@pytest.mark.trouble
@pytest.mark.parametrize("is_removed", [False, True])
def test_a_flipped_byte_hides_no_pin(
    path: Path, journal: Path, is_removed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfs.catalog.catalog.MAX_CHECKED_AT_START", 0)
    catalog = open_catalog(path, journal)
    one = pin(1000, "this one", stamp=7, removed=is_removed)
    catalog.merge([one, *(pin(number, f"name-{number}", removed=not number % 3) for number in range(600))])
    assert sum(catalog.check()) == 601
    catalog.close()
    content = path.read_bytes()
    found = 0
    for match in re.finditer(b"this one", content):  # in the table, and in each index that contains the name
        with path.open("r+b") as file:
            file.seek(match.start())
            file.write(b"T")
        catalog = open_catalog(path, journal)
        with contextlib.suppress(errors.Corrupt):
            list(catalog.check())
        if catalog.is_damaged:
            catalog.rebuild()
        found += catalog.quarantined is not None
        assert catalog.record(one.key) == one
        assert one in (catalog.removed_since(0) if is_removed else catalog.pins())
        assert one in catalog.bucket(partition_of(one.key))
        assert is_removed or catalog.find_name(one.name) == catalog.find_sha256(str(one.sha256)) == one
        catalog.close()
        path.write_bytes(content)
    assert found == (4 if is_removed else 5)


def test_crash_during_quarantine_keeps_newest_pins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    catalog = open_catalog(tmp_path / "catalog.sqlite", tmp_path / "catalog.jsonl")
    catalog.merge([pin(1)])
    catalog._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    catalog.merge([pin(2)])
    cut_off = tmp_path / "cut off"
    cut_off.mkdir()
    for file in tmp_path.glob("catalog.*"):
        shutil.copy(file, cut_off)
    catalog.close()
    move, moved = os.replace, list[object]()

    def move_one(source: Path, target: Path) -> None:
        if moved:
            raise KeyboardInterrupt
        moved.append(move(source, target))

    monkeypatch.setattr(os, "replace", move_one)
    with pytest.raises(KeyboardInterrupt):
        quarantine(cut_off / "catalog.sqlite")
    monkeypatch.undo()
    catalog = Catalog(cut_off / "catalog.sqlite")
    catalog.refill(cut_off / "catalog.jsonl")
    assert set(all_records(catalog)) == {pin(1), pin(2)}
    catalog.close()


def test_a_disk_that_becomes_read_only_leaves_the_journal_as_it_was(
    path: Path, journal: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    catalog = open_catalog(path, journal)
    catalog.merge([pin(number) for number in range(9)])
    before = journal.read_bytes()
    steps = catalog.compaction_steps()
    next(steps)
    for name in ("replace", "unlink"):
        monkeypatch.setattr(os, name, refuse)
    with pytest.raises(errors.NoSpace, match="Read-only"):
        list(steps)
    assert journal.read_bytes() == before


def test_the_file_shrinks_after_a_purge_and_keeps_its_reserve(catalog, path):
    catalog.merge([pin(it)._replace(name="x" * 700, removed=it % 10 > 0, stamp=1) for it in range(2000)])
    before = path.stat().st_size
    assert catalog.purge(1000) == 1800
    while catalog.shrink():
        pass
    assert path.stat().st_size < before / 2 and len(all_records(catalog)) == 200
    assert catalog._db.execute("PRAGMA freelist_count").fetchone()[0] >= RESERVE_PAGES
