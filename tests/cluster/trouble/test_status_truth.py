"""Compares the output of `status` and `explain` with a census of the disks (devtools.harness.disk_census)."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from devtools.harness import disk_census
from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client
from p2pfs.client.reports import Status
from p2pfs.core.ipld.cid import CID
from tests.cluster.trouble.disks import block_size

KIB = 1024
TIMEOUT_S = 60.0
OPTIONS = {
    "cluster__replicas": "2", "cluster__write_quorum": "2", "storage__chunker": "fixed-256KiB",
    "repair__sync_interval": "200ms", "repair__out_after": "1h",
}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes with two replicas. No node's shards are taken over during a test."""
    with Cluster(tmp_path, 3, **OPTIONS) as nodes:
        yield nodes


class StoredFile(NamedTuple):
    """A file that was stored."""

    path: Path
    cid: CID
    copies: int


def store(node: Node, folder: Path, name: str, copies: int = 2, size: int = 3000 * KIB) -> StoredFile:
    path = folder / name
    path.write_bytes(random.randbytes(size))
    # On a busy machine, a store leaves the replicas beyond the quorum to the audit.
    receipt = wait_until(
        lambda: (it := node.json("store", f"--replicas={copies}", str(path))[0])["replicas"] == copies and it, 60,
        "all replicas are written",
    )
    return StoredFile(path, CID.parse(receipt["cid"]), copies)


class Census(NamedTuple):
    """(blocks, bytes) in each replication state, named after the fields of `health` in STATUS."""

    live: tuple[int, int]
    below: tuple[int, int]
    single: tuple[int, int]
    none: tuple[int, int]


def census(cluster: Cluster, stored: Sequence[StoredFile]) -> Census:
    """Count the replicas of these files on the running nodes' disks. The files must not share blocks."""
    everywhere = [disk_census.DiskCensus().disk(node.data_dir) for node in cluster]
    reached = [disk_census.DiskCensus().disk(node.data_dir) for node in cluster.running()]
    rows: list[tuple[int, int, int]] = []
    for file in stored:
        root = disk_census.count_root(everywhere, file.cid)
        for block in (*root.branches, *root.leaves):
            size = block_size(block, everywhere)
            rows.append((size, sum(block in disk.blocks for disk in reached), file.copies))

    def amount(values: list[int]) -> tuple[int, int]:
        return len(values), sum(values)

    return Census(
        amount([size for size, _, _ in rows]),
        amount([size for size, copies, target in rows if copies < target]),
        amount([size for size, copies, target in rows if copies == 1 < target]),
        amount([size for size, copies, _ in rows if not copies]),
    )


def status(node: Node) -> Status:
    with Client(str(node.control)) as client:
        return client.status()


def reported(report: Status) -> Census:
    """Return the census that a STATUS response reports."""
    health = report.health
    assert health is not None
    return Census(
        (health.live_blocks, health.live_bytes), (health.below_blocks, health.below_bytes),
        (health.single_blocks, health.single_bytes),
        (health.silent_blocks + health.lost_blocks, health.silent_bytes + health.lost_bytes),
    )


def wait_reported(nodes: Sequence[Node], expected: Census, verdict: str) -> None:
    """Wait until all these nodes report this census and verdict, and check the exit code of `status`."""
    for node in nodes:
        def agrees(node: Node = node) -> bool:
            report = status(node)
            return (reported(report), report.verdict) == (expected, verdict)

        try:
            wait_until(agrees, TIMEOUT_S, f"{node.name} says so")
        except TimeoutError:
            report = status(node)
            assert (reported(report), report.verdict) == (expected, verdict), f"{node.name}: {report}"
        done = node.cli("--json", "status", check=False)
        assert done.returncode == (0 if verdict == "healthy" else 1)


def explained(node: Node, stored: StoredFile) -> tuple[dict[str, set[str]], dict[str, Any]]:
    """Return the names of each block's holders according to `explain`, and its summary."""
    done = node.cli("--json", "explain", str(stored.cid), check=False)
    *rows, end = map(json.loads, done.stdout.splitlines())
    assert done.returncode == (1 if end["below_wanted"] else 0)
    return {row["cid"]: set(row["holders"]) for row in rows}, end


