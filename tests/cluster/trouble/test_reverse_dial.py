"""A member behind a firewall that blocks inbound connections works as a full member, through reverse dialing."""

from pathlib import Path

from devtools.harness.cluster import Cluster, free_port, wait_until


def test_a_member_that_nobody_can_dial_is_a_full_member(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, cluster__replicas="3", cluster__write_quorum="3")
    a, b, inside = cluster
    inside.options["node.advertise"] = f"127.0.0.1:{free_port()}"
    with cluster:
        wait_until(lambda: all(node.status()["verdict"] == "healthy" for node in cluster), 60, "all reach each other")
        path = tmp_path / "f"
        path.write_bytes(b"from outside" * 100_000)
        assert a.json("store", str(path))[0]["replicas"] == 3
        b.stop()
        a.stop()
        assert inside.cli("--offline", "cat", "f").stdout == path.read_text()
        lines = inside.log().count("member node-a is")
        a.start()
        wait_until(lambda: a.states()["node-c"] == "alive", 60, "they find each other again")
        wait_until(lambda: a.cli("cat", "f", check=False).stdout == path.read_text(), 20, "it has caught up")
        assert inside.log().count("member node-a is") - lines <= 2, "nobody flaps"


def test_a_drained_node_leaves_although_it_cannot_dial_a_member(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, cluster__replicas="2", cluster__write_quorum="2")
    a, drained, inside = cluster
    inside.options["node.advertise"] = f"127.0.0.1:{free_port()}"
    with cluster:
        wait_until(lambda: all(node.status()["verdict"] == "healthy" for node in cluster), 60, "all reach each other")
        a.cli("store", __file__)
        drained.cli("drain", "--wait")
        assert drained.stop() == 0
        wait_until(lambda: a.states().get(drained.name, "left") == "left", 20, "it has left")
        wait_until(lambda: a.status()["verdict"] == "healthy", 60, "the others are healthy")
