"""Tests that the first node of a cluster has buckets even if it has seeds."""

from pathlib import Path

from devtools.harness.cluster import Cluster, free_port, wait_until


def test_seeds_that_are_the_node_itself_or_down(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, cluster__write_quorum="1")
    (node,) = cluster
    node.options["cluster.seeds"] = f"{node.address},localhost:{node.port},127.0.0.1:{free_port()}"
    with cluster:
        wait_until(lambda: node.cli("s3", "mb", "first", check=False).returncode == 0, 30, "the bucket is created")
        node.cli("store", "--name=s3://first/a", "-", input="content")
        assert node.cli("cat", "s3://first/a").stdout == "content"
