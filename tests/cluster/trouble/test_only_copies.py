"""`can-stop` refuses on a node that holds a block's only replica, until the pin's replica count is raised."""

from __future__ import annotations

from pathlib import Path

from devtools.harness.cluster import Cluster, wait_until


def test_only_replica_blocks_can_stop_until_raised(cluster: Cluster, tmp_path: Path) -> None:
    path = tmp_path / "precious"
    path.write_bytes(b"one copy of this")
    a = cluster[0]
    (stored,) = a.json("store", "--replicas=1", str(path))
    (holder,) = [node for node in cluster if [node.name] == stored["nodes"]]
    needed = holder.cli("can-stop", check=False)
    assert needed.returncode == 1
    assert "1 block (16 B) is on no other member" in needed.stderr
    assert f"{stored['cid']}  precious" in needed.stderr
    others = [node for node in cluster if node is not holder]
    assert [node.cli("can-stop").stdout for node in others] == ["this node can be switched off\n"] * 2

    assert a.status()["scarce_pins"] == 1
    assert "1 of the pins have a replica count below 2" in a.cli("status", check=False).stdout
    assert others[0].json("raise") == [{"pins": 1, "replicas": 2}]
    wait_until(lambda: holder.cli("can-stop", check=False).returncode == 0, 60, "another member has it, too")
    assert [node.status()["scarce_pins"] for node in cluster] == [0, 0, 0]
    assert "no pin is set to fewer than 2 replicas" in a.cli("raise", "precious").stdout