def on_disks(nodes: Sequence[Node], cids: Sequence[str]) -> dict[str, set[str]]:
    disks = [disk_census.DiskCensus().disk(node.data_dir) for node in nodes]
    return {cid: {disk.name for disk in disks if CID.parse(cid).multihash in disk.blocks} for cid in cids}


def assert_explained(cluster: Cluster, stored: StoredFile) -> dict[str, Any]:
    """Check that every running node lists exactly the holders that the disks show. Returns one node's summary."""
    for node in cluster.running():
        holders, end = explained(node, stored)
        assert holders == on_disks(cluster.running(), list(holders))
        below = [names for names in holders.values() if len(names) < stored.copies]
        assert (end["below_wanted"], end["lost"]) == (len(below), sum(not names for names in below))
        assert end["fewest"] == min(map(len, holders.values()))
        assert (end["blocks"], end["wanted"]) == (len(holders), stored.copies)
    return end


def test_status_follows_a_kill_and_restart(cluster: Cluster, tmp_path: Path) -> None:
    a, b, c = cluster
    stored = [store(a, tmp_path, "two"), store(b, tmp_path, "three", copies=3)]
    intact = census(cluster, stored)
    assert intact.below == (0, 0)
    wait_reported([a, b, c], intact, "healthy")
    wait_until(lambda: not status(a).reasons, TIMEOUT_S, "the audit is through with the last change")
    report = status(a)
    assert (report.left_bytes, report.time_to_go_s, report.lost_pins) == (0, 0.0, [])
    for file in stored:
        assert assert_explained(cluster, file)["unreachable"] == []
    c.kill()
    damaged = census(cluster, stored)
    assert 0 < damaged.single[0] < damaged.below[0]  # the file with three replicas still has two
    wait_reported([a, b], damaged, "at-risk")
    report = status(b)
    assert report.left_bytes == damaged.below[1]
    assert report.time_to_go_s is not None and 0 < report.time_to_go_s <= 3600 + 60
    assert any("node-c" in reason for reason in report.reasons)
    for file in stored:
        assert assert_explained(cluster, file)["unreachable"] == ["node-c"]
    c.start()
    wait_reported([a, b, c], intact, "healthy")
    assert status(a).left_bytes == 0


def test_degraded_when_copies_are_missing_and_none_is_the_last_one(cluster: Cluster, tmp_path: Path) -> None:
    a, b, c = cluster
    stored = [store(a, tmp_path, "three", copies=3)]
    wait_reported([a], census(cluster, stored), "healthy")
    c.kill()
    damaged = census(cluster, stored)
    assert damaged.single == (0, 0)
    wait_reported([a, b], damaged, "degraded")
    assert status(a).left_bytes == damaged.below[1]
    b.kill()
    wait_reported([a], census(cluster, stored), "at-risk")
    b.start()
    c.start()
    wait_reported([a, b, c], census(cluster, stored), "healthy")


def test_lost_names_the_pin_and_the_bytes_until_it_is_stored_again(cluster: Cluster, tmp_path: Path) -> None:
    a, b, c = cluster
    damaged, intact = store(a, tmp_path, "hurt"), store(b, tmp_path, "whole")
    wait_reported([a, b, c], census(cluster, [damaged, intact]), "healthy")
    live = census(cluster, [damaged, intact]).live
    holders, _ = explained(a, damaged)
    victim = next(cid for cid, names in holders.items() if len(names) == 2)
    files = [disk_census.DiskCensus().disk(node.data_dir).blocks.get(CID.parse(victim).multihash) for node in cluster]
    size = next(path.stat().st_size for path in files if path)
    for path in files:
        if path:
            path.unlink()
    codes = [node.cli("audit", "--wait", check=False).returncode for node in cluster]
    assert codes.count(1) == 2  # both owners report that they cannot fetch the block
    lost = (1, size)
    wait_reported([a, b, c], Census(live, lost, (0, 0), lost), "lost")
    for node in cluster:
        report = status(node)
        assert report.health is not None and (report.health.lost_blocks, report.health.silent_blocks) == (1, 0)
        assert report.lost_pins is not None
        assert [tuple(pin) for pin in report.lost_pins] == [(damaged.cid, "hurt", *lost)]
        assert report.time_to_go_s is None  # repair cannot recover it
        shown = node.cli("status", check=False).stdout
        assert shown.startswith("lost") and str(damaged.cid) in shown
    end = assert_explained(cluster, damaged)
    assert (end["lost"], end["below_wanted"]) == (1, 1)
    assert assert_explained(cluster, intact)["lost"] == 0
    assert c.json("store", str(damaged.path))[0]["new_blocks"] == 1
    wait_reported([a, b, c], census(cluster, [damaged, intact]), "healthy")
    assert status(b).lost_pins == []


