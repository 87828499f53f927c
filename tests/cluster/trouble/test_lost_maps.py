"""A stripe map is lost with the disks. Whichever way the content comes back, `status` must stop saying `lost`."""

from __future__ import annotations

from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.parity import StripeWatch, pin_maps
from devtools.harness.raft import is_healthy, reasons
from p2pfs.core.ipld.multihash import digest_of
from tests.cluster.buckets import boto, read, serving
from tests.cluster.trouble.disks import MIB, make_file
from tests.cluster.trouble.test_disks import await_state, configure, make_disks

WAIT_S = 180
"""The walk that forgets a replaced map waits ten times as long as the last one took: 80 s after one of 8 s."""


def lose(node: Node, disks: list[Path], pattern: str = "*") -> None:
    """Stop the node and delete blocks."""
    node.stop()
    lost = [path for disk in disks for path in disk.glob(f"blocks/*/{pattern}")]
    assert lost
    for path in lost:
        path.unlink()


def await_healthy(node: Node) -> None:
    node.cli("audit", "--wait", check=False)

    def is_done() -> bool:
        status = node.status()
        return is_healthy(node) and status["audit"]["is_current"] and "converting" not in str(status["reasons"])

    try:
        wait_until(is_done, WAIT_S, "the node is healthy")
    except TimeoutError:
        pytest.fail(reasons(node))


def machine(folder: Path) -> tuple[Cluster, list[Path]]:
    cluster, disks = Cluster(folder, 1, cluster__parity="2+1", cluster__replicas="2"), make_disks(folder, 3)
    configure(cluster[0], disks)
    return cluster, disks


@pytest.mark.parametrize("way", ["s3 import", "store --replicas=2", "import --name=other", "fewer disks"])
def test_content_that_comes_back_is_not_lost(tmp_path: Path, way: str) -> None:
    cluster, disks = machine(tmp_path)
    file, car, backup = make_file(tmp_path / "film", 4 * MIB), str(tmp_path / "film.car"), str(tmp_path / "backup")
    name = "s3://bkt/film" if way == "s3 import" else "film"
    with cluster as (node,):
        node.cli("s3", "mb", "bkt")
        node.cli("store", f"--name={name}", str(file))
        node.cli("s3", "export", backup)
        node.cli("export", name, "-o", car)
        lose(node, disks)
        node.options["cluster.parity"] = "2+1" if way == "fewer disks" else "off"  # the same map is not written again
        node.start().cli("audit", "--wait", check=False)
        wait_until(lambda: node.status()["verdict"] == "lost", WAIT_S, "the loss is reported")
        if way == "fewer disks":
            configure(node, disks[:2])
            await_state(node, disks[2], "missing")
            node.cli("disk", "forget", str(disks[2]))
            node.cli("store", str(file))
            wait_until(lambda: node.status()["verdict"] == "healthy", WAIT_S, "it has replicas for now")
        else:
            node.cli(*way.split(), {"s3": backup, "store": str(file), "import": car}[way.split()[0]])
            await_healthy(node)
        node.cli("get", name, str(tmp_path / "out"))
        assert (tmp_path / "out").read_bytes() == file.read_bytes()


@pytest.mark.parametrize("command", ["convert --replicas=2 --wait", "restore film"])
def test_a_lost_map_of_complete_content_is_replaced(tmp_path: Path, command: str) -> None:
    cluster, disks = machine(tmp_path)
    with cluster as (node,):
        node.cli("store", str(make_file(tmp_path / "film", 4 * MIB)))
        StripeWatch(cluster, WAIT_S).await_settled(disks=1, nodes=0)
        (root,) = pin_maps(node)
        if command.startswith("restore"):
            node.cli("rm", "film")
        lose(node, disks, f"{digest_of(root.multihash).hex()}*")
        node.start().cli(f"--timeout={WAIT_S}s", *command.split())
        await_healthy(node)


def test_a_lost_map_of_an_uploaded_part_is_replaced(tmp_path: Path) -> None:
    data = make_file(tmp_path / "film", 4 * MIB).read_bytes()
    with serving(tmp_path, 3, cluster__parity="2+1", cluster__replicas="2") as cluster:
        node, s3 = cluster[0], boto(cluster[0])
        s3.create_bucket(Bucket="bkt")
        upload = {"Bucket": "bkt", "Key": "film"}
        upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
        etag = s3.upload_part(**upload, PartNumber=1, Body=data)["ETag"]
        for it in cluster:
            it.stop()
        maps = [it for it in tmp_path.glob("node-*/blocks/*/*") if it.read_bytes().startswith(b'{"')]
        assert maps
        for path in maps:
            path.unlink()
        cluster.start()
        await_healthy(node)
        wait_until(lambda: not node.json("gc", check=False)[0]["held_up"], WAIT_S, "the old map holds nothing up")
        s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
        await_healthy(node)
        assert read(s3, "bkt", "film") == data


@pytest.mark.parametrize("smallest_lost", [0, MIB], ids=["maps too", "only stripes"])
def test_an_import_restores_retagged_objects_and_their_copies_on_three_nodes(
    tmp_path: Path, smallest_lost: int
) -> None:
    data, backup = make_file(tmp_path / "film", 4 * MIB).read_bytes(), str(tmp_path / "backup")
    with serving(tmp_path, 3, cluster__parity="2+1", cluster__replicas="2") as cluster:
        node, s3 = cluster[0], boto(cluster[0])
        s3.create_bucket(Bucket="bkt")
        s3.put_object(Bucket="bkt", Key="film", Body=data)
        node.cli("s3", "export", backup)
        s3.put_object_tagging(Bucket="bkt", Key="film", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
        s3.copy_object(Bucket="bkt", Key="copy", CopySource="bkt/film")
        node.cli("snapshot", "bkt")
        for it in cluster:
            it.stop()
        for path in tmp_path.glob("node-*/blocks/*/*"):
            if path.stat().st_size >= smallest_lost:
                path.unlink()
        cluster.start()
        wait_until(lambda: node.status()["verdict"] == "lost", WAIT_S, "the loss is reported")
        if not smallest_lost:  # the backup does not have its directory
            node.cli("rm", "bkt@*")
        assert node.json("s3", "import", backup)[-1]["kept"] == 1
        assert read(s3, "bkt", "film") == read(s3, "bkt", "copy") == data
        await_healthy(node)
