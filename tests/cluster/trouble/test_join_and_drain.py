"""Nodes join, drain, and are forgotten or replaced while files are being stored and read."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import errors
from p2pfs.core.ipld.cid import CID
from tests.cluster.trouble.disks import (
    MIB,
    branches,
    content,
    disks,
    id_of,
    is_settled,
    leaves,
    make_file,
    over_replicated,
    owned_blocks,
    peers,
    placement,
    state,
    store,
    total,
    under_replicated,
)

TIMEOUT_S = 60.0


def nodes(folder: Path, size: int, **options: str) -> Cluster:
    """Return a cluster with two replicas, in which a dead node's shards are taken over after 2 s."""
    return Cluster(folder, size, **{
        "cluster__replicas": "2", "cluster__write_quorum": "2", "repair__out_after": "2s",
        "repair__sync_interval": "500ms", **options,
    })


def populate(cluster: Cluster, folder: Path, count: int = 4, size: int = 8 * MIB) -> dict[CID, bytes]:
    """Store some files, and wait until they are fully replicated."""
    files = {}
    for number in range(count):
        path = make_file(folder / f"filled-{number}", size)
        files[store(cluster[number % len(cluster.running())], path)] = path.read_bytes()
    wait_until(lambda: not under_replicated(disks(cluster), files, 2), TIMEOUT_S, "all copies are there at first")
    wait_until(lambda: all(is_settled(node) for node in cluster), TIMEOUT_S, "the audits are at rest")
    return files


@contextmanager
def under_load(node: Node, folder: Path, files: dict[CID, bytes]) -> Iterator[dict[CID, bytes]]:
    """Run stores and gets through a node while the body runs, and check that all of them succeed.

    Yields a dict that grows with the files stored in the meantime.
    """
    stop = threading.Event()
    problems: list[str] = []
    stored: dict[CID, bytes] = {}
    rounds = 0

    def use() -> None:
        nonlocal rounds
        try:
            while not stop.is_set():
                path = make_file(folder / f"meanwhile-{rounds}", MIB)
                stored[store(node, path)] = path.read_bytes()
                for cid, expected in [*files.items(), *stored.items()]:
                    if content(node, cid) != expected:
                        problems.append(f"{cid}: other bytes")
                rounds += 1
                stop.wait(0.2)  # leave the nodes time for the work that the test is waiting for
        except errors.P2pfsError as error:
            problems.append(repr(error))

    thread = threading.Thread(target=use)
    thread.start()
    try:
        yield stored
        wait_until(lambda: rounds > 0 or not thread.is_alive(), 60, "all was read at least once")
    finally:
        stop.set()
        thread.join(60)
    assert problems == []
    assert rounds


def wait_healthy(node: Node) -> None:
    """Wait for a healthy verdict. A member that responds late makes it unhealthy for a moment."""
    wait_until(lambda: node.json("status", check=False)[0]["verdict"] == "healthy", 60, f"{node.name}: all is well")


def add_node(cluster: Cluster, name: str) -> Node:
    """Add a node to the cluster, without starting it."""
    first = cluster[0]
    node = Node(cluster.folder, name, {
        key: value for key, value in first.options.items() if not key.startswith("node.") and key != "cluster.seeds"
    })
    node.options["cluster.seeds"] = ",".join(it.address for it in cluster)
    cluster.nodes.append(node)
    return node


