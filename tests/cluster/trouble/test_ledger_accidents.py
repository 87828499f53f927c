"""Operator mistakes and disk faults on real nodes: buckets lose nothing silently, and `status` says what to do."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import sqlite3
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.raft import await_voters, copy_data, is_healthy, leader, reasons, s3, slow_syncs, with_s3
from devtools.harness.s3 import make_key
from p2pfs.core.meta.ledger import RowKey, Txn
from p2pfs.core.meta.ledger_dump import DIGEST_MASK, checksum
from p2pfs.gateway.common.node_client import NodeClient as Gateway
from p2pfs.store.meta.ledger_schema import with_checksum
from tests.cluster.trouble.ledger_objects import blocks, body, bucket, get, put, restart_without_grace
from tests.cluster.trouble.small_disks import fill, small_disk

PAGE = 4096


def assert_readable(node: Node, objects: int = 20) -> None:
    assert [get(node, f"key{number}") for number in range(objects)] == list(map(body, range(objects)))


def zero_page(node: Node, name: str) -> None:
    """Checkpoint SQLite's log into the database file, and zero the root page of a table or index."""
    path = node.data_dir / "ledger.sqlite"
    with contextlib.closing(sqlite3.connect(path)) as db:
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        [page] = db.execute("SELECT rootpage - 1 FROM sqlite_master WHERE name = ?", (name,)).fetchone()
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes(PAGE), page * PAGE)


def stop_all(cluster: Cluster) -> None:
    for node in cluster.running():
        node.stop()


# --- damage ------------------------------------------------------------------------------------------

def test_lost_ledger_pauses_gc_until_accept_loss(tmp_path: Path) -> None:
    with bucket(with_s3(tmp_path, 1)) as (node,):
        stored = blocks(node)
        node.kill()
        zero_page(node, "rows_by_seq")
        restart_without_grace(node)
        await_voters([node], 1)
        assert node.json("gc")[0]["collected_blocks"] == 0
        assert_readable(node)

        node.stop()
        for name in ("ledger.sqlite", "ledger.jsonl"):
            (node.data_dir / name).unlink()
        for _ in range(2):
            restart_without_grace(node)
            assert "accept-loss" in node.json("gc", check=False)[0]["held_up"]
            assert not is_healthy(node) and "accept-loss" in reasons(node)
        assert blocks(node) == stored
        node.cli("ledger", "accept-loss")
        await_voters([node], 1)
        node.cli("gc")
        assert not blocks(node)


def test_a_partly_salvaged_ledger_answers_nothing_until_the_loss_is_accepted(tmp_path: Path) -> None:
    with bucket(with_s3(tmp_path, 1)) as (node,):
        stored = blocks(node)
        node.stop()
        (node.data_dir / "ledger.jsonl").rename(backup := tmp_path / "ledger.jsonl")
        path = node.data_dir / "ledger.sqlite"
        path.write_bytes(path.read_bytes().replace(b"key13", b"key1#"))
        restart_without_grace(node)
        response = s3(node)("GET", "/bkt/key13")
        assert response.status == 503 and b"accept-loss" in response.body
        assert node.json("gc", check=False)[0]["held_up"] and blocks(node) == stored
        node.cli("s3", "import", str(backup))
        node.cli("ledger", "accept-loss")
        assert_readable(node)
        await_voters([node], 1)


def test_status_names_access_keys_whose_secret_is_lost(tmp_path: Path) -> None:
    with bucket(with_s3(tmp_path, 1), 0) as (node,):
        node.stop()
        del node.options["cluster.secret"]
        (node.data_dir / "cluster").unlink()
        node.start()
        wait_until(lambda: "cannot decrypt the access keys tests" in reasons(node), 30, "status says so")
        assert not is_healthy(node)


