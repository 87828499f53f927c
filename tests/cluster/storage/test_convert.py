"""Conversions between replicas and parity, and the commands that must know stripes, on real nodes."""

import io
import json
import random
import signal
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.block_copies import BlockCopy, block_copies, copies_of
from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client, errors
from p2pfs.catalog.catalog_dump import read_snapshot
from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.formats.redundancy import Coding
from tests.cluster.buckets import boto, read
from tests.cluster.storage.parity_node import MIB, is_striped, node_with_disks, values

PATIENCE_S = 300.0

pytestmark = pytest.mark.trouble


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with node_with_disks(tmp_path, 6, cluster__replicas="3", storage__gc_grace="2s") as node:
        yield node


def store(node: Node, name: str, mib: int, seed: str = "", **options: Any) -> bytes:
    data = random.Random(name + seed).randbytes(mib * MIB)
    with Client(str(node.control)) as client:
        client.store(io.BytesIO(data), name=name, **options)
    return data


def fetch(node: Node, name: str) -> bytes:
    target = node.folder / "fetched"
    node.cli("get", "--force", name, "-o", str(target))
    return target.read_bytes()


def pins(node: Node, name: str) -> list[Pin]:
    """Return the last record of each version of a name in the node's journal, oldest first."""
    journal = read_snapshot(node.data_dir / "catalog.jsonl", lambda _: None, lambda _: None)
    return sorted({it.key: it for it in journal if it.name == name}.values(), key=lambda it: it.stamp)


def has_stripes(node: Node, name: str, policy: str) -> bool:
    return all(it.coding is not None and is_striped(it.coding, policy) for it in pins(node, name))


def stored_mib(folder: Path) -> int:
    return sum(it.size for it in block_copies(*filter(Path.is_dir, folder.iterdir()))) // MIB


def await_space(nodes: Iterable[Node], folder: Path, mib: int) -> None:
    def has_shrunk() -> bool:
        for node in nodes:
            with Client(str(node.control)) as client:
                client.gc()
        return stored_mib(folder) == mib

    wait_until(has_shrunk, PATIENCE_S, f"the blocks take {mib} MiB")


def test_pins_and_objects_are_converted_and_the_space_comes_back(node: Node, tmp_path: Path) -> None:
    s3, body = boto(node), random.Random(1).randbytes(4 * MIB)
    s3.create_bucket(Bucket="bucket")
    s3.put_bucket_versioning(Bucket="bucket", VersioningConfiguration={"Status": "Enabled"})
    old = s3.put_object(Bucket="bucket", Key="a/key", Body=body)["VersionId"]
    s3.put_object(Bucket="bucket", Key="a/key", Body=b"small")
    s3.put_object(Bucket="bucket", Key="b", Body=b"other")
    listed = s3.list_object_versions(Bucket="bucket")["Versions"]
    store(node, "file", 4)
    data = store(node, "file", 4, "newer")

    with Client(str(node.control)) as client:
        with pytest.raises(errors.Refused, match="needs 11 disks"):
            client.convert(parity="8+3")
        with pytest.raises(errors.NotFound):
            client.convert(["file", "absent"], parity="4+2")
        with pytest.raises(errors.UsageError):
            client.convert(parity="4+2", replicas=3)
        assert client.convert(["file", "s3://bucket/a/"], parity="4+2", wait=True)[:3] == ("parity 4+2", 4, 0)
        assert client.convert("file", parity="4+2").changed == 0
    assert has_stripes(node, "file", "4+2") and "coding" not in values(node, "bucket")["b"]
    assert is_striped(Coding.parse(values(node, "bucket", "version")["a/key"]["coding"]))
    await_space([node], tmp_path, 18)
    assert "needs 6 disks" in node.cli("disk", "drain", str(tmp_path / "disk0"), check=False).stderr
    assert "convert --replicas=4" in node.cli("raise", "--replicas=4", "file", check=False).stderr

    assert node.json("convert", "--parity=2+2", "--wait")[0]["changed"] == 5
    await_space([node], tmp_path, 24)
    node.cli("disk", "drain", "--wait", str(tmp_path / "disk0"))
    node.cli("convert", "--replicas=3", "--wait")
    assert [it.coding for it in pins(node, "file")] == [None, None]
    assert stored_mib(tmp_path) >= 36
    await_space([node], tmp_path, 36)
    assert fetch(node, "file") == data
    assert s3.list_object_versions(Bucket="bucket")["Versions"] == listed
    assert read(s3, "bucket", "a/key", VersionId=old) == body


@pytest.mark.slow
def test_import_and_restore_keep_the_policy(tmp_path: Path) -> None:
    with node_with_disks(tmp_path, 6) as node:
        for name, mib in (("one-leaf", 1), ("file", 4)):
            data, car = store(node, name, mib, parity="4+2"), str(tmp_path / f"{name}.car")
            node.cli("export", name, "-o", car)
        (before,), used = pins(node, "file"), stored_mib(tmp_path)
        node.cli("rm", "file")
        node.cli("restore", "file")
        assert [(it.coding, it.removed) for it in pins(node, "file")] == [(before.coding, False)]
        assert stored_mib(tmp_path) == used
    with node_with_disks(tmp_path / "other", 3) as node:
        for name in ("one-leaf", "file"):
            node.cli("import", "--parity=2+1", f"--name={name}", str(tmp_path / f"{name}.car"))
        assert has_stripes(node, "file", "2+1") and fetch(node, "file") == data


