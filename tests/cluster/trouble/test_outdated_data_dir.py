"""A node whose `data_dir` is put back from a backup keeps the newer metadata and files on its disks."""

from __future__ import annotations

import io
import random
import time
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.raft import await_voters
from devtools.harness.s3 import make_key
from p2pfs import Client, errors
from p2pfs.store.disks.metadata_copy import FOLDER
from p2pfs.store.disks.metadata_position import STARTS_FILE
from tests.cluster.trouble.damage.content import s3_client
from tests.cluster.trouble.damage.template import is_copied
from tests.cluster.trouble.lost_data_dir import WAIT_S, add_disks, blocks, collect, command, pins, store
from tests.cluster.trouble.old_data_dir import back_up, put_back, run_as_printed


def metadata(disks: list[Path]) -> dict[Path, bytes]:
    return {path: path.read_bytes() for disk in disks for path in disk.glob(f"{FOLDER}/*")}


def collect_aged(node: Node) -> None:
    aged_at = time.monotonic() + 2
    wait_until(lambda: time.monotonic() > aged_at, WAIT_S, "all blocks are older than gc_grace")
    collect(node)


def await_copies(node: Node, disks: list[Path]) -> list[Path]:
    def holders() -> list[Path]:
        return [disk for disk in disks if is_copied(node, disk)]

    wait_until(lambda: len(holders()) == min(3, len(disks)), WAIT_S, "the metadata is copied")
    return holders()


@pytest.mark.parametrize("accident", ["stopped", "killed", "in-place", "without-starts"])
def test_single_machine_names_the_command(tmp_path: Path, accident: str) -> None:
    cluster = Cluster(tmp_path / "a b", 1, cluster__replicas="2", storage__gc_grace="1s")
    node = cluster[0]
    node.folder.mkdir(exist_ok=True)
    disks, s3 = add_disks(node, 2), s3_client(node)
    with cluster:
        store(node, "early")
        store(node, "removed")
        if accident != "killed":  # otherwise the backup has no ledger
            make_key(node.control)
        backup = back_up(cluster, node)
        if accident == "killed":
            make_key(node.control)
        store(node, "late")
        node.cli("rm", "removed")
        assert s3("PUT", "/bucket").status == s3("PUT", "/bucket/key", b"content").status == 200
        await_copies(node, disks)
        node.kill() if accident == "killed" else node.stop()
        put_back(node, backup, accident == "in-place")
        if accident == "without-starts":  # as from an earlier version
            (node.data_dir / STARTS_FILE).unlink()
        before, stored = metadata(disks), blocks(disks)

        for _ in range(2):
            refused = command(node)
            assert refused.returncode == errors.Refused.exit_code and metadata(disks) == before, refused.stderr
        run_as_printed(refused.stderr)
        node.start()
        assert pins(node) == {"early", "late"} and s3("GET", "/bucket/key").body == b"content"
        collect_aged(node)
        assert blocks(disks) == stored and node.cli("ledger", "conflicts").stdout == ""

        assert node.stop() == 0
        (node.data_dir / "catalog.accept-loss").touch()
        node.start()
        wait_until(lambda: node.status()["verdict"] == "healthy", WAIT_S, "healthy")


def test_clean_stop_copies_a_ledger_that_was_just_made(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1)
    node = cluster[0]
    (disk,) = add_disks(node, 1)
    del node.options["s3.listen"]
    with cluster:
        make_key(node.control)
        (node.data_dir / "ledger.jsonl").unlink(missing_ok=True)  # it is written within a second
        assert node.stop() == 0
        assert (node.data_dir / "ledger.jsonl").exists() and any(disk.glob(f"{FOLDER}/ledger.jsonl.*"))


def test_conversion_of_an_older_pin_counts_as_newer(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, cluster__replicas="2", storage__chunker="fixed-256KiB")
    node = cluster[0]
    add_disks(node, 4)
    with cluster:
        with Client(str(node.control)) as client:
            client.store(io.BytesIO(random.Random(1).randbytes(3 * 2**20)), name="large", parity="2+1")
        store(node, "later")
        backup = back_up(cluster, node)
        node.cli("convert", "--parity=3+1", "--wait", "large")  # its stamp stays below that of the later pin
        converted = node.json("ls")
        assert node.stop() == 0
        put_back(node, backup)
        with pytest.raises(RuntimeError, match="did not become ready"):
            node.start()
        assert node.stop() == errors.Refused.exit_code
        run_as_printed(node.log())
        assert node.start().json("ls") == converted


