"""Disks without a free byte or inode, simulated by a small tmpfs for the data directory (requires root)."""

import contextlib
import hashlib
import os
import random
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.block_copies import packed
from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.raft import s3, with_s3
from devtools.harness.s3 import make_key
from tests.cluster.trouble.small_disks import WAIT_S, fill, small_disk

MIB = 1024 * 1024

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small disk takes root")


@contextlib.contextmanager
def cluster_with(folder: Path, size: int, full: int, options: str) -> Iterator[Cluster]:
    """A cluster of `size` nodes, one of which has a small disk."""
    limits = {"cluster__replicas": str(min(2, size)), "cluster__write_quorum": str(min(2, size))}
    cluster = Cluster(folder, size, **limits)
    with small_disk(cluster[full], options), cluster:
        yield cluster


def new_file(folder: Path, name: str, size: int) -> Path:
    path = folder / name
    path.write_bytes(random.randbytes(size))
    return path


def fill_inodes(node: Node) -> None:
    """Use up the remaining inodes with unrelated files."""
    folder, numbers = node.data_dir / "fillers", iter(range(100_000))
    folder.mkdir()

    def is_full() -> bool:
        with contextlib.suppress(OSError):
            for number in numbers:
                (folder / str(number)).touch()
        return os.statvfs(node.data_dir).f_favail == 0

    wait_until(is_full, WAIT_S, "no inode is free")


def check_blocks(node: Node) -> None:
    """Check that every block file is intact, and that rejected writes left no temporary files."""
    for path in (node.data_dir / "blocks").glob("*/*"):
        with contextlib.suppress(FileNotFoundError):  # repair may drop a surplus replica meanwhile
            assert hashlib.sha256(path.read_bytes()).hexdigest() == path.name
    assert all(hashlib.sha256(data).hexdigest() == copy.name for copy, data in packed(node.data_dir))
    wait_until(lambda: not any((node.data_dir / "temp").glob("*/*")), WAIT_S, "no temporary file is left")


def await_pins(node: Node, *names: str) -> None:
    """Wait until the node lists exactly these pins. A store is acknowledged before every node has its pin."""
    wait_until(lambda: {pin["name"] for pin in node.json("ls")} == {*names}, WAIT_S, f"{node.name} lists {names}")


def get(node: Node, name: str, path: Path, folder: Path) -> None:
    """Get a stored file, and check that it equals the original."""
    target = folder / f"{name}-from-{node.name}-{random.randrange(10**9)}"
    node.cli("get", name, "-o", str(target))
    assert target.read_bytes() == path.read_bytes()


def test_full_disk_rejects_only_stores(tmp_path: Path) -> None:
    with cluster_with(tmp_path, 1, 0, "size=16m") as cluster:
        a = cluster[0]
        kept = new_file(tmp_path, "kept", 5 * MIB)
        a.cli("store", str(kept))
        filler = fill(a)
        done = a.cli("store", str(new_file(tmp_path, "more", 3 * MIB)), check=False)
        assert done.returncode == 6, done.stderr
        assert "o space" in done.stderr or "o room" in done.stderr
        check_blocks(a)
        get(a, "kept", kept, tmp_path)
        assert [pin["name"] for pin in a.json("ls")] == ["kept"]
        assert a.json("status", check=False)[0]["free_bytes"] < MIB
        a.cli("rm", "kept")
        assert a.json("ls") == []
        a.kill()
        a.start()
        a.cli("restore", "kept")
        a.cli("rm", "kept")
        filler.unlink()
        again = new_file(tmp_path, "again", 3 * MIB)
        a.cli("store", str(again))
        get(a, "again", again, tmp_path)


def test_writes_fall_back_from_a_full_disk(tmp_path: Path) -> None:
    with cluster_with(tmp_path, 3, 2, "size=12m") as cluster:
        a, b, c = cluster
        first, second = new_file(tmp_path, "first", 30 * MIB), new_file(tmp_path, "second", 10 * MIB)
        assert a.json("store", str(first))[0]["replicas"] == 2
        await_pins(c, "first")
        fill(c)
        assert a.json("store", str(second))[0]["replicas"] == 2
        check_blocks(c)
        get(c, "first", first, tmp_path)
        await_pins(b, "first", "second")
        c.kill()
        for name, path in (("first", first), ("second", second)):
            get(b, name, path, tmp_path)


def test_a_disk_without_inodes(tmp_path: Path) -> None:
    # A block store needs 4096 inodes for its shard directories.
    with cluster_with(tmp_path, 3, 2, "size=64m,nr_inodes=5000") as cluster:
        a, b, c = cluster
        fill_inodes(c)
        folder = tmp_path / "many"
        folder.mkdir()
        for number in range(150):
            new_file(folder, f"f{number}", 2000)
        assert a.json("store", str(folder))[0]["replicas"] == 2
        check_blocks(c)
        for node in (b, c):
            await_pins(node, "many")
        c.cli("get", "many", "-o", str(tmp_path / "back"))
        assert sorted(path.name for path in (tmp_path / "back").iterdir()) == sorted(
            path.name for path in folder.iterdir()
        )
        c.cli("rm", "many")
        await_pins(b)


def test_a_node_starts_on_a_full_disk_and_serves_what_it_has(tmp_path: Path) -> None:
    with cluster_with(tmp_path, 1, 0, "size=16m") as cluster:
        a = cluster[0]
        kept = new_file(tmp_path, "kept", 5 * MIB)
        a.cli("store", str(kept))
        for end in (a.stop, a.kill):
            end()
            fill(a)
            a.start()
            get(a, "kept", kept, tmp_path)
            (a.data_dir / "filler").unlink()


def test_a_bucket_on_a_full_disk_can_be_read_and_emptied(tmp_path: Path) -> None:
    (node,) = cluster = with_s3(tmp_path, 1)
    client, objects = s3(node), {f"/bkt/key{number}": b"%03d" % number * 1000 for number in range(200)}
    with small_disk(node, "size=96m"), cluster:
        make_key(node.control)
        for path, content in {"/bkt": b"", **objects, "/bkt/large": os.urandom(30 * MIB)}.items():
            assert client("PUT", path, content).status == 200
        fill(node)
        for _ in range(100):
            assert client("DELETE", objects.popitem()[0]).status == 204
        assert client("PUT", "/bkt/more", os.urandom(100_000)).status == 507
        node.stop()
        fill(node)
        node.options["storage.gc_grace"] = "0s"
        fill(node.start())
        wait_until(lambda: client("HEAD", "/bkt").status != 503, WAIT_S, "the ledger has a leader")
        assert {path: client("GET", path).body for path in objects} == objects
        assert client("DELETE", "/bkt/large").status == 204
        node.cli("gc")
        assert shutil.disk_usage(node.data_dir).free > 10 * MIB
        assert client("PUT", "/bkt/more", os.urandom(100_000)).status == 200
