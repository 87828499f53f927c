"""Tests catalog damage. One damaged or stale file changes no query result, and two mark the catalog as incomplete."""

import contextlib
import random
import re
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import ANY

import pytest

from p2pfs import errors
from p2pfs.catalog.catalog import ACCEPT_LOSS, INCOMPLETE_KEY, SYNCED_PREFIX, Catalog
from p2pfs.catalog.catalog_dump import read_snapshot
from p2pfs.catalog.pins import Pin
from p2pfs.cluster.hlc import stamp_of
from tests.unit.catalog.catalog_records import all_lines, all_records, delete_database, pin

PINS = [
    *(pin(number, f"name-{number % 5}", stamp_of(1000 + number), removed=not number % 4) for number in range(10)),
    pin(10, "expires", stamp_of(2000), expires=10**13),
]
META = {f"{SYNCED_PREFIX}other": "1790000000000"}
LATER = pin(11, "later", stamp_of(3000))


class CatalogFiles:
    """A closed catalog with PINS and NOTES."""

    def __init__(self, folder: Path) -> None:
        self.database, self.journal = folder / "catalog.sqlite", folder / "catalog.jsonl"
        with self.opened() as catalog:
            catalog.update_meta(META)
            catalog.merge(PINS)
        with self.opened() as catalog:
            self.query_results = query_results(catalog)
        self.saved = {path: path.read_bytes() for path in (self.database, self.journal)}

    @contextlib.contextmanager
    def opened(self) -> Iterator[Catalog]:
        """Open the catalog with its journal, as a node does."""
        with contextlib.closing(Catalog(self.database)) as catalog:
            catalog.refill(self.journal)
            catalog.attach_journal(self.journal)
            yield catalog

    def restore(self, *paths: Path) -> None:
        for path in paths or self.saved:
            path.write_bytes(self.saved[path])

    def flip(self, path: Path, bit: int) -> None:
        with path.open("r+b") as file:
            file.seek(bit // 8)
            file.write(bytes([self.saved[path][bit // 8] ^ 1 << bit % 8]))

    def live_bits(self) -> list[int]:
        """Return the bit offsets of the database's b-tree pages, except free space (sqlite.org/fileformat.html)."""
        data, found = self.saved[self.database], list[int]()
        for page in range(0, len(data), 4096):
            head = page or 100
            if data[head] in (10, 13):
                cells, content = int.from_bytes(data[head + 3 : head + 5]), int.from_bytes(data[head + 5 : head + 7])
                found += [*range(8 * page, 8 * (head + 8 + 2 * cells)), *range(8 * (page + content), 8 * (page + 4096))]
        return found


@pytest.fixture
def files(tmp_path: Path) -> CatalogFiles:
    return CatalogFiles(tmp_path)


def query_results(catalog: Catalog) -> list[object]:
    return [
        catalog.pins(), catalog.removed_since(0), catalog.list_names(None, 100), catalog.names_with_prefix("", 100),
        catalog.newest_stamp(), catalog.digests(), catalog.counts(), catalog.get_meta_prefix(SYNCED_PREFIX),
        catalog.lacks_records(), all_records(catalog),
        [(catalog.find_name(it.name), catalog.find_cid(it.cid), catalog.find_sha256(str(it.sha256))) for it in PINS],
    ]


@pytest.mark.trouble
@pytest.mark.parametrize("count", [20, pytest.param(500, marks=pytest.mark.slow)])
def test_a_flipped_bit_in_the_database_changes_no_answer(files: CatalogFiles, count: int) -> None:
    repaired = 0
    for bit in random.Random(count).sample(files.live_bits(), count):
        delete_database(files.database)
        files.restore()
        files.flip(files.database, bit)
        try:
            with files.opened() as catalog:
                assert query_results(catalog) == files.query_results, bit
                repaired += catalog.quarantined is not None
        except errors.P2pfsError:
            assert bit < 8 * 100, "only the file's header can make it look like another program's"
    assert repaired > count // 2


@pytest.mark.trouble
@pytest.mark.parametrize("change", [
    "size = 11", "name = 'name-x'", "cid = substr(cid, 1, 35) || x'00'", "removed = 1", "stamp = stamp + 1",
    "expires = 5", "replicas = 1", "sha256 = CAST(sha256 AS BLOB)", "digest = zeroblob(16)",
])
def test_a_record_that_changes_while_the_node_runs_is_not_returned(files: CatalogFiles, change: str) -> None:
    with files.opened() as catalog:
        catalog._db.execute(f"UPDATE pins SET {change} WHERE stamp = ?", (PINS[9].stamp,))
        for read in (all_records, lambda it: list(it.check())):
            with pytest.raises(errors.Corrupt):
                read(catalog)
        assert catalog.is_damaged
        catalog.rebuild()
        assert query_results(catalog) == files.query_results


def test_a_flipped_removed_flag_of_a_pin_that_expires_is_noticed(files: CatalogFiles) -> None:
    """The digest omits this flag. In an SQLite record header, serial type 8 is the integer 0 and 9 is 1."""
    key = re.escape(PINS[10].cid.encode() + b"expires")
    found = re.search(rb"\x08.{7}(?=%s\x0a)" % key, files.saved[files.database], re.DOTALL)
    assert found
    files.flip(files.database, 8 * found.start())
    with files.opened() as catalog:
        assert catalog.quarantined and query_results(catalog) == files.query_results


@pytest.mark.trouble
@pytest.mark.parametrize("where", [b"compared.other", b"1790000000000"])
def test_damaged_metadata_is_not_returned(files: CatalogFiles, where: bytes) -> None:
    offsets = [found.start() for found in re.finditer(where, files.saved[files.database])]
    assert len(offsets) == 2
    for at in offsets:
        files.restore()
        files.flip(files.database, 8 * at)
        with files.opened() as catalog:
            assert catalog.quarantined and query_results(catalog) == files.query_results


def test_metadata_from_older_version_is_not_damage(files: CatalogFiles) -> None:
    with contextlib.closing(sqlite3.connect(files.database)) as older, older:
        older.execute("INSERT OR REPLACE INTO meta VALUES ('journal', '1 2 3')")
        older.execute("DELETE FROM meta WHERE key GLOB 'compared.*'")
    with files.opened() as catalog:
        assert (catalog.quarantined, catalog.get_meta_prefix("")) == (None, {"journal": "1 2 3", "newest_stamp": ANY})


@pytest.mark.trouble
def test_no_flipped_bit_in_the_journal_yields_a_wrong_record_or_hides_one(files: CatalogFiles) -> None:
    expected = all_lines(files.journal)
    data = files.saved[files.journal]
    second = data.index(b"\n", data.index(b"\n") + 1) + 1
    for bit in [*range(8 * second), *range(8 * (len(data) - 30), 8 * len(data))]:
        files.flip(files.journal, bit)
        problems: list[str] = []
        meta: dict[str, str] = {}
        with contextlib.suppress(errors.Malformed):
            found = list(read_snapshot(files.journal, problems.append, meta.update))
            assert set(found) <= set(expected) and meta.items() <= META.items(), bit
            assert problems or (found, meta) == (expected, META), bit
        with files.journal.open("r+b") as file:
            file.write(data)


@pytest.mark.parametrize("where", [b"1790000000000", b"name-3", b"state"])
def test_check_triggers_rewrite_of_damaged_journal(files: CatalogFiles, where: bytes) -> None:
    with files.opened() as catalog:
        files.flip(files.journal, 8 * files.saved[files.journal].index(where))
        list(catalog.check())
        catalog.compact_journal()
        assert files.journal.read_bytes() == files.saved[files.journal]


@pytest.mark.trouble
@pytest.mark.parametrize("older", ["database", "journal"])
def test_an_older_copy_of_one_file_loses_nothing(files: CatalogFiles, older: str) -> None:
    with files.opened() as catalog:
        catalog.merge([LATER, PINS[1]._replace(removed=True, stamp=stamp_of(3001))])
        newer = query_results(catalog)
    files.restore(getattr(files, older))
    with files.opened() as catalog:
        assert query_results(catalog) == newer
    delete_database(files.database)
    with files.opened() as catalog:
        assert query_results(catalog) == newer


def test_an_older_journal_does_not_bring_back_a_pin_whose_tombstone_is_gone(files: CatalogFiles) -> None:
    with files.opened() as catalog:
        catalog.merge([PINS[1]._replace(removed=True, stamp=stamp_of(3001))])
        catalog.purge(4000)
        newer = query_results(catalog)
    files.restore(files.journal)
    with files.opened() as catalog:
        assert query_results(catalog) == newer


def test_equal_files_are_not_merged_at_a_start_after_a_crash(
    files: CatalogFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    with files.opened() as catalog:
        catalog.merge([LATER])
        catalog.is_damaged = True  # so that closing writes nothing
    monkeypatch.setattr(Catalog, "read_snapshot", lambda *_: pytest.fail("it takes a minute for a million pins"))
    with files.opened() as catalog:
        assert catalog.record(LATER.key) == LATER


def test_a_damaged_database_beside_an_older_journal_is_salvaged(files: CatalogFiles) -> None:
    with files.opened() as catalog:
        catalog.merge([LATER])
        catalog._db.execute("UPDATE pins SET size = 11 WHERE name = 'expires'")
    files.restore(files.journal)
    with files.opened() as catalog:
        assert set(all_records(catalog)) == {*PINS, LATER}
        assert catalog.lacks_records()


def test_old_database_with_damaged_journal_is_incomplete(files: CatalogFiles) -> None:
    with files.opened() as catalog:
        catalog.merge([LATER, pin(12, "damaged")])
    files.restore(files.database)
    files.journal.write_bytes(files.journal.read_bytes().replace(b"damaged", b"eamaged"))
    with files.opened() as catalog:
        assert set(all_records(catalog)) == {*PINS, LATER}
        assert catalog.lacks_records()


def test_a_loss_is_remembered_until_the_operator_accepts_it(files: CatalogFiles) -> None:
    files.journal.write_bytes(b"".join(files.saved[files.journal].splitlines(keepends=True)[:-1]))
    for _ in range(2):  # the second round loads a journal that the incomplete catalog wrote
        delete_database(files.database)
        with files.opened() as catalog:
            assert catalog.lacks_records()
    marker = files.database.with_name(ACCEPT_LOSS)
    marker.touch()
    with files.opened() as catalog:
        assert not catalog.lacks_records() and not marker.exists()
    delete_database(files.database)
    with files.opened() as catalog:
        assert catalog.get_meta(INCOMPLETE_KEY) != "yes"


def test_a_pin_that_a_person_adds_to_the_journal_needs_no_checksum(files: CatalogFiles) -> None:
    files.journal.write_bytes(files.saved[files.journal] + Pin.to_bytes(LATER) + b"\n")
    with files.opened() as catalog:
        assert catalog.record(LATER.key) == LATER and not catalog.lacks_records()


def test_a_syntax_error_is_not_a_full_disk(files: CatalogFiles, monkeypatch: pytest.MonkeyPatch) -> None:
    with files.opened() as catalog:
        with pytest.raises(errors.InternalError, match="syntax error"):
            catalog._select("FROM")
        assert not catalog.is_damaged
    monkeypatch.setattr("p2pfs.catalog.schema._REST", "CREATE NONSENSE")
    with pytest.raises(errors.InternalError, match="syntax error"):
        Catalog(files.database.with_name("new.sqlite"))