def test_disks_with_the_newer_metadata_return_after_the_start(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, cluster__replicas="2", cluster__write_quorum="1", storage__gc_grace="1s")
    node = cluster[0]
    disks, s3 = add_disks(node, 4), s3_client(node)
    with cluster:
        make_key(node.control)
        assert s3("PUT", "/bucket").status == 200
        backup = back_up(cluster, node)
        late = {f"late-{number}" for number in range(20)}
        for name in late:
            store(node, name)
        assert s3("PUT", "/bucket/late", b"late").status == 200
        holders = await_copies(node, disks)
        assert node.stop() == 0
        put_back(node, backup)
        before, stored = metadata(holders), blocks(disks)
        for disk in holders:
            disk.rename(f"{disk}.away")

        node.start()
        store(node, "forked")
        for number in range(5):  # this ledger overtakes the one on the disks
            assert s3("PUT", f"/bucket/forked-{number}", b"forked").status == 200
        assert node.stop() == 0
        node.start()
        collect_aged(node)
        for disk in holders:
            Path(f"{disk}.away").rename(disk)
        wait_until(lambda: any(it["action"] == "restart-node" for it in node.status()["advice"]), WAIT_S, "the advice")
        collect_aged(node)
        assert node.stop() == 0
        assert metadata(holders) == before and blocks(disks) >= stored

        run_as_printed(command(node).stderr)
        node.start()
        assert pins(node) == {"forked", *late} and s3("GET", "/bucket/late").body == b"late"
        wait_until(lambda: node.cli("ledger", "conflicts").stdout.count("forked-") == 5, WAIT_S, "the conflicts")
        node.cli("ledger", "restore")
        assert s3("GET", "/bucket/forked-4").body == b"forked"
        assert node.stop() == 0
        node.start()


def test_outdated_copy_on_a_returning_disk_is_replaced(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, cluster__replicas="2", cluster__write_quorum="1")
    node = cluster[0]
    disks, s3 = add_disks(node, 2), s3_client(node)
    with cluster:
        make_key(node.control)
        store(node, "early")
        assert node.stop() == 0
        disks[0].rename(tmp_path / "away")
        node.start()
        store(node, "late")
        assert s3("PUT", "/bucket").status == 200
        node.cli("scrub", "--wait")  # rewrites the ledger's journal
        (tmp_path / "away").rename(disks[0])
        await_copies(node, disks)
        wait_until(lambda: node.status()["verdict"] == "healthy", WAIT_S, "healthy")


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_members_use_the_newer_metadata(tmp_path: Path, count: int) -> None:
    cluster = Cluster(tmp_path, 3, cluster__replicas="3", storage__gc_grace="1s")
    disks, s3 = [disk for node in cluster for disk in add_disks(node, 1)], s3_client(cluster[0])
    with cluster:
        make_key(cluster[0].control)
        assert s3("PUT", "/bucket").status == 200
        await_voters(cluster, 3, WAIT_S)
        backups = {node: back_up(cluster, node) for node in cluster.nodes[:count]}
        store(cluster[0], "late")
        assert s3("PUT", "/bucket/key", b"content").status == 200
        wait_until(lambda: all(pins(node) for node in cluster), WAIT_S, "all have the pin")
        journals = [node.data_dir / "ledger.jsonl" for node in cluster]  # a member that lags would make it a conflict
        wait_until(lambda: all(it.exists() and b'"cid' in it.read_bytes() for it in journals), WAIT_S, "and the object")
        assert [node.stop() for node in cluster] == [0, 0, 0]
        for node, backup in backups.items():
            put_back(node, backup)
        stored = blocks(disks)
        cluster.start()
        for node in cluster:
            collect_aged(node)
        if count == 1:
            wait_until(lambda: cluster[0].status()["verdict"] == "healthy", WAIT_S, "healthy without help")
        else:
            wait_until(lambda: not cluster[0].cli("ledger", "accept-loss", check=False).returncode, WAIT_S, "accepted")
        assert blocks(disks) == stored and pins(cluster[0]) == {"late"}
        assert s3("GET", "/bucket/key").body == b"content"