def test_shared_blocks_count_once_with_the_highest_replica_count(cluster: Cluster, tmp_path: Path) -> None:
    a, b, c = cluster
    stored = store(a, tmp_path, "kept", size=1000 * KIB)
    wait_reported([a, b, c], census(cluster, [stored]), "healthy")
    live = census(cluster, [stored]).live
    b.cli("store", str(stored.path))
    c.cli("store", "--name=another", str(stored.path))
    wait_reported([a, b, c], Census(live, (0, 0), (0, 0), (0, 0)), "healthy")
    b.cli("store", "--name=more", "--replicas=3", str(stored.path))
    more = stored._replace(copies=3)
    wait_until(lambda: census(cluster, [more]).below == (0, 0), TIMEOUT_S, "three copies of each block")
    wait_reported([a, b, c], Census(live, (0, 0), (0, 0), (0, 0)), "healthy")
    assert_explained(cluster, more)


def test_blocks_on_a_stopped_node_are_unreachable_not_lost(cluster: Cluster, tmp_path: Path) -> None:
    a, b, c = cluster
    stored = [store(a, tmp_path, "one", copies=1, size=12_000 * KIB)]  # enough leaves that c is sure to have one
    intact = census(cluster, stored)
    wait_reported([a], intact, "healthy")
    assert c.stop() == 0
    damaged = census(cluster, stored)
    assert damaged.none[0] > 0
    wait_reported([a, b], damaged, "at-risk")
    report = status(a)
    assert report.health is not None
    assert (report.health.silent_blocks, report.health.silent_bytes) == damaged.none
    assert report.health.lost_blocks == 0 and report.lost_pins == []
    assert report.time_to_go_s is None  # unknown, because it depends on the node's return
    assert any("bring back node-c" in reason for reason in report.reasons)
    assert "node-c" in assert_explained(cluster, stored[0])["advice"]
    c.start()
    wait_reported([a, b, c], intact, "healthy")


def test_repair_estimates_fall_to_zero(tmp_path: Path) -> None:
    options = {**OPTIONS, "repair__out_after": "1s", "repair__rate": "512KiB"}
    with Cluster(tmp_path, 3, **options) as cluster:
        a, b, c = cluster
        stored = [store(a, tmp_path, "two", size=6000 * KIB)]
        wait_reported([a], census(cluster, stored), "healthy")
        c.kill()
        damaged = census(cluster, stored)
        seen: list[tuple[int, float]] = []

        def is_repaired() -> bool:
            report = status(b)
            assert report.health is not None and report.left_bytes is not None
            assert report.left_bytes <= damaged.below[1] + 256 * KIB * 3  # allow for blocks in flight
            if report.left_bytes and report.time_to_go_s is not None:
                seen.append((report.left_bytes, report.time_to_go_s))
            return bool(seen) and not report.left_bytes

        wait_until(is_repaired, TIMEOUT_S, "no bytes are left to copy")
        assert max(seen)[0] > min(seen)[0], "it was seen to fall"
        assert seen[-1][1] < max(time_to_go_s for _, time_to_go_s in seen)
        again = census(cluster, stored)
        assert (again.live, again.below) == (damaged.live, (0, 0))
        wait_reported([a, b], again, "degraded")  # node-c is still dead
        a.cli("forget", "node-c")
        wait_reported([a, b], again, "healthy")
        assert status(a).time_to_go_s == 0.0
