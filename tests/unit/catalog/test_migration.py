"""A catalog of schema 1, whose key was a name and a CID, opens with all its records."""

import contextlib
import sqlite3

import pytest

from p2pfs import errors
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import partition_of, record_digest
from p2pfs.catalog.schema import APPLICATION_ID
from tests.unit.catalog.catalog_records import all_records, pin

FIRST_COLUMNS = ("cid", "name", "size", "sha256", "replicas", "blocks", "created", "stamp", "origin", "removed")
PLAIN = [pin(1, "a", 5, created=9), pin(2, "a", 6, created=8), pin(3, "a", 7, removed=True), pin(1, "", 8)]
LATER = [pin(4, "b", 9, expires=10**13), pin(5, "b", 10, notes=PinNotes(False, sequence=3))]


def write_schema_1(path, records, optional=()):
    """The first release had no optional columns, and no table `meta`."""
    columns = [*FIRST_COLUMNS, "bucket", "digest", *optional]
    with contextlib.closing(sqlite3.connect(path)) as db, db:
        db.execute(f"CREATE TABLE pins ({', '.join(columns)}, PRIMARY KEY (cid, name)) WITHOUT ROWID")
        db.execute("CREATE INDEX pins_by_bucket ON pins (bucket, digest)")
        db.execute("CREATE INDEX pins_by_name ON pins (name, stamp DESC) WHERE NOT removed")
        db.execute(f"PRAGMA application_id = {APPLICATION_ID}")
        db.execute("PRAGMA user_version = 1")
        for record in records:
            row = record._asdict() | {
                "cid": record.cid.encode(), "notes": record.notes and str(record.notes),
                "bucket": partition_of(record.key), "digest": record_digest(record).to_bytes(16),
            }
            db.execute(f"INSERT INTO pins VALUES (:{', :'.join(columns)})", row)


@pytest.mark.parametrize(("records", "optional"), [(PLAIN, ()), (PLAIN + LATER, ("expires", "coding", "notes"))])
def test_every_record_stays_as_it_was(tmp_path, records, optional):
    write_schema_1(tmp_path / "former", records, optional)
    migrated, new = Catalog(tmp_path / "former"), Catalog(tmp_path / "new")
    with contextlib.closing(migrated), contextlib.closing(new):
        new.merge(records)
        assert not migrated.quarantined and not migrated.is_new
        assert set(all_records(migrated)) == set(records)
        assert migrated.digests() == new.digests(), "members of 0.10.0 compute the same"
        assert migrated.named("a", None, 9) == [PLAIN[1], PLAIN[0]], "the stamps had the order"
        assert migrated.newest_stamp() == records[-1].stamp
        assert list(migrated.check())


def test_a_damaged_record_is_not_left_out_silently(tmp_path):
    write_schema_1(tmp_path / "former", PLAIN)
    with contextlib.closing(sqlite3.connect(tmp_path / "former")) as db, db:
        db.execute("UPDATE pins SET size = 11 WHERE stamp = 5")
    with contextlib.closing(Catalog(tmp_path / "former")) as catalog:
        assert catalog.quarantined


def test_a_migration_that_fails_leaves_the_file_as_it_was(tmp_path, monkeypatch):
    write_schema_1(tmp_path / "former", PLAIN)
    monkeypatch.setattr("p2pfs.catalog.schema._REST", "CREATE NONSENSE")
    with pytest.raises(errors.InternalError):
        Catalog(tmp_path / "former")
    monkeypatch.undo()
    with contextlib.closing(Catalog(tmp_path / "former")) as catalog:
        assert not catalog.quarantined and set(all_records(catalog)) == set(PLAIN)
