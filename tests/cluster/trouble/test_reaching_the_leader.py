"""Nodes keep serving buckets while their Raft leader stops, or while only they cannot reach it."""

from __future__ import annotations

import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.network import Network
from devtools.harness.raft import await_voters, leader, reasons
from p2pfs.core.meta.ledger import RowKey, Txn
from p2pfs.gateway.common.node_client import NodeClient

ROW_KEY = RowKey("object", "bucket", "key")


def write(node: Node) -> int:
    seq = NodeClient(str(node.control)).ledger.change(Txn(((ROW_KEY, "{}"),)))
    assert isinstance(seq, int)
    return seq


def read(node: Node) -> int:
    return int(NodeClient(str(node.control)).ledger.rows(places=[ROW_KEY])["places"][0][4])


def roles(cluster: Cluster) -> tuple[Node, list[Node], Node]:
    """Create a ledger on four nodes. Return its leader, the two other voters, and the learner."""
    write(cluster[0])
    await_voters(cluster, 3)
    first = leader(cluster)
    learner = next(node for node in cluster if not node.metric("p2pfs_raft_is_voter"))
    return first, [node for node in cluster if node not in (first, learner)], learner


def test_stopping_leader_is_replaced_while_it_finishes_its_requests(tmp_path: Path) -> None:
    with Cluster(tmp_path, 4) as cluster:
        old, voters, learner = roles(cluster)
        source, sink = os.pipe()
        with ThreadPoolExecutor(1) as pool, open(source, "rb") as pipe, open(sink, "wb", buffering=0) as feed:
            store = pool.submit(old.cli, "store", "--name=slow", "-", stdin=pipe)
            feed.write(bytes(2**20))  # more than a pipe holds, so the request has begun
            old.signal(signal.SIGTERM)
            wait_until(lambda: not old.control.exists(), 30, "it no longer listens")
            for node in (learner, *voters):
                assert write(node) == read(learner)
            feed.close()
            assert store.result(), "the writes did not have to wait until this request was cut off"
        assert old.stop() == 0


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ip"), reason="network namespaces take root, and ip")
def test_nodes_that_are_cut_off_from_the_leader_go_through_another_voter(tmp_path: Path) -> None:
    network, cluster = Network(4), Cluster(tmp_path, 4)
    for number, node in enumerate(cluster):
        node.address = node.options["node.listen"] = f"{network.ip(number)}:4801"
        node.prefix = network.inside(number)
        node.options["cluster.seeds"] = cluster[0].address
    with network, cluster, ExitStack() as cuts:
        first, (voter, relay), learner = roles(cluster)
        for node in (voter, learner):
            pair = cluster.nodes.index(node), cluster.nodes.index(first)
            cuts.enter_context(network.cut(*pair))
            cuts.enter_context(network.cut(*reversed(pair)))
        for node, other in ((voter, learner), (learner, voter)):
            assert write(first) == read(node)
            assert write(node) == read(first) == read(other)
            assert f"{node.name} is cut off from the Raft leader" in reasons(node)
        assert leader(cluster) is first
        voter.cli("ledger", "transfer-leader", relay.name)
        assert leader(cluster) is relay and write(voter) == read(learner)
        cuts.close()
        await_voters(cluster, 3)
