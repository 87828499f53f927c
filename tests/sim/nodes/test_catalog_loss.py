"""Nodes that lose their catalog rebuild it from their peers or from the journal, without losing pins."""

import hashlib
import random

import pytest

from devtools.sim.cluster import HOUR_S, pass_time, until
from p2pfs import errors
from tests.sim.nodes.clusters import leaves, names, read, start, store, verdict


def harm(machine, how):
    """To corrupt the database, overwrite all pages but the first and last, and delete the log that could repair it."""
    database = machine.system.path / "catalog.sqlite"
    for part in database.parent.glob("catalog.sqlite*" if how == "remove" else "catalog.sqlite-*"):
        part.unlink()
    if how == "corrupt":
        with database.open("r+b") as file:
            file.seek(4096)
            file.write(random.randbytes(max(database.stat().st_size, 8 * 4096) - 2 * 4096))


@pytest.mark.parametrize("how", ["remove", "corrupt"])
def test_one_of_three_nodes_loses_its_catalog(folder, how):
    a, b, c = start(folder, [0, 0, 0])
    store(a, content := leaves(1))
    until(lambda: names(c), "all know the pin")
    c.stop()
    store(b, leaves(1), "meanwhile")
    harm(c, how)
    (c.system.path / "catalog.jsonl").unlink()
    c.start()
    until(lambda: names(c) == {"file", "meanwhile"}, "the others have told it")
    assert read(c, "file") == content
    assert how == "remove" or list(c.system.path.glob("quarantine/catalog.sqlite.*"))


@pytest.mark.parametrize("how", ["remove", "corrupt"])
def test_a_cluster_of_one_loses_its_catalog_right_after_a_store(folder, how):
    (a,), files = start(folder, [0]), {name: leaves(1) for name in ("old", "gone", "new")}
    store(a, files["old"], "old")
    store(a, files["gone"], "gone")
    a.ask("remove", "gone")
    store(a, files["new"], "new")
    a.crash()
    harm(a, how)
    a.start()
    assert names(a) == {"old", "new"}
    a.ask("restore", "gone")
    assert all(read(a, name) == content for name, content in files.items())


def test_restore_on_another_node(folder):
    a, b, c = start(folder, [0, 0, 0])
    store(a, content := leaves(1))
    (row,) = a.ask("pins")
    for ref in ("file", str(row.cid), f"sha256:{hashlib.sha256(content).hexdigest()}"):
        a.ask("remove", ref)
        until(lambda: not names(b), "the tombstone is there")
        (restored,) = b.ask("restore", ref)
        assert restored == (row.cid, "file", True)
        until(lambda: names(a) and names(c), "it is known again")
    (again,) = b.ask("restore", "file")
    assert again == restored._replace(was_removed=False)
    assert c.ask("pins") == [row] and read(c, "file") == content
    with pytest.raises(errors.NotFound):
        b.ask("restore", "never-stored")


def test_scrub_repairs_both_files_of_a_running_node(folder):
    (a,) = start(folder, [0])
    store(a, leaves(1), "wanted.bin")
    a.stop()  # so that the record is in the database, and not only in its log
    a.start()
    a.ask("audit", wait=True)
    database, journal = a.system.path / "catalog.sqlite", a.system.path / "catalog.jsonl"
    for path in (database, journal):
        with path.open("r+b") as file:
            file.seek(file.read().index(b"wanted.bin"))
            file.write(b"v")
        a.ask("scrub", wait=True)
        assert (a.system.path / "quarantine" / "catalog.sqlite.1").exists()
        until(lambda: b"vanted" not in journal.read_bytes(), "the journal is written anew")
        assert names(a) == {"wanted.bin"}
        pass_time(HOUR_S)  # a rebuilt database also has the journal written anew
    assert verdict(a) == "healthy"
