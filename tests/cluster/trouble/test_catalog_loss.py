"""Nodes that lose their catalog rebuild it from their peers or from the journal, without losing pins."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, wait_until


def store(node: Node, folder: Path, name: str) -> Path:
    """Create and store a small file with this name."""
    path = folder / name
    path.write_bytes(random.randbytes(100_000))
    node.cli("store", str(path))
    return path


def names(node: Node) -> set[str]:
    return {row["name"] for row in node.json("ls")}


def remove(database: Path) -> None:
    for part in database.parent.glob(database.name + "*"):
        part.unlink()


def corrupt(database: Path) -> None:
    """Overwrite all pages but the first and last with garbage, and delete the log that could repair them."""
    for log in database.parent.glob(database.name + "-*"):
        log.unlink()
    size = max(database.stat().st_size, 8 * 4096)
    with database.open("r+b") as file:
        file.seek(4096)
        file.write(random.Random(1).randbytes(size - 2 * 4096))


@pytest.mark.parametrize("harm", [remove, corrupt])
def test_one_of_three_nodes_loses_its_catalog(cluster: Cluster, tmp_path: Path, harm: Callable[[Path], None]) -> None:
    a, b, c = cluster
    path = store(a, tmp_path, f"{harm.__name__}.bin")
    wait_until(lambda: path.name in names(c), 60, "all know the pin")
    known = names(c)
    assert c.stop() == 0
    store(b, tmp_path, f"{harm.__name__}-meanwhile.bin")
    harm(c.data_dir / "catalog.sqlite")
    (c.data_dir / "catalog.jsonl").unlink()
    c.start()
    wait_until(lambda: names(c) == known | {f"{harm.__name__}-meanwhile.bin"}, 60, "the others told it")
    c.cli("get", path.name, "-o", str(tmp_path / "back"))
    assert (tmp_path / "back").read_bytes() == path.read_bytes()
    assert list((c.data_dir / "quarantine").glob("catalog.sqlite.*")) or harm is remove
    cluster.wait_alive()


@pytest.mark.parametrize("harm", [remove, corrupt])
def test_a_cluster_of_one_loses_its_catalog_right_after_a_store(tmp_path: Path, harm: Callable[[Path], None]) -> None:
    with Cluster(tmp_path, 1) as alone:
        (node,) = alone
        old = store(node, tmp_path, "old.bin")
        gone = store(node, tmp_path, "gone.bin")
        node.cli("rm", "gone.bin")
        new = store(node, tmp_path, "new.bin")
        node.kill()
        harm(node.data_dir / "catalog.sqlite")
        node.start()
        assert names(node) == {"old.bin", "new.bin"}
        for path in (old, new):
            node.cli("get", path.name, "-o", str(tmp_path / "back"), "--force")
            assert (tmp_path / "back").read_bytes() == path.read_bytes()
        node.cli("restore", "gone.bin")
        node.cli("get", "gone.bin", "-o", str(tmp_path / "back"), "--force")
        assert (tmp_path / "back").read_bytes() == gone.read_bytes()


def test_restore_on_another_node(cluster: Cluster, tmp_path: Path) -> None:
    a, b, c = cluster
    path = store(a, tmp_path, "wanted.bin")
    (row,) = [row for row in a.json("ls") if row["name"] == "wanted.bin"]
    for ref in ("wanted.bin", row["cid"], f"sha256:{row['sha256']}"):
        a.cli("rm", ref)
        wait_until(lambda: "wanted.bin" not in names(b), 60, "the tombstone is there")
        (restored,) = b.json("restore", ref)
        assert (restored["cid"], restored["name"]) == (row["cid"], "wanted.bin")
        wait_until(lambda: "wanted.bin" in names(c), 60, "it is known again")
    (again,) = b.json("restore", "wanted.bin")
    assert again == restored | {"was_removed": False}
    (now,) = [row for row in c.json("ls") if row["name"] == "wanted.bin"]
    assert now == row
    c.cli("get", "wanted.bin", "-o", str(tmp_path / "back"))
    assert (tmp_path / "back").read_bytes() == path.read_bytes()
    missing = b.cli("restore", "never-stored.bin", check=False)
    assert missing.returncode == 3


def test_scrub_repairs_both_files_of_a_running_node(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as alone:
        (node,) = alone
        store(node, tmp_path, "wanted.bin")
        node.stop()  # so that the record is in the database, and not only in its log
        node.start()
        node.cli("audit", "--wait")
        database, journal = node.data_dir / "catalog.sqlite", node.data_dir / "catalog.jsonl"
        for path in (database, journal):
            with path.open("r+b") as file:
                file.seek(file.read().index(b"wanted.bin"))
                file.write(b"v")
            node.cli("scrub", "--wait")
            assert (node.data_dir / "quarantine" / "catalog.sqlite.1").exists()
            wait_until(lambda: b"vanted" not in journal.read_bytes(), 60, "the journal is written anew")
            assert names(node) == {"wanted.bin"}
        assert node.status()["verdict"] == "healthy"
