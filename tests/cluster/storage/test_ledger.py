"""Tests on real nodes that every node sees an acknowledged ledger write, even when nodes fail."""

import json
import time
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, wait_until
from p2pfs import errors
from p2pfs.buckets.gateway_verbs import RowQuery
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import ABSENT, RowKey, Txn

RETRY_S = 20.0

pytestmark = pytest.mark.trouble


def node_client(cluster: Cluster, number: int) -> NodeClient:
    return NodeClient(str(cluster[number].control))


def key(number: int) -> RowKey:
    return RowKey("object", "bucket", f"key{number:03}")


def change(node: NodeClient, txn: Txn) -> int | RowKey:
    """Commit a transaction, retrying while its outcome is unknown."""
    deadline = time.monotonic() + RETRY_S
    while True:
        try:
            return node.ledger.change(txn)
        except errors.Unreachable:
            if time.monotonic() > deadline:
                raise


def rows(node: NodeClient) -> list[object]:
    """All objects of the bucket."""
    return list(node.ledger.rows(RowQuery(after=["object", "bucket", "", 0], limit=100)).rows)


def voter_count(cluster: Cluster, number: int) -> int:
    """Return the number of voters, as known to that node."""
    return len(voter_names(cluster, number))


def voter_names(cluster: Cluster, number: int) -> set[str]:
    last = cluster[number].log_path.read_text().rpartition("keepers=")[2].split("\n")[0]
    return set(last.strip('"').replace(",", " ").split())


def test_changes_are_linearizable_across_nodes(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, cluster__replicas="2", cluster__write_quorum="2") as cluster:
        nodes = [node_client(cluster, number) for number in range(3)]
        assert nodes[2].ledger.rows(RowQuery(places=[key(0)])).places == [None], "there is no ledger yet"
        for number in range(12):
            txn = Txn(((key(number), json.dumps({"n": number})),), ((key(number), ABSENT),))
            seq = nodes[number % 3].ledger.change(txn)
            found = nodes[(number + 1) % 3].ledger.rows(RowQuery(places=[key(number)])).places[0]
            assert found[4:] == [seq, json.dumps({"n": number})], "what was acknowledged is seen by everybody"
        assert nodes[0].ledger.change(Txn(((key(0), "{}"),), ((key(0), ABSENT),))) == key(0)

        wait_until(lambda: voter_count(cluster, 0) == 3, 30, "three keepers, so that one may die")
        cluster[0].kill()
        outcome = change(nodes[1], Txn(((key(50), "{}"),)))
        assert isinstance(outcome, int)
        assert nodes[2].ledger.rows(RowQuery(places=[key(50)])).places[0][4] >= outcome
        assert nodes[2].ledger.rows(RowQuery(usage=["object", "bucket"])).usage[0] == 13
        cluster[1].kill()
        cluster[0].start()
        cluster[1].start()
        assert rows(nodes[0]) == rows(nodes[1]) == rows(nodes[2])
        assert len(rows(nodes[0])) == 13


def test_last_of_two_voters_continues_after_forget(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2, cluster__replicas="2", cluster__write_quorum="1", repair__suspicion_min="1s") as cluster:
        assert isinstance(node_client(cluster, 0).ledger.change(Txn(((key(0), "{}"),))), int)
        wait_until(lambda: voter_count(cluster, 0) == 2, 30, "two keepers")
        node_client(cluster, 0).ledger.change(Txn(((key(1), "{}"),)))
        cluster[1].kill()
        wait_until(lambda: cluster[0].json("peers")[1]["state"] == "dead", 30, "it is known to be dead")
        wait_until(
            lambda: "buckets are unavailable" in str(cluster[0].json("status", check=False)[0]["reasons"]), 30,
            "status says what does not work",
        )
        assert cluster[0].metric("p2pfs_raft_unavailable") == cluster[0].metric("p2pfs_keepers_lack") == 1
        cluster[0].cli("forget", "node-b")
        assert isinstance(change(node_client(cluster, 0), Txn(((key(2), "{}"),))), int)
        assert len(rows(node_client(cluster, 0))) == 3


def test_two_of_five_continue_after_all_voters_are_forgotten(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 5, cluster__replicas="2", cluster__write_quorum="1", repair__suspicion_min="1s")
    for node in cluster.nodes[3:]:  # or all five would vote
        node.options["node.always_on"] = "no"
    with cluster:
        nodes = [node_client(cluster, number) for number in range(5)]
        for number in range(4):
            assert isinstance(nodes[number].ledger.change(Txn(((key(number), "{}"),))), int)
        wait_until(lambda: voter_count(cluster, 0) == 3, 30, "three keepers")
        lost = [node for node in cluster if node.name in voter_names(cluster, 0)]
        survivors = [number for number, node in enumerate(cluster) if node not in lost]
        cluster[0].kill()  # the leader
        for number in survivors:
            assert isinstance(change(nodes[number], Txn(((key(5 + number), "{}"),))), int)
        for number in survivors:
            assert len(rows(nodes[number])) == 6, "what they have seen stays"
        for node in lost:
            node.kill()
        one = cluster[survivors[0]]
        wait_until(lambda: list(one.states().values()).count("dead") == 3, 30, "they are known to be dead")
        for node in lost[:2]:
            one.cli("forget", node.name)
        wait_until(
            lambda: f"wait for {lost[2].name}," in str(one.json("status", check=False)[0]["reasons"]), 10,
            "status says who may know newer changes",
        )
        one.cli("forget", lost[2].name)
        for number in survivors:
            assert isinstance(change(nodes[number], Txn(((key(10 + number), "{}"),))), int)

        lost[0].start()  # it was forgotten by mistake, and still considers itself a voter
        returned = node_client(cluster, next(number for number, node in enumerate(cluster) if node is lost[0]))
        assert isinstance(change(returned, Txn(((key(20), "{}"),))), int)
        assert rows(returned) == rows(nodes[survivors[0]]) == rows(nodes[survivors[1]])
        assert len(rows(returned)) == 9
