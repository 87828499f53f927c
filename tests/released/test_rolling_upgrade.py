"""Buckets stay readable and writable throughout a rolling upgrade of real nodes from the last release."""

import contextlib
import http.client
import itertools
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from devtools.harness.checkout import LAST_RELEASE, checkout, is_in_history
from devtools.harness.cluster import Node, wait_until
from tests.released.mixed import WAIT_S, MixedCluster, keep_way_back, s3, use

PAUSE_S = 0.05
MAX_ELECTIONS = 20
"""One of two running voters loses them all once in a million times."""
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not is_in_history(LAST_RELEASE), reason="git lacks the release")]


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return checkout(LAST_RELEASE, tmp_path_factory.mktemp("release") / "tree")


@contextlib.contextmanager
def writing(cluster: MixedCluster) -> Iterator[list[str]]:
    """Write new objects to all nodes in turn, running or not. Yields the acknowledged paths; each body is its path."""
    acknowledged: list[str] = []
    client, is_over = s3(*cluster), threading.Event()

    def write() -> None:
        for number in itertools.count():
            path = f"/bucket/load/{number:05}"
            with contextlib.suppress(OSError, http.client.HTTPException):
                if client("PUT", path, path.encode()).status == 200:
                    acknowledged.append(path)
            if is_over.wait(PAUSE_S):
                return

    with ThreadPoolExecutor(1) as thread:
        writer = thread.submit(write)
        try:
            yield acknowledged
        finally:
            is_over.set()
        writer.result()


def check_each_pair(cluster: MixedCluster, step: str) -> None:
    """Check that a write at any node is immediately visible to reads and conditional writes at all nodes."""
    for node in cluster.running():
        body, client = f"{step} at {node.name}".encode(), s3(node)
        wait_until(lambda client=client, body=body: client("PUT", "/bucket/last", body).status == 200, WAIT_S,
                   f"a write: {body!r}")
        for other in cluster.running():
            assert s3(other)("GET", "/bucket/last").body == body, other.name
            assert s3(other)("PUT", "/bucket/last", b"", headers={"If-None-Match": "*"}).status == 412, other.name


def restart(cluster: MixedCluster, node: Node, tree: Path | None) -> None:
    """Restart the node with the release in `tree`, or with this tree. It misses some writes while it is down."""
    assert node.stop() == 0
    check_each_pair(cluster, f"without {node.name}")
    use(node, tree)
    node.start()
    cluster.wait_alive()
    check_each_pair(cluster, f"with {node.name}")


def replace_leader(cluster: MixedCluster, leader: Node, *stopped: Node) -> None:
    """Kill the leader, start the stopped nodes, and check that the next leader has the last write."""
    last = s3(leader)("GET", "/bucket/last").body
    leader.kill()
    for node in stopped:
        node.start()
    assert s3(cluster.leader())("GET", "/bucket/last").body == last
    leader.start()
    cluster.wait_alive()
    check_each_pair(cluster, f"after {leader.name}")


def check_all(cluster: MixedCluster, acknowledged: list[str]) -> None:
    """Check that no object is lost, that all listings are equal, and that all nodes are healthy."""
    assert len(acknowledged) > len(cluster.nodes)
    listings = [s3(node)("GET", "/bucket", query={"versions": ""}).body for node in cluster]
    assert len(set(listings)) == 1
    for node in cluster:
        node.cli("audit", "--wait")
        client = s3(node)
        assert [path for path in acknowledged if client("GET", path).body != path.encode()] == [], node.name
    for node in cluster:
        wait_until(lambda node=node: not node.cli("status", check=False).returncode, WAIT_S, f"{node.name} is healthy")


def test_followers_and_a_learner_are_upgraded_under_an_old_leader(tree: Path, tmp_path: Path) -> None:
    with MixedCluster(tmp_path, 4, tree) as cluster:
        cluster.bootstrap(cluster[0])
        with writing(cluster) as acknowledged:
            old = cluster.nodes.copy()
            while old:
                leader = cluster.leader()
                node = next((node for node in old if node is not leader), leader)
                restart(cluster, node, None)
                old.remove(node)
        check_all(cluster, acknowledged)


def test_old_followers_follow_a_new_leader_and_take_over_from_it(tree: Path, tmp_path: Path) -> None:
    with MixedCluster(tmp_path, 3, tree) as cluster:
        cluster.bootstrap(cluster[0])
        new, *old = cluster
        with writing(cluster) as acknowledged:
            restart(cluster, new, None)
            if (leader := cluster.leader()) is not new:  # an election with an old voter that lags
                follower = next(node for node in old if node is not leader)
                follower.stop()
                check_each_pair(cluster, "a follower lags")
                replace_leader(cluster, leader, follower)
            # Lag does not decide the winner, since a voter catches up from any member. So hold fair elections.
            for _ in range(MAX_ELECTIONS):
                if (leader := cluster.leader()) is new:
                    break
                replace_leader(cluster, leader)
            assert leader is new
            check_each_pair(cluster, "a new leader")
            new.kill()
            check_each_pair(cluster, "an old leader again")
            new.start()
            cluster.wait_alive()
            for node in old:
                restart(cluster, node, None)
        check_all(cluster, acknowledged)


def test_old_nodes_become_voters_and_learners_of_a_ledger_that_a_new_one_began(tree: Path, tmp_path: Path) -> None:
    cluster = MixedCluster(tmp_path, 4, tree)
    use(cluster[0], None)
    with cluster:
        cluster.bootstrap(cluster[0])
        with writing(cluster) as acknowledged:
            for node in cluster.nodes[1:]:
                restart(cluster, node, tree)
        check_all(cluster, acknowledged)


def test_medium_objects_are_written_to_and_through_old_nodes(tree: Path, tmp_path: Path) -> None:
    with MixedCluster(tmp_path, 3, tree) as cluster:
        cluster.bootstrap(cluster[0])
        restart(cluster, cluster[0], None)
        for number, node in enumerate(cluster):
            content = bytes([number]) * 300_000
            assert s3(node)("PUT", f"/bucket/{number}", content).status == 200
            assert all(s3(reader)("GET", f"/bucket/{number}").body == content for reader in cluster)


def test_a_cluster_without_packs_changes_to_them_under_load(tree: Path, tmp_path: Path) -> None:
    cluster = MixedCluster(tmp_path, 3, tree)
    for node in cluster:
        keep_way_back(node)
    with cluster:
        cluster.bootstrap(cluster[0])
        with writing(cluster) as acknowledged:
            restart(cluster, cluster[0], None)
            assert any(tmp_path.glob("*/blocks/*/*"))
            assert cluster[0].json("disk", "upgrade")[0]["failed"] == {}
            for node in cluster.nodes[1:]:
                restart(cluster, node, None)
            wait_until(lambda: not any(tmp_path.glob("*/blocks/*/*")), WAIT_S, "the blocks are packed")
            replace_leader(cluster, cluster.leader())
        check_all(cluster, acknowledged)