@pytest.mark.slow
def test_the_old_parity_is_collected_without_a_command(tmp_path: Path) -> None:
    options = {"cluster__replicas": "2", "storage__gc_grace": "2s", "storage__disk_timeout": "60s"}
    with Cluster(tmp_path, 3, **options) as cluster:
        store(cluster[0], "file", 8)
        for policy, mib in (("--parity=2+1", 12), ("--replicas=2", 16), ("--replicas=1", 8)):
            cluster[1].cli("convert", policy, "--wait", "file")
            wait_until(lambda mib=mib: stored_mib(tmp_path) == mib, PATIENCE_S, policy)  # type: ignore[misc]


@pytest.mark.slow
def test_a_conversion_survives_kills_and_a_removal_wins(tmp_path: Path) -> None:
    options = {"cluster__replicas": "2", "storage__gc_grace": "4s", "storage__disk_timeout": "60s"}
    with Cluster(tmp_path, 3, repair__rate="4MiB", **options) as cluster:
        data = store(cluster[0], "file", 32)
        store(cluster[0], "removed", 32)
        assert cluster[0].json("convert", "--parity=2+1")[0]["pending"] == 2
        wait_until(lambda: stored_mib(tmp_path) > 129, PATIENCE_S, "some parity is written")
        cluster[0].cli("rm", "removed")
        for node in cluster:
            node.signal(signal.SIGSTOP)
        for node in cluster:
            node.kill()
        cluster[0].start()
        cluster[1].start()
        cluster.wait_alive()
        assert fetch(cluster[0], "file") == data
        cluster[2].start()
        cluster.wait_alive()
        cluster[2].cli("convert", "--parity=2+1", "--wait")
        await_space(cluster, tmp_path, 48)
        assert all(has_stripes(it, "file", "2+1") and pins(it, "removed")[0].removed for it in cluster)
        cluster[0].kill()
        assert fetch(cluster[1], "file") == data


@pytest.mark.slow
def test_a_degraded_write_waits_and_is_converted_later(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, cluster__replicas="2", storage__disk_timeout="60s") as cluster:
        first, second, third = cluster
        data = store(first, "coded", 8, parity="2+1")
        assert "needs 3 disks" in first.cli("drain", check=False).stderr
        wait_until(lambda: first.cli("can-stop", check=False).returncode == 0, PATIENCE_S, "one node may stop")
        third.kill()
        wait_until(lambda: first.states()[third.name] == "dead", PATIENCE_S, "the death is noticed")
        assert json.loads(first.cli("--json", "can-stop", check=False).stdout)["only_here_blocks"] > 0
        first.cli("export", "coded", "-o", str(tmp_path / "coded.car"))
        assert (tmp_path / "coded.car").read_bytes().count(data[-MIB:]) == 1
        first.cli("rm", "coded")
        second.cli("restore", "coded")
        store(first, "degraded", 8, parity="2+1")

        def says_why() -> bool:
            return any(f"bring back or forget {third.name}" in it for it in first.status()["reasons"])

        wait_until(says_why, PATIENCE_S, "status says why the conversion waits")
        third.start()
        wait_until(lambda: has_stripes(first, "degraded", "2+1"), PATIENCE_S, "the degraded write is converted")
        wait_until(lambda: not any("converting" in it for it in first.status()["reasons"]), PATIENCE_S, "the end")
        assert fetch(third, "coded") == data


@pytest.mark.slow
def test_a_node_with_stripes_is_drained(tmp_path: Path) -> None:
    with Cluster(tmp_path, 4, cluster__replicas="2", storage__disk_timeout="60s") as cluster:
        data = store(cluster[0], "file", 16, parity="2+1")
        cluster[3].cli("drain", "--wait")
        cluster[3].stop()
        cluster[2].kill()
        assert fetch(cluster[0], "file") == data


@pytest.mark.slow
def test_replicas_are_repaired_while_the_stripes_of_a_removed_pin_have_their_leaves(tmp_path: Path) -> None:
    with node_with_disks(tmp_path, 3, cluster__replicas="2") as node, Client(str(node.control)) as client:
        data = random.Random(1).randbytes(8 * MIB)
        client.store(io.BytesIO(data), name="coded", parity="2+1")
        client.store(io.BytesIO(data), name="plain")
        node.cli("rm", "coded")
        client.gc()
        leaves = {data[start : start + MIB] for start in range(0, len(data), MIB)}

        def copies(leaf: bytes) -> list[BlockCopy]:
            return copies_of(multihash(SHA2_256, leaf), *tmp_path.glob("disk*"))

        for leaf in leaves:
            for copy in copies(leaf)[1:]:
                copy.unlink()
        node.stop()
        node.start()
        wait_until(lambda: all(len(copies(it)) >= 2 for it in leaves), PATIENCE_S, "each leaf is on two disks")