def test_a_joining_node_gets_its_share_and_nothing_else_is_copied(tmp_path: Path) -> None:
    with nodes(tmp_path, 3) as cluster:
        old = list(cluster)
        files = populate(cluster, tmp_path)
        sizes = leaves(disks(old), files)
        repaired = total(old, "p2pfs_bytes_repaired_total")
        with under_load(cluster[1], tmp_path, files) as stored:
            new = add_node(cluster, "node-d").start()
            cluster.wait_alive()
            owners = placement(peers(old[0]))
            ideal = owned_blocks(sizes, owners, id_of(old[0], new), 2)
            wait_until(lambda: ideal <= disks([new])[0].blocks.keys(), TIMEOUT_S, "the newcomer has its share")
        wait_until(lambda: all(is_settled(node) for node in cluster), TIMEOUT_S, "the audits are at rest")
        everything = {**files, **stored}
        wait_until(
            lambda: not over_replicated(disks(cluster), everything, 2), TIMEOUT_S, "the others gave up what is surplus"
        )
        census = disks(cluster)
        assert not under_replicated(census, everything, 2)
        for node, disk in zip(cluster, census, strict=True):
            expected = owned_blocks(leaves(census, everything), owners, id_of(old[0], node), 2)
            assert set(disk.blocks) == expected | branches(census, everything)
        moved = new.metric("p2pfs_bytes_repaired_total")
        ideal_bytes = sum(sizes[leaf] for leaf in ideal)
        meanwhile_bytes = sum(len(data) for data in stored.values())  # some of it may have gone to the old owners
        assert ideal_bytes > 8 * MIB
        assert ideal_bytes <= moved <= 1.1 * ideal_bytes + meanwhile_bytes
        assert total(old, "p2pfs_bytes_repaired_total") - repaired <= meanwhile_bytes


def test_full_joining_node_does_not_refetch(tmp_path: Path) -> None:
    with nodes(tmp_path, 2) as cluster:
        files = populate(cluster, tmp_path)
        roots = list(files)
        small = add_node(cluster, "node-z")
        small.options["storage.max_size"] = "1MiB"
        small.start()

        def is_displaced() -> bool:
            health = small.json("status", check=False)[0]["health"]
            return health["displaced_blocks"] > 0 and not health["missing_blocks"]

        wait_until(is_displaced, TIMEOUT_S, "it knows that others hold its share")
        wait_healthy(cluster[0])
        status = cluster[0].json("status", check=False)[0]
        assert any("no free space" in reason and "node-z" in reason for reason in status["reasons"])
        assert under_replicated(disks(cluster), roots, 2) == 0
        fetched = small.metric("p2pfs_blocks_fetched_total")
        small.cli("audit", "--wait", check=False)
        assert small.metric("p2pfs_blocks_fetched_total") <= fetched + 1, "nothing is fetched to be refused"
        assert is_displaced()


def test_drain_hands_over_all_blocks(tmp_path: Path) -> None:
    cluster = nodes(tmp_path, 5)
    cluster[2].options["storage.max_size"] = "6MiB"  # lower-ranked nodes take the blocks of a full one
    with cluster:
        stay, leaving = list(cluster)[:4], cluster[4]
        files = populate(cluster, tmp_path)
        with under_load(cluster[0], tmp_path, files) as stored:
            done = leaving.json("drain", "--wait")[0]
        assert done["is_drained"]
        assert done["left_blocks"] == 0
        # This must hold immediately, because the operator may power off the node as soon as the command returns.
        with cluster.frozen():
            assert not under_replicated(disks(stay), files, 2)
        wait_until(lambda: state(stay[0], leaving) == "draining", 60, "it is not suspected by mistake, either")
        wait_until(lambda: not under_replicated(disks(stay), stored, 2), 60, "the others have what came at last")
        assert leaving.stop() == 0
        for node in stay:
            wait_until(lambda node=node: state(node, leaving) in ("", "left"), 60, f"{node.name}: it left the table")
        wait_until(lambda: all(is_settled(node) for node in stay), 60, "and that was all")
        wait_healthy(stay[0])


