"""A kit that 0.9.0 made before any master key recovers all of them, once the node has been upgraded."""

import shutil
from pathlib import Path

import pytest

from devtools.harness.checkout import VERSION_0_9, checkout, is_in_history
from devtools.harness.cluster import NODE, Cluster, Node, clean_environment, run, wait_until
from devtools.harness.s3 import make_key
from tests.cluster.trouble.lost_data_dir import WAIT_S, add_disks, lose_data_dir, pins, store
from tests.released.mixed import s3, use

SSE = {"x-amz-server-side-encryption": "AES256"}
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not is_in_history(VERSION_0_9), reason="git does not have 0.9.0")]


def put(node: Node, key: str) -> None:
    assert s3(node)("PUT", f"/bucket/{key}", key.encode(), headers=SSE).status == 200


def upgrade(node: Node) -> None:
    assert node.stop() == 0
    use(node, None)
    node.start()
    wait_until(lambda: node.cli("status", check=False).returncode == 0, WAIT_S, "it is healthy")


def test_an_upgraded_node_loses_its_system_disk_and_a_data_disk(tmp_path: Path) -> None:
    tree, kit = checkout(VERSION_0_9, tmp_path / "tree"), tmp_path / "kit"
    cluster = Cluster(tmp_path, 1, cluster__replicas="2")
    node = cluster[0]
    lost, left = add_disks(node, 2)
    use(node, tree)
    with cluster:
        make_key(node.control)
        assert s3(node)("PUT", "/bucket").status == 200
        node.cli("recovery-kit", str(kit))
        put(node, "old")
        put(node, "deleted")
        upgrade(node)
        node.cli("s3", "kms", "rotate", "default")
        put(node, "new")
        store(node, "pin")
        assert s3(node)("DELETE", "/bucket/deleted").status == 204
        node.kill()

        lose_data_dir(node)
        shutil.rmtree(lost)
        done = run(NODE, "restore", f"--data={node.data_dir}", f"--kit={kit}", str(left), env=clean_environment())
        assert done.returncode == 0 and "Not recovered" not in done.stdout, done.stderr
        node.start()
        assert [s3(node)("GET", f"/bucket/{it}").body for it in ("old", "new")] == [b"old", b"new"]
        assert s3(node)("GET", "/bucket/deleted").status == 404 and pins(node) == {"pin"}
