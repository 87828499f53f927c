"""Interrupted commands, and nodes that have a wrong identity or cannot start. Each test has its own cluster."""

import errno
import fcntl
import os
import random
import secrets
import shutil
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import CLI, Cluster, Node, frozen, wait_until
from p2pfs.daemon import TARGET_OPEN_FILES

MIB = 1024 * 1024
LARGE_BYTES = 100 * MIB
"""Large enough that a command can be interrupted midway."""
FAILING_START = """
import p2pfs.patched, os, sys
from p2pfs import daemon
from p2pfs.node.node import Node

def start(node):
    raise OSError(code := int(sys.argv[1]), os.strerror(code))

Node.start = start
sys.exit(daemon.main(sys.argv[2:]))
"""
"""Runs `p2pfs-node`, whose start fails with the errno in the first argument."""


def make_file(path: Path, size: int) -> Path:
    """Write a file of random bytes."""
    with path.open("wb") as file:
        for _ in range(size // MIB):
            file.write(random.randbytes(MIB))
    return path


def written(node: Node) -> int:
    """Return the bytes that the process has written, from proc(5). A busy node would answer a request too late."""
    assert node.process is not None
    lines = Path(f"/proc/{node.process.pid}/io").read_text().splitlines()
    return int(next(line for line in lines if line.startswith("wchar:")).split()[1])


def is_locked(path: Path) -> bool:
    with path.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def three(folder: Path, **options: str) -> Cluster:
    """Return a cluster of three nodes with two replicas."""
    return Cluster(folder, 3, **{"cluster__replicas": "2", "cluster__write_quorum": "2", **options})


def get_halfway(cluster: Cluster, path: Path, target: Path) -> subprocess.Popen[bytes]:
    """Start a get at node-b that writes some local leaves, but cannot finish because the other nodes are paused."""
    a, b, c = cluster
    cid = a.json("store", str(path))[0]["cid"]
    b.cli("stat", cid)  # this fetches the branch to node-b
    for node in (a, c):
        node.signal(signal.SIGSTOP)
    before = written(b)
    process = subprocess.Popen([sys.executable, str(CLI), f"--node={b.control}", "get", cid, "-o", str(target)])
    wait_until(lambda: written(b) >= before + MIB, 60, "it writes")
    return process


def test_an_interrupted_get_leaves_nothing_under_the_name_and_continues(tmp_path: Path) -> None:
    path = make_file(tmp_path / "f", LARGE_BYTES)
    target = tmp_path / "back"
    with three(tmp_path) as cluster:
        a, b, c = cluster
        process = get_halfway(cluster, path, target)
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130
        assert not target.exists()
        (part,) = tmp_path.glob(".back.*.p2pfs-part")
        wait_until(lambda: not is_locked(part), 60, "the node lets go of it")
        for node in (a, c):
            node.signal(signal.SIGCONT)
        cluster.wait_alive()
        with part.open("rb") as partial, path.open("rb") as whole:
            missing = sum(partial.read(MIB) != whole.read(MIB) for _ in range(LARGE_BYTES // MIB))
        assert 0 < missing < LARGE_BYTES // MIB
        before = b.metric("p2pfs_blocks_read_total")
        b.cli("get", "f", "-o", str(target))
        assert target.read_bytes() == path.read_bytes()
        assert b.metric("p2pfs_blocks_read_total") - before == missing, "it went on where it was"


def test_an_interrupted_store_is_invisible_and_continues(tmp_path: Path) -> None:
    path = make_file(tmp_path / "f", 20 * MIB)
    os.truncate(path, 100_000 * MIB)  # the SHA-256 of this hole takes a minute: the store cannot end too early
    with three(tmp_path) as cluster:
        a = cluster[0]

        def replicated_blocks() -> int:
            copies = Counter(block.name for node in cluster for block in block_copies(node.data_dir))
            return sum(count >= 2 for count in copies.values())

        process = subprocess.Popen([sys.executable, str(CLI), f"--node={a.control}", "store", str(path)])
        wait_until(lambda: replicated_blocks() > 15, 60, "it stores")
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130
        assert a.json("ls") == []
        os.truncate(path, 20 * MIB)
        receipt = a.json("store", str(path))[0]
        assert receipt["new_blocks"] < receipt["blocks"] - 10


def test_node_with_another_secret_cannot_join(tmp_path: Path) -> None:
    with three(tmp_path) as cluster:
        outsider = Node(tmp_path, "stranger", {
            "cluster.secret": secrets.token_hex(32), "cluster.seeds": cluster[0].address,
        })
        outsider.start()
        try:
            wait_until(lambda: cluster[0].address in outsider.log(), 60, "it tries")
            assert set(outsider.states()) == {"stranger"}
            assert "stranger" not in cluster[0].states()
            assert "secret" in outsider.log()
        finally:
            outsider.kill()


def test_second_node_with_the_same_identity_exits(tmp_path: Path) -> None:
    with three(tmp_path) as cluster:
        a, b, _ = cluster
        clone = Node(tmp_path, "double", {**b.options, "node.name": "double"})
        clone.options["node.data_dir"], clone.options["node.listen"] = str(clone.data_dir), clone.address
        with frozen(b):
            shutil.copytree(b.data_dir, clone.data_dir, ignore=shutil.ignore_patterns("*.sock", "lock", "catalog*"))
        clone.start(wait=False)
        assert clone.process is not None
        assert clone.process.wait(60) == 9, clone.log()
        assert "identity" in clone.log()
        wait_until(lambda: a.states().get("node-b") == "alive", 60, "the first one is a member under its name again")


def test_startup_conflicts_are_reported(tmp_path: Path) -> None:
    first = Node(tmp_path, "first", {}).start()
    try:
        same_port = Node(tmp_path, "port", {"node.listen": first.address})
        same_port.start(wait=False)
        assert same_port.process is not None
        assert same_port.process.wait(60) == 9
        assert "in use" in same_port.log()
        same_dir = Node(tmp_path, "dir", {"node.data_dir": str(first.data_dir)})
        same_dir.start(wait=False)
        assert same_dir.process is not None
        assert same_dir.process.wait(60) == 9
        assert f"pid {first.process.pid if first.process else 0}" in same_dir.log()
    finally:
        assert first.stop() == 0
    other = Node(tmp_path, "first", {"cluster.secret": secrets.token_hex(32)})
    other.start()  # a lone node may join a cluster ...
    other.stop()
    another = Node(tmp_path, "first", {"cluster.secret": secrets.token_hex(32)})
    another.start(wait=False)  # ... but must not switch clusters by accident
    assert another.process is not None
    assert another.process.wait(60) == 9
    assert "another cluster" in another.log()


def test_a_data_directory_that_cannot_be_written(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("no directory")
    node = Node(tmp_path, "n", {"node.data_dir": str(tmp_path / "file" / "data")})
    node.data_dir = tmp_path / "unused"
    node.start(wait=False)
    assert node.process is not None
    assert node.process.wait(60) in (2, 9)
    assert str(tmp_path / "file") in node.log()


@pytest.mark.parametrize("code", [errno.EIO, errno.EROFS])
def test_a_disk_error_during_a_start_points_to_the_disk(tmp_path: Path, code: int) -> None:
    config = tmp_path / "node.ini"
    config.write_text(f"[node]\ndata_dir = {tmp_path}/data\nlisten = 127.0.0.1:0\n")
    command = [sys.executable, "-c", FAILING_START, str(code), "-c", str(config)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 7, result.stderr
    assert f"{os.strerror(code)}; check the disk" in result.stderr
    assert "Traceback" not in result.stderr


def test_unresponsive_seeds_do_not_block_startup(tmp_path: Path) -> None:
    import socket

    with socket.create_server(("127.0.0.1", 0)) as silent:
        dead = f"127.0.0.1:{silent.getsockname()[1]}"
        node = Node(tmp_path, "n", {"cluster.seeds": f"{dead},127.0.0.1:1", "cluster.secret": secrets.token_hex(32)})
        node.start()
        try:
            wait_until(lambda: dead in node.log() and "127.0.0.1:1:" in node.log(), 60, "both are named")
            assert node.log().index("node ready") < node.log().index(dead), "it does not wait for them"
            status = node.json("status", check=False)[0]
            assert status["verdict"] == "degraded"
            assert any("any seed" in reason for reason in status["reasons"])
            small = make_file(tmp_path / "small", 1000)
            done = node.cli("store", str(small), check=False)
            assert done.returncode == 8, "it is not alone, so it does not decide alone"
        finally:
            assert node.stop() == 0


def test_node_raises_its_open_file_limit(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1)
    node = cluster[0]
    node.prefix = ["sh", "-c", 'ulimit -Sn 256 && exec "$@"', "sh"]
    with cluster:
        tree = tmp_path / "tree"
        tree.mkdir()
        for number in range(600):
            (tree / str(number)).write_text(str(number))
        assert node.json("store", str(tree))[0]["new_blocks"] == 601
        assert node.process is not None
        limits = Path(f"/proc/{node.process.pid}/limits").read_text()
    row = next(line for line in limits.splitlines() if line.startswith("Max open files")).split()
    assert int(row[3]) == min(int(row[4]), TARGET_OPEN_FILES)