def test_drain_resumes_after_a_kill_and_can_be_cancelled(tmp_path: Path) -> None:
    with nodes(tmp_path, 4, repair__rate="2MiB", repair__out_after="10m") as cluster:
        stay, leaving = list(cluster)[:3], cluster[3]
        files = populate(cluster, tmp_path)
        left = leaving.json("drain")[0]
        assert left["is_draining"]
        assert not left["is_drained"]
        wait_until(lambda: total(stay, "p2pfs_blocks_repaired_total") > 2, 60, "it has begun")
        leaving.kill()
        with cluster.frozen():
            assert under_replicated(disks(stay), files, 2), "the kill came too late to be in the middle"
        leaving.start()
        assert leaving.json("status", check=False)[0]["is_draining"]
        assert leaving.json("drain", "--wait")[0]["is_drained"]
        with cluster.frozen():
            assert not under_replicated(disks(stay), files, 2)
        # After the drain is cancelled, the node gets its share back.
        assert not leaving.json("drain", "--cancel")[0]["is_draining"]
        owners = placement(peers(leaving))
        assert id_of(leaving, leaving) in owners.order(0)
        expected = owned_blocks(leaves(disks(stay), files), owners, id_of(leaving, leaving), 2)
        wait_until(lambda: expected <= disks([leaving])[0].blocks.keys(), TIMEOUT_S, "it has its share again")
        leaving.kill()
        leaving.start()
        assert not leaving.json("status", check=False)[0]["is_draining"]


def test_a_drain_is_refused_when_too_few_would_remain(tmp_path: Path) -> None:
    with nodes(tmp_path, 2) as cluster:
        refused = cluster[1].cli("drain", check=False)
        assert refused.returncode == 8
        assert "2 replicas" in refused.stderr
        assert "node-a" in refused.stderr
        assert not cluster[1].json("status", check=False)[0]["is_draining"]
        assert state(cluster[0], cluster[1]) == "alive"


def test_forget_removes_only_dead_members(tmp_path: Path) -> None:
    with nodes(tmp_path, 4, repair__out_after="10m") as cluster:
        a, gone = cluster[0], cluster[3]
        assert a.cli("forget", gone.name, check=False).returncode == 9
        unknown = a.cli("forget", "nobody", check=False)
        assert unknown.returncode == 3
        assert "node-d" in unknown.stderr  # the error lists the existing members
        files = populate(cluster, tmp_path, 1)
        gone.kill()
        wait_until(lambda: state(a, gone) == "dead", 60, "it counts as dead")
        assert a.json("forget", gone.name)[0]["name"] == gone.name
        for node in cluster.running():
            wait_until(lambda node=node: state(node, gone) in ("", "left"), 60, f"{node.name} heard of it")
        # A forgotten member is gone permanently, so repair does not wait for out_after.
        wait_until(
            lambda: not under_replicated(disks(cluster.running()), files, 2), TIMEOUT_S, "its copies are made up for"
        )
        gone.start()  # if it is alive after all, it becomes a member again
        wait_until(lambda: state(a, gone) == "alive", 60, "it said so")


def test_a_replaced_node_costs_no_data(tmp_path: Path) -> None:
    with nodes(tmp_path, 3) as cluster:
        stay, broken = list(cluster)[:2], cluster[2]
        files = populate(cluster, tmp_path)
        with under_load(cluster[0], tmp_path, files) as stored:
            old_id = id_of(cluster[0], broken)
            broken.kill()
            shutil.rmtree(broken.data_dir)
            wait_until(lambda: state(cluster[0], broken) == "dead", 60, "it counts as dead")
            broken.start()  # with a new disk, under the old name and address
            wait_until(lambda: len([row for row in peers(cluster[0]) if row.name == broken.name]) == 2, 60, "it is new")
            assert cluster[0].json("forget", broken.name)[0]["id"] == old_id
        everything = {**files, **stored}
        wait_until(lambda: not under_replicated(disks(cluster), everything, 2), TIMEOUT_S, "every copy is back")
        for node in cluster:
            wait_until(lambda node=node: [row.state for row in peers(node)] == ["alive"] * 3, 60, "three again")
        wait_until(lambda: all(is_settled(node) for node in cluster), TIMEOUT_S, "the audits are at rest")
        wait_healthy(cluster[0])
        for cid, expected in everything.items():
            assert content(broken, cid) == expected
        assert not [node for node in stay if node.process is None or node.process.poll() is not None]
