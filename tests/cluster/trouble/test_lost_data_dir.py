"""A node with disks survives the loss of `data_dir`, through the copy of its metadata on those disks."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from devtools.harness.cluster import ROOT, Cluster, wait_until
from devtools.harness.raft import await_voters
from devtools.harness.s3 import make_key
from p2pfs import errors
from p2pfs.store.disks.metadata_copy import FOLDER
from tests.cluster.trouble.damage.content import s3_client
from tests.cluster.trouble.damage.template import is_copied
from tests.cluster.trouble.lost_data_dir import WAIT_S, add_disks, blocks, collect, command, lose_data_dir, pins, store


def test_single_machine_gets_back_files_buckets_and_keys(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, cluster__replicas="2", storage__gc_grace="1s")
    node = cluster[0]
    del node.options["cluster.secret"]  # the access key is then encrypted with the node's own secret
    disks, s3 = add_disks(node, 3), s3_client(node)
    with cluster:
        make_key(node.control)
        assert s3("PUT", "/bucket").status == 200
        cid = store(node, "early")
        wait_until(lambda: is_copied(node, disks[0]), WAIT_S, "the first copy")
        with cluster.frozen():
            shutil.copytree(disks[0] / FOLDER, tmp_path / "stale")
        store(node, "late")
        assert s3("PUT", "/bucket/key", b"content").status == 200
        wait_until(lambda: all(is_copied(node, disk) for disk in disks), WAIT_S, "all copies are current")
        with cluster.frozen():
            shutil.copytree(disks[1] / FOLDER, tmp_path / "current")
        assert {path.stat().st_mode & 0o077 for path in (disks[1] / FOLDER, *(disks[1] / FOLDER).iterdir())} == {0}
        store(node, "not-copied")
        node.kill()
        for disk, state in zip(disks, ("stale", "current", "stale"), strict=True):
            shutil.rmtree(disk / FOLDER)
            shutil.copytree(tmp_path / state, disk / FOLDER)
        identity, stored = (node.data_dir / "identity.pem").read_bytes(), blocks(disks)
        assert command(node, "restore").returncode == errors.Refused.exit_code
        lose_data_dir(node)

        refused = command(node)
        assert refused.returncode == errors.Unready.exit_code and "p2pfs-node restore -c FILE" in refused.stderr
        assert os.listdir(node.data_dir) == []
        recover = [sys.executable, str(ROOT / "docs" / "recover.py")]
        assert subprocess.check_output([*recover, cid, *disks], timeout=WAIT_S) == b"early" * 1000
        subprocess.run([*recover, "s3://bucket", tmp_path / "out", *disks], timeout=WAIT_S, check=True)
        assert (tmp_path / "out" / "key").read_bytes() == b"content"

        done = command(node, "restore")
        assert done.returncode == 0 and f"from {disks[1]}" in done.stdout and "accept-loss" in done.stdout, done.stderr
        assert (node.data_dir / "identity.pem").read_bytes() == identity
        node.start()
        assert pins(node) == {"early", "late"}
        aged_at = time.monotonic() + 2
        wait_until(lambda: time.monotonic() > aged_at, WAIT_S, "all blocks are older than gc_grace")
        collect(node)
        assert node.status()["verdict"] == "at-risk" and s3("GET", "/bucket/key").status == 503
        node.cli("ledger", "accept-loss")
        assert s3("GET", "/bucket/key").body == b"content"
        collect(node)
        assert blocks(disks) == stored

        assert node.stop() == 0
        (node.data_dir / "catalog.accept-loss").touch()
        node.start()
        wait_until(lambda: collect(node) or len(blocks(disks)) == len(stored) - 1, WAIT_S, "the lost pin's block goes")
        assert pins(node) == {"early", "late"} and s3("GET", "/bucket/key").body == b"content"


def test_other_disks_take_over_and_a_stop_flushes(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1)
    node = cluster[0]
    disks = add_disks(node, 4)

    def holders() -> list[Path]:
        return [disk for disk in disks if is_copied(node, disk)]

    with cluster:
        store(node, "first")
        wait_until(lambda: len(holders()) == 3, WAIT_S, "three copies")
        broken = holders()[0]
        with cluster.frozen():
            shutil.rmtree(broken / FOLDER)
            (broken / FOLDER).touch()
        store(node, "second")
        wait_until(lambda: len(holders()) == 3, WAIT_S, "the fourth disk takes over")
        store(node, "last")
        assert node.stop() == 0
        assert len(holders()) == 3
        for disk in holders():
            shutil.rmtree(disk / FOLDER)
            (disk / FOLDER).touch()
        node.start()
        wait_until(lambda: "cannot copy its metadata" in str(node.status()["reasons"]), WAIT_S, "status names it")
        advice = [it["action"] for it in node.status()["advice"] if "cannot copy its metadata" in it["reason"]]
        assert advice == ["inspect", "add-space"]


@pytest.mark.slow
def test_member_rejoins_and_catches_up(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, cluster__replicas="3")
    node = cluster[0]  # it has no seeds
    add_disks(node, 2)
    s3 = s3_client(node)
    with cluster:
        make_key(node.control)
        assert s3("PUT", "/bucket").status == 200
        await_voters(cluster, 3, WAIT_S)
        store(node, "early")
        assert node.stop() == 0
        node.start()
        cluster.wait_alive()
        store(cluster[1], "late")
        wait_until(lambda: s3("PUT", "/bucket/key", b"content").status == 200, WAIT_S, "a write")
        node.kill()
        lose_data_dir(node)
        done = command(node, "restore")
        assert done.returncode == 0 and "accept-loss" not in done.stdout, done.stderr
        node.start()
        cluster.wait_alive()
        wait_until(lambda: collect(node) or node.status()["verdict"] == "healthy", WAIT_S, "healthy without help")
        await_voters(cluster, 3, WAIT_S)
        assert len(node.states()) == 3 and pins(node) == {"early", "late"}
        assert s3("GET", "/bucket/key").body == b"content"
