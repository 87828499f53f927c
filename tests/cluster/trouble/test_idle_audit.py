"""Checks that idle audits ask nothing, and that a loss on one node is still counted by the others."""

from __future__ import annotations

from pathlib import Path

from devtools.harness.cluster import Cluster, wait_until
from tests.cluster.trouble.disks import MIB, is_settled, make_file, requests, store


def test_idle_audit_sends_nothing_and_a_peers_loss_is_counted(tmp_path: Path) -> None:
    options = {"cluster__replicas": "2", "cluster__write_quorum": "2", "repair__audit_interval": "1s"}
    with Cluster(tmp_path, 2, repair__rate="64KiB", **options) as cluster:
        watcher, loser = cluster
        store(watcher, make_file(tmp_path / "file", 16 * MIB))

        def is_idle() -> bool:
            asked, end = [requests(node, "HAVE") for node in cluster], watcher.metric("p2pfs_audit_end_seconds")
            wait_until(lambda: watcher.metric("p2pfs_audit_end_seconds") > end + 1.5, 60, "two more audits")
            return all(map(is_settled, cluster)) and asked == [requests(node, "HAVE") for node in cluster]

        wait_until(is_idle, 60, "audits send no HAVE")
        for path in loser.data_dir.glob("blocks/*/*"):
            if path.stat().st_size == MIB // 4:
                path.unlink()
        loser.cli("audit")
        wait_until(lambda: watcher.metric("p2pfs_below_blocks") > 0, 60, "the other node counts the loss")