def test_a_running_follower_repairs_a_bad_page_and_a_row_that_differs(tmp_path: Path) -> None:
    with bucket(with_s3(tmp_path, 3)) as cluster:
        first = leader(cluster)
        node = next(node for node in cluster if node is not first)
        zero_page(node, "rows")
        (node.data_dir / "ledger.jsonl").write_bytes(b"")
        put(first, {"key20": body(20)})
        assert_readable(node, 21)
        await_voters(cluster, 3)
        assert "the ledger is damaged" in node.log()

        # Simulate a bit flip from before rows had checksums: the row is changed, but self-consistent.
        node.stop()
        with contextlib.closing(sqlite3.connect(node.data_dir / "ledger.sqlite")) as db, db:
            *fields, value, old = db.execute(
                "SELECT kind, bucket, key, version, seq, value, checksum FROM rows WHERE key = 'key7'").fetchone()
            new = checksum(*fields, value := value.replace('"etag":"', '"etag":"0'))
            db.execute("UPDATE rows SET value = ?, checksum = ? WHERE key = 'key7'", (value, new))
            digest = int(db.execute("SELECT value FROM meta WHERE key = 'digest'").fetchone()[0]) - old + new
            db.execute("REPLACE INTO meta VALUES (?, ?, ?)", with_checksum("digest", str(digest & DIGEST_MASK)))
        node.start()
        wait_until(lambda: "1 acknowledged change" in reasons(first), 60, "the difference is found and reported")
        etags = {s3(it)("HEAD", "/bkt/key7").headers["ETag"] for it in cluster}
        assert [len(etag) for etag in etags] == [34]


def test_rows_that_any_of_three_damaged_copies_had_intact_are_kept(tmp_path: Path) -> None:
    with bucket(with_s3(tmp_path, 3)) as cluster:
        stop_all(cluster)
        for number, node in enumerate(cluster):
            (node.data_dir / "ledger.jsonl").unlink()
            path = node.data_dir / "ledger.sqlite"
            path.write_bytes(path.read_bytes().replace(b"key1%d" % number, b"key1#"))
        cluster.start()
        assert s3(cluster[0])("GET", "/bkt/key11").status == 503
        wait_until(lambda: "1 acknowledged change" in reasons(cluster[0]), 60, "what the leader lacks is kept")
        cluster[1].cli("ledger", "accept-loss")
        cluster[1].cli("ledger", "restore")
        assert_readable(cluster[2])


# --- restores ----------------------------------------------------------------------------------------

def test_two_restored_nodes_wait_for_the_third_and_nothing_is_lost(tmp_path: Path) -> None:
    cluster = with_s3(tmp_path, 3)
    for node in cluster:
        node.options.update({"cluster.replicas": "3", "cluster.write_quorum": "3"})  # so that a has every block
    with bucket(cluster, 2):
        a, b, c = cluster
        stop_all(cluster)
        for node in (b, c):
            copy_data(node.data_dir, tmp_path / f"{node.name}.copy")
        cluster.start()
        put(a, {"key0": b"newer"})
        stop_all(cluster)
        for node in (b, c):
            copy_data(tmp_path / f"{node.name}.copy", node.data_dir)
            node.start()
        wait_until(lambda: "start node-a" in reasons(b), 30, "they know that they are old")
        a.start()
        await_voters(cluster, 3)
        assert [get(node, "key0") for node in cluster] == [b"newer"] * 3


def test_all_nodes_can_be_moved_to_other_disks_at_once(tmp_path: Path) -> None:
    with bucket(with_s3(tmp_path, 3), 2) as cluster:
        stop_all(cluster)
        for node in cluster:
            copy_data(node.data_dir, tmp_path / "other")
            copy_data(tmp_path / "other", node.data_dir)
        cluster.start()
        assert_readable(cluster[1], 2)
        await_voters(cluster, 3)


def test_discarded_history_is_kept_as_conflicts(tmp_path: Path) -> None:
    with bucket(with_s3(tmp_path, 3), 3) as cluster:
        a, b, c = cluster
        stop_all(cluster)
        snapshot = {path: path.read_bytes() for node in (b, c) for path in node.data_dir.glob("ledger.[sj]*[el]")}
        cluster.start()
        for number in range(8):
            put(a, {"key0": b"overwritten %d" % number})
        put(a, {"only": b"only here"})
        assert s3(a)("DELETE", "/bkt/key1").status == 204
        term = a.metric("p2pfs_raft_term")
        stop_all(cluster)
        for path, data in snapshot.items():  # like a VM snapshot, this keeps the inodes of the files
            if path.suffix != ".reserve":
                path.write_bytes(data)
        b.start(), c.start()
        put(b, {"early": b"early"})
        while b.metric("p2pfs_raft_term") <= term:  # otherwise a can win an election, and its history prevails
            b.stop(), c.stop()
            b.start(), c.start()
            put(b, {"early": b"early"})
        a.start()
        assert get(a, "key0") == body(0), "it never answers from its own history"
        put(b, {f"new{number}": body(100 + number) for number in range(20)})
        wait_until(lambda: "3 acknowledged changes" in reasons(c), 60, "all nodes report the conflicts")
        restart_without_grace(a, b, c)
        for node in cluster:
            wait_until(lambda node=node: not node.json("gc", check=False)[0]["held_up"], 60, "garbage is collected")
        assert not is_healthy(a) and get(a, "new19") == body(119)
        b.cli("ledger", "restore", "--force")
        for node in cluster:
            assert [get(node, key) for key in ("key0", "only", "key1")] == [b"overwritten 7", b"only here", 404]


