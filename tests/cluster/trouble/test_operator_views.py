"""What real nodes report to operators: problems, failing workers, voters, and too few nodes for the replica count."""

from __future__ import annotations

import contextlib
import io
import os
import random
import re
import signal
import socket
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from devtools.harness.s3 import make_key
from p2pfs import Client
from p2pfs.core.status import dashboard_stats
from p2pfs.gateway.common.node_client import NodeClient as GatewayClient

WAIT_S = 90.0
SHORTAGE = "2 of 3 replicas, and no node for a third: bring back node-c, or add a node"


def store(node: Node, name: str) -> None:
    with Client(node.control) as client:
        client.store(io.BytesIO(random.randbytes(100_000)), name=name)


def wait_healthy(node: Node) -> None:
    wait_until(lambda: node.status()["verdict"] == "healthy", WAIT_S, f"{node.name} says healthy")


def warnings(node: Node, text: str) -> int:
    return len(re.findall(rf"Z warning \S+ {text}", node.log()))


def assert_shortage_reported(node: Node) -> None:
    status = node.status()
    assert (status["verdict"], status["reasons"][0], status["replicas_possible"]) == ("degraded", SHORTAGE, 2)
    assert (status["left_bytes"], status["time_to_go_s"]) == (0, None)
    with GatewayClient(str(node.control)) as client:
        capacity = client.room()
        assert capacity.copies == 2 and capacity.fits > 1_000_000
        assert dashboard_stats.HEALTHY not in client.dashboard.shards()
    for words in ["status"], ["top"], ["df"], ["explain", "file"]:
        text = node.cli(*words, check=False).stdout
        assert SHORTAGE in text and not re.search("to go|taken over|all fully replicated|nothing to do", text), text


def test_three_replicas_on_two_nodes(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, cluster__replicas="3", repair__out_after="2s") as cluster:
        a, _, c = cluster
        store(a, "file")
        wait_healthy(a)
        c.kill()
        assert_shortage_reported(a)

        def is_out() -> bool:
            rows = a.json("explain", "file", check=False)
            return "node-c" not in rows[0]["owners"] and "not caught up" not in str(a.status()["reasons"])

        wait_until(is_out, WAIT_S, "out_after has passed, and the audits have counted again")
        assert_shortage_reported(a)
        assert sum(node.metric("p2pfs_below_blocks") for node in cluster.running()) == 1
        assert (a.metric("p2pfs_replicas_possible"), a.metric("p2pfs_replicas_wanted")) == (2, 3)
        wait_until(lambda: warnings(a, f"unhealthy: {SHORTAGE}") == 1, WAIT_S, "the log tells of it")
        assert warnings(a, "member node-c is dead") == 1
        store(a, "another")
        a.cli("forget", "node-c")
        wait_healthy(a)


def wait_voters(node: Node, count: int) -> dict:
    """Wait until there are `count` voters and no node lags, and return the `ledger` field of the status."""
    def settled() -> dict | None:
        ledger = node.status()["ledger"]
        is_settled = ledger and ledger["leader"] and len(ledger["voters"]) == count
        return ledger if is_settled and all((it["state"], it["lag"]) == ("ok", 0) for it in ledger["nodes"]) else None

    return wait_until(settled, WAIT_S, f"there are {count} voters")


@pytest.mark.slow
def test_voters_are_shown_counted_and_drained(tmp_path: Path) -> None:
    with Cluster(tmp_path, 4, cluster__replicas="2", cluster__write_quorum="2") as cluster:
        assert cluster[0].status()["ledger"] is None
        make_key(cluster[0].control)
        ledger = wait_voters(cluster[1], 3)
        roles = {it["name"]: it["role"] for it in ledger["nodes"]}
        leader, learner, voter, _ = sorted(cluster, key=lambda node: roles[node.name])
        for verb in "status", "top":
            assert f"leader {leader.name}; voters {', '.join(ledger['voters'])}" in voter.cli(verb, check=False).stdout
        for node, expected in (leader, [1, 1, 3, 0]), (voter, [0, 1, 3, 0]), (learner, [0, 0, 3, 0]):
            names = ("is_leader", "is_voter", "voters", "lag_entries")
            assert [node.metric(f"p2pfs_raft_{name}") for name in names] == expected

        leader.cli("can-stop")
        voter.kill()
        refused = leader.cli("can-stop", check=False)
        assert refused.returncode == 1 and f"1 would be left; bring back {voter.name} first" in refused.stderr
        learner.cli("can-stop")
        voter.start()
        cluster.wait_alive()
        wait_voters(learner, 3)

        leader.cli("drain", "--wait")
        assert leader.name not in learner.status()["ledger"]["voters"]


@pytest.mark.slow
def test_a_catalog_that_lost_records_is_a_problem_until_it_meets_a_whole_one(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2) as cluster:
        a, b = cluster
        store(a, "file")
        wait_healthy(a)
        assert (a.stop(), b.stop()) == (0, 0)
        for path in a.data_dir.glob("catalog.*"):
            path.unlink()
        a.start()
        assert a.status()["verdict"] == "at-risk" and a.metric("p2pfs_problems") == 1
        assert "! the catalog of node-a" in a.cli("doctor", check=False).stdout
        wait_until(lambda: warnings(a, "unhealthy: the catalog of node-a"), WAIT_S, "the log tells of it")
        b.start()
        wait_healthy(b)
        assert a.metric("p2pfs_problems") == 0


@pytest.mark.slow
def test_an_http_process_that_keeps_ending_is_a_problem_on_every_node(tmp_path: Path) -> None:
    cluster, port = Cluster(tmp_path, 2), free_port()
    a, b = cluster
    a.options["s3.listen"], a.is_warm = f"127.0.0.1:{port}", False
    with cluster:
        wait_healthy(b)
        assert a.process is not None
        children = Path(f"/proc/{a.process.pid}/task/{a.process.pid}/children")

        def crash() -> list[dict]:
            socket.create_connection(("127.0.0.1", port)).close()
            for pid in children.read_text().split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            return [it for it in b.status()["problems"] if "does not start" not in it["text"]]

        (problem,) = wait_until(crash, WAIT_S, "the other node tells of it")
        assert problem["text"].startswith("worker http/s3 of node-a keeps failing")
        assert b.status()["verdict"] == "degraded"
        wait_healthy(b)
