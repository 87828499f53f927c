"""Garbage collection on real nodes: what it deletes, what a dry run reports, and each condition that pauses it."""

from __future__ import annotations

import hashlib
import json
import os
import random
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness import disk_census
from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client
from p2pfs.core.ipld import car
from p2pfs.core.ipld.cid import CID, DAG_PB
from p2pfs.core.ipld.multihash import Multihash, digest_of

KIB = 1024
HOUR_S = 3600
GRACE_S = 24 * HOUR_S
"""The grace period, unless a test overrides it."""
OPTIONS = {
    "cluster__replicas": "2", "cluster__write_quorum": "2", "storage__chunker": "fixed-256KiB",
    "repair__sync_interval": "200ms", "repair__out_after": "1h",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A shared cluster of three nodes with two replicas and a day of grace. Each test must leave all nodes running."""
    with Cluster(tmp_path_factory.mktemp("collection"), 3, **OPTIONS) as nodes:
        yield nodes


def store(node: Node, folder: Path, name: str, size: int = 700 * KIB) -> Path:
    """Create and store a file with this name, of three leaves by default."""
    path = folder / name
    path.write_bytes(random.randbytes(size))
    node.cli("store", str(path))
    return path


def disk(node: Node) -> dict[Multihash, Path]:
    return disk_census.DiskCensus().disk(node.data_dir).blocks


def plant_garbage(node: Node, count: int) -> dict[str, int]:
    """Add unpinned blocks twice as old as the grace period, as failed stores leave. Returns their sizes by name."""
    planted = {}
    for number in range(count):
        data = random.randbytes(1000 + number)
        name = hashlib.sha256(data).hexdigest()
        path = node.data_dir / "blocks" / name[:3] / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(data)
        path.chmod(0o444)
        make_old(path)
        planted[name] = len(data)
    return planted


def make_old(*paths: Path) -> None:
    then = time.time() - 2 * GRACE_S
    for path in paths:
        os.utime(path, (then, then))


def remaining_garbage(node: Node, planted: dict[str, int]) -> set[str]:
    return {path.name for path in disk(node).values()} & planted.keys()


def gc(node: Node, *options: str) -> tuple[int, dict[str, Any]]:
    """Run `gc`, and return its exit code and report."""
    done = node.cli("--json", "gc", *options, check=False)
    report: dict[str, Any] = json.loads(done.stdout)
    return done.returncode, report


def wait_first_audit(cluster: Cluster) -> None:
    """Wait until every node has finished the audit pass that it runs at startup."""
    for node in cluster:
        with Client(str(node.control)) as client:
            wait_until(lambda client=client: client.status().audit.last_end is not None, 60, "the first audit")


def assert_equal(node: Node, path: Path) -> None:
    back = path.with_name(f"{path.name}.back")
    node.cli("get", path.name, "-o", str(back), "--force")
    assert back.read_bytes() == path.read_bytes()


def test_removed_pin_is_restorable_during_grace(cluster: Cluster, tmp_path: Path) -> None:
    a, b, c = cluster
    path = store(a, tmp_path, "kept")
    before = [disk(node) for node in cluster]
    for blocks in before:
        make_old(*blocks.values())  # so that only the tombstone protects the blocks, and not their age
    a.cli("rm", "kept")
    for node in cluster:
        code, report = gc(node)
        assert (code, report["collected_blocks"], report["held_up"]) == (0, 0, "")
        assert report["waiting_blocks"] >= 1
    assert [disk(node).keys() for node in cluster] == [blocks.keys() for blocks in before]
    b.cli("restore", "kept")
    assert_equal(c, path)


def test_dry_run_predicts_the_next_gc(cluster: Cluster, tmp_path: Path) -> None:
    a = cluster[0]
    path = store(a, tmp_path, "beside")
    wait_first_audit(cluster)
    planted = plant_garbage(a, 5)
    before = disk(a).keys()
    dry = gc(a, "--dry-run")
    assert dry == gc(a, "--dry-run")
    assert disk(a).keys() == before
    code, report = gc(a)
    assert (code, report) == (0, {**dry[1], "dry_run": False})
    assert (report["collected_blocks"], report["collected_bytes"], report["held_up"]) == (5, sum(planted.values()), "")
    assert not remaining_garbage(a, planted)
    assert len(disk(a)) == len(before) - 5
    assert gc(a)[1]["collected_blocks"] == 0
    assert_equal(a, path)


def test_lost_branch_pauses_gc_everywhere(cluster: Cluster, tmp_path: Path) -> None:
    a, b, c = cluster
    broken, whole = store(a, tmp_path, "broken"), store(b, tmp_path, "whole")
    cid = CID.parse(a.json("stat", "broken")[0]["cid"])
    for node in cluster:
        # Stopping the node also drops its cached copy of the branch.
        assert node.stop() == 0
        (node.data_dir / "blocks" / digest_of(cid.multihash).hex()[:3] / digest_of(cid.multihash).hex()).unlink()
        make_old(*disk(node).values())
    for node in cluster:
        node.start()
    cluster.wait_alive()
    wait_first_audit(cluster)
    planted = plant_garbage(a, 2)
    before = [disk(node).keys() for node in cluster]
    for node in cluster:
        code, report = gc(node)
        assert (code, report["collected_blocks"]) == (1, 0)
        assert str(cid) in report["held_up"]
        assert gc(node, "--dry-run")[0] == 0
    # nothing was deleted, not even the leaves below the lost branch
    assert [disk(node).keys() for node in cluster] == before
    assert str(cid) in a.json("status", check=False)[0]["audit"]["unreadable"]
    assert_equal(c, whole)
    receipt = c.json("store", str(broken))[0]
    assert receipt["new_blocks"] == 1
    assert gc(a)[0] == 0
    assert not remaining_garbage(a, planted)
    assert_equal(b, broken)


def test_dead_member_pauses_gc_until_forgotten(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, **OPTIONS) as cluster:
        a, b, c = cluster
        path = store(a, tmp_path, "held")
        wait_first_audit(cluster)
        planted = plant_garbage(a, 3)
        c.kill()
        code, report = gc(a)  # the failure has not been detected yet
        assert (code, report["collected_blocks"]) == (1, 0)
        assert "node-c" in report["held_up"]
        wait_until(lambda: a.states()["node-c"] == "dead", 60, "it counts as dead")
        done = a.cli("gc", check=False)
        assert done.returncode == 1
        assert "node-c" in done.stderr and "forget" in done.stderr
        assert remaining_garbage(a, planted) == planted.keys()
        assert any("node-c" in reason for reason in a.json("status", check=False)[0]["reasons"])
        b.cli("forget", "node-c")
        wait_until(lambda: gc(a)[0] == 0, 60, "nothing holds it up")
        assert not remaining_garbage(a, planted)
        assert_equal(b, path)


def test_full_catalog_pauses_gc_everywhere(tmp_path: Path) -> None:
    options = {**OPTIONS, "cluster__replicas": "3", "storage__gc_grace": "1s"}
    nodes = Cluster(tmp_path, 3, **options)
    nodes.nodes[2].options["storage.max_pins"] = "1"
    with nodes as cluster:
        a, _, c = cluster
        wait_first_audit(cluster)
        store(a, tmp_path, "first")
        wait_until(lambda: len(c.json("ls")) == 1, 60, "the pin is everywhere")
        path = store(a, tmp_path, "second")
        blocks = live_blocks([disk_census.DiskCensus().disk(a.data_dir)], a.json("stat", "second")[0])
        wait_until(lambda: disk(c).keys() >= blocks, 60, "the third copy is there")
        assert len(c.json("ls")) == 1
        planted = plant_garbage(a, 1)
        make_old(*disk(c).values())
        code, report = gc(c)
        assert (code, report["collected_blocks"]) == (1, 0)
        assert "full with 1 records; see [storage] max_pins on this node" in report["held_up"]
        assert disk(c).keys() >= blocks
        code, report = gc(a)
        assert (code, report["collected_blocks"]) == (1, 0)
        assert "node-c (its catalog is full; see [storage] max_pins there)" in report["held_up"]
        assert any("max_pins" in reason for reason in c.json("status", check=False)[0]["reasons"])
        assert c.stop() == 0
        del c.options["storage.max_pins"]
        c.start()
        wait_until(lambda: gc(c)[0] == gc(a)[0] == 0, 60, "nothing holds it up")
        assert disk(c).keys() >= blocks
        assert not remaining_garbage(a, planted)
        assert_equal(c, path)


def test_restore_and_import_rereplicate_before_acknowledging(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2, **OPTIONS, repair__rate="64KiB") as cluster:  # repair would take 4 s for each leaf
        a, b = cluster
        path = store(a, tmp_path, "thin", 4 * 256 * KIB)
        root = CID.parse(a.json("stat", "thin")[0]["cid"])
        blocks = live_blocks([disk_census.DiskCensus().disk(a.data_dir)], a.json("stat", "thin")[0])
        a.cli("export", "thin", "-o", str(tmp_path / "whole.car"))
        leave_branches_only(tmp_path / "whole.car", tmp_path / "part.car")

        def drop_one_replica_each() -> None:
            a.cli("rm", str(root))
            leaves = sorted(disk_census.count_root([disk_census.DiskCensus().disk(a.data_dir)], root).leaves)
            for node, gone in ((a, leaves[:2]), (b, leaves[2:])):
                for block in gone:
                    disk(node)[block].unlink()

        drop_one_replica_each()
        b.cli("restore", "thin")
        assert disk(a).keys() == disk(b).keys() == blocks
        drop_one_replica_each()
        receipt = b.json("import", "--name=thin", str(tmp_path / "part.car"))[0]
        assert disk(a).keys() == disk(b).keys() == blocks
        assert (receipt["blocks"], receipt["replicas"]) == (1, 2)
        assert a.json("ls")[0]["blocks"] == len(blocks)
        assert_equal(a, path)
        drop_one_replica_each()
        b.kill()
        done = a.cli("restore", "thin", check=False)
        assert done.returncode == 3  # half of the leaves were only on the killed node
        assert "missing" in done.stderr


def leave_branches_only(whole: Path, part: Path) -> None:
    """Copy a CAR file without its leaves."""
    with whole.open("rb") as source, part.open("wb") as target:
        reader = car.CarReader(source.read)
        target.write(car.header(reader.roots))
        for cid, data in reader:
            if cid.codec == DAG_PB:
                target.write(car.frame(cid, data) + data)


def test_restore_of_collected_pin_fails(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, **OPTIONS, storage__gc_grace="1s") as cluster:
        a, b, c = cluster
        other = store(c, tmp_path, "other")
        store(a, tmp_path, "gone")
        cid = a.json("stat", "gone")[0]["cid"]
        a.cli("rm", "gone")

        def is_gone() -> bool:
            for node in cluster:
                gc(node)
            disks = [disk_census.DiskCensus().disk(node.data_dir) for node in cluster]
            return {block for found in disks for block in found.blocks} == live_blocks(
                disks, b.json("stat", "other")[0]
            )

        wait_until(is_gone, 60, "the blocks of the other file are all there is")
        done = b.cli("restore", "gone", check=False)
        assert done.returncode == 3
        assert cid in done.stderr
        assert "gone" not in {row["name"] for node in cluster for row in node.json("ls")}
        assert_equal(b, other)


def live_blocks(disks: list[disk_census.Disk], row: dict[str, Any]) -> set[Multihash]:
    root = disk_census.count_root(disks, CID.parse(row["cid"]))
    return {*root.leaves, *root.branches}


def test_lost_catalog_pauses_gc_on_a_lone_node(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as cluster:
        (a,) = cluster
        path = store(a, tmp_path, "only")
        assert a.stop() == 0
        journal = (a.data_dir / "catalog.jsonl").read_bytes()
        for part in a.data_dir.glob("catalog.*"):
            part.unlink()
        planted = plant_garbage(a, 2)
        before = disk(a)
        make_old(*before.values())
        a.start()
        assert a.json("ls") == []
        code, report = gc(a)
        assert (code, report["collected_blocks"]) == (1, 0)
        assert "catalog" in report["held_up"]
        a.kill()
        a.start()  # the loss must be remembered across a restart
        assert gc(a)[0] == 1
        assert disk(a).keys() == before.keys()
        assert a.stop() == 0
        for part in a.data_dir.glob("catalog.*"):
            part.unlink()
        (a.data_dir / "catalog.jsonl").write_bytes(journal)
        a.start()
        wait_until(lambda: gc(a)[0] == 0, 60, "nothing holds it up")
        assert not remaining_garbage(a, planted)
        assert_equal(a, path)


def test_full_node_accepts_writes_after_gc(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, storage__max_size="2MiB", storage__gc_grace="1s") as cluster:
        (a,) = cluster
        store(a, tmp_path, "large", 2048 * KIB - 1000)
        next_one = tmp_path / "next"
        next_one.write_bytes(random.randbytes(1500 * KIB))
        assert a.cli("store", str(next_one), check=False).returncode == 6
        a.cli("rm", "large")
        wait_until(lambda: gc(a)[0] == 0 and not disk(a), 60, "all is collected")
        a.cli("store", str(next_one))
        assert_equal(a, next_one)