def test_node_restored_from_before_the_cluster_follows_it(tmp_path: Path) -> None:
    a, b, c = cluster = with_s3(tmp_path, 3)
    with contextlib.closing(cluster):
        a.start()
        make_key(a.control)
        s3(a)("PUT", "/bkt")
        a.stop()
        copy_data(a.data_dir, tmp_path / "copy")
        cluster.start()
        await_voters(cluster, 3)
        put(b, {"key0": body(0)})
        cluster.close()
        copy_data(tmp_path / "copy", a.data_dir)
        cluster.start()
        await_voters(cluster, 3)
        assert get(a, "key0") == get(c, "key0") == body(0)


def test_new_node_does_not_read_from_a_partial_snapshot(tmp_path: Path) -> None:
    cluster = with_s3(tmp_path, 2)
    late = cluster.nodes.pop()
    with bucket(cluster, 0) as (node,), contextlib.closing(Cluster(tmp_path, 0)) as later:
        with Gateway(str(node.control)) as gateway:
            # more entries than the Raft log keeps, and enough rows for several snapshot chunks
            for number in range(50):
                rows = [(RowKey("filler", "", f"{number}.{it}"), json.dumps({"x": "x" * 10_000})) for it in range(20)]
                gateway.ledger.change(Txn(tuple(rows)))
        put(node, {"key0": body(0)})
        later.nodes.append(late.start())
        assert get(late, "key0") == body(0)
        await_voters([late], 2)


# --- disks -------------------------------------------------------------------------------------------

@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small disk takes root")
def test_a_full_disk_can_be_read_and_emptied(tmp_path: Path) -> None:
    cluster = with_s3(tmp_path, 1)
    with small_disk(cluster[0], "size=96m"), bucket(cluster, 200) as (node,):
        put(node, {"large": os.urandom(30 * 1024**2)})
        fill(node)
        for number in range(100, 200):
            assert s3(node)("DELETE", f"/bkt/key{number}").status == 204
        assert s3(node)("PUT", "/bkt/more", os.urandom(100_000)).status == 507
        node.stop()
        fill(node)
        restart_without_grace(node)
        fill(node)
        assert_readable(node, 100)
        assert s3(node)("DELETE", "/bkt/large").status == 204
        node.cli("gc")
        assert shutil.disk_usage(node.data_dir).free > 10 * 1024**2
        put(node, {"more": os.urandom(100_000)})


def test_frozen_leader_is_replaced_and_leadership_transfers(tmp_path: Path) -> None:
    with bucket(with_s3(tmp_path, 4), 1) as cluster:
        frozen = leader(cluster)
        frozen.signal(signal.SIGSTOP)
        for node in cluster:
            if node is not frozen:
                assert get(node, "key0") == body(0)
        frozen.signal(signal.SIGCONT)
        await_voters(cluster, 3)
        target = next(node for node in cluster if node is not leader(cluster) and node.metric("p2pfs_raft_is_voter"))
        learner = next(node for node in cluster if not node.metric("p2pfs_raft_is_voter"))
        assert learner.cli("ledger", "transfer-leader", learner.name, check=False).returncode == 9
        learner.cli("ledger", "transfer-leader", target.name)
        assert leader(cluster) is target


@pytest.mark.skipif(not shutil.which("cc"), reason="the slow disk is a library that takes a C compiler")
def test_a_leader_with_a_slow_disk_hands_over(tmp_path: Path) -> None:
    cluster = with_s3(tmp_path, 3)
    switch = slow_syncs(cluster[0])
    with bucket(cluster, 1):
        cluster[0].cli("ledger", "transfer-leader", "node-a")
        switch.touch()

        def has_handed_over() -> bool:
            put(cluster[1], {"key": b""})
            return leader(cluster) is not cluster[0]

        wait_until(has_handed_over, 60, "another node leads")
