"""Erasure-coded buckets on a real node with several disks, used with boto3."""

import io
import json
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import Node, wait_until
from p2pfs import Client, errors
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.ledger import conflict_rows
from p2pfs.ledger.rows import RowKey, value_of
from tests.cluster.buckets import boto, change, read, rows, serving
from tests.cluster.storage.parity_node import MIB, is_striped, node_with_disks, values

SSE_C = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}

pytestmark = pytest.mark.trouble


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with node_with_disks(tmp_path_factory.mktemp("parity"), 6, cluster__replicas="2") as node:
        yield node


def new_bucket(node: Node, name: str, setting: str) -> Any:
    s3 = boto(node)
    s3.create_bucket(Bucket=name)
    with Client(str(node.control)) as client:
        client.bucket_parity(name, setting)
    return s3


def content(seed: str, size: int) -> bytes:
    return random.Random(seed).randbytes(size)


def coding(node: Node, bucket: str, key: str) -> Coding:
    value = values(node, bucket)[key]
    parsed = Coding.parse(value["coding"])
    assert value["replicas"] == parsed.policy.replicas
    return parsed


def upload(s3: Any, bucket: str, key: str, parts: list[bytes | str]) -> dict[str, Any]:
    """Upload parts, each its content or the source of a copy, and return the arguments that complete the upload."""
    name = {"Bucket": bucket, "Key": key, "UploadId": s3.create_multipart_upload(Bucket=bucket, Key=key)["UploadId"]}
    listed = []
    for number, part in enumerate(parts, 1):
        if isinstance(part, bytes):
            response = s3.upload_part(**name, PartNumber=number, Body=part)
        else:
            response = s3.upload_part_copy(**name, PartNumber=number, CopySource=part)["CopyPartResult"]
        listed.append({"PartNumber": number, "ETag": response["ETag"]})
    return name | {"MultipartUpload": {"Parts": listed}}


def test_the_setting_is_shown_checked_and_removed_with_its_bucket(node: Node) -> None:
    s3 = new_bucket(node, "setting", "default")
    assert "2 replicas, the cluster's default" in node.cli("s3", "parity", "setting").stdout
    shown = json.loads(node.cli("--json", "s3", "parity", "s3://setting", "4+2").stdout)
    assert shown == {"name": "setting", "setting": "4+2", "parity": "4+2", "replicas": 3}
    with Client(str(node.control)) as client:
        with pytest.raises(errors.Refused, match=r"needs 11 disks.*parity 3\+3"):
            client.bucket_parity("setting", "8+3")
        with pytest.raises(errors.UsageError):
            client.bucket_parity("setting", "much")
        with pytest.raises(errors.NotFound):
            client.bucket_parity("absent", "off")
        assert client.bucket_parity("setting").setting == "4+2"
        s3.delete_bucket(Bucket="setting")
        s3.create_bucket(Bucket="setting")
        assert client.bucket_parity("setting").setting == "default"


def test_every_write_records_the_coding_and_every_rewrite_keeps_it(node: Node) -> None:
    s3, data = new_bucket(node, "writes", "4+2"), content("writes", 2 * MIB)
    s3.put_object(Bucket="writes", Key="plain", Body=data)
    s3.put_object(Bucket="writes", Key="sealed", Body=data, **SSE_C)
    s3.put_object(Bucket="writes", Key="small", Body=b"small")
    s3.put_object(Bucket="writes", Key="conditional", Body=b"small", IfNoneMatch="*")
    with Client(str(node.control)) as client:
        client.store(io.BytesIO(content("linked", 2 * MIB)), name="s3://writes/linked")
    assert all(is_striped(coding(node, "writes", key)) for key in ("plain", "sealed", "linked"))
    assert coding(node, "writes", "small") == coding(node, "writes", "conditional") == Coding(Redundancy(4, 2))
    assert (read(s3, "writes", "plain"), read(s3, "writes", "sealed", **SSE_C)) == (data, data)

    before = coding(node, "writes", "plain")
    s3.put_object_tagging(Bucket="writes", Key="plain", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    s3.put_object_acl(Bucket="writes", Key="plain", ACL="private")
    s3.put_bucket_versioning(Bucket="writes", VersioningConfiguration={"Status": "Enabled"})
    newer = s3.put_object(Bucket="writes", Key="plain", Body=b"newer")["VersionId"]
    assert values(node, "writes", "version")["plain"]["coding"] == str(before)
    s3.delete_object(Bucket="writes", Key="plain", VersionId=newer)
    assert coding(node, "writes", "plain") == before


def test_completing_an_upload_joins_the_maps_and_moves_no_data(node: Node) -> None:
    s3, first, last = new_bucket(node, "parts", "4+2"), content("first", 5 * MIB), content("last", 2 * MIB)
    s3.put_object(Bucket="parts", Key="source", Body=first)
    arguments = upload(s3, "parts", "whole", ["parts/source", last])
    maps = [Coding.parse(value_of(row)["coding"]).map for row in rows(node, "part", "parts")]
    assert maps[0] == coding(node, "parts", "source").map
    written = node.metric("p2pfs_bytes_written_total")
    s3.complete_multipart_upload(**arguments)
    assert node.metric("p2pfs_bytes_written_total") - written < MIB
    whole = coding(node, "parts", "whole")
    assert is_striped(whole) and whole.map not in maps and read(s3, "parts", "whole") == first + last


def test_a_copy_and_a_snapshot_share_the_maps(node: Node) -> None:
    s3, data = new_bucket(node, "shared", "4+2"), content("shared", 4 * MIB)
    s3.put_object(Bucket="shared", Key="a", Body=data)
    written = node.metric("p2pfs_bytes_written_total")
    s3.copy_object(Bucket="shared", Key="dir/b", CopySource="shared/a")
    assert coding(node, "shared", "dir/b") == coding(node, "shared", "a")
    with Client(str(node.control)) as client:
        name = client.snapshot("shared").name
        assert b"".join(client.read(f"{name}/dir/b")) == data
    assert node.metric("p2pfs_bytes_written_total") - written < MIB


def test_an_import_never_keeps_the_map_that_a_row_names(node: Node, tmp_path: Path) -> None:
    s3, data = new_bucket(node, "backup", "4+2"), content("backup", 3 * MIB)
    s3.put_object(Bucket="backup", Key="large", Body=data)
    s3.put_object(Bucket="backup", Key="small", Body=b"small")
    before = values(node, "backup")
    with Client(str(node.control)) as client:
        client.export_buckets(tmp_path / "backup")
        written = node.metric("p2pfs_bytes_written_total")
        assert client.import_buckets(tmp_path / "backup", "s3://backup").unchanged == 4
        change(node, (RowKey("object", "backup", "large"), None))
        assert client.import_buckets(tmp_path / "backup", "s3://backup").restored == 1
    assert values(node, "backup") == before and node.metric("p2pfs_bytes_written_total") - written < MIB

    with node_with_disks(tmp_path / "other", 3, cluster__parity="2+1") as other, Client(str(other.control)) as client:
        merged = client.import_buckets(tmp_path / "backup", "s3://backup")
        assert (merged.restored, merged.skipped) == (3, 1), "three disks cannot carry the bucket's setting"
        assert is_striped(coding(other, "backup", "large"), "2+1")
        assert coding(other, "backup", "large").map != coding(node, "backup", "large").map
        assert coding(other, "backup", "small") == Coding(Redundancy(2, 1))
        assert client.import_buckets(tmp_path / "backup", "s3://backup").unchanged == 3
        assert read(boto(other), "backup", "large") == data


def test_a_restored_conflict_reuses_its_stripes(node: Node) -> None:
    s3, data = new_bucket(node, "conflict", "4+2"), content("conflict", 2 * MIB)
    s3.put_object(Bucket="conflict", Key="a", Body=data)
    (row,) = rows(node, "object", "conflict")
    change(node, (row.row_key, None), (conflict_rows.conflict_key("h1", row.row_key), row.value))
    node.cli("ledger", "restore")
    assert values(node, "conflict") == {"a": value_of(row)} and read(s3, "conflict", "a") == data


def stored_mib(folder: Path) -> int:
    """Return the size of the large blocks in a data directory, or on the disks in a folder."""
    return sum(it.size == MIB for it in block_copies(folder, *filter(Path.is_dir, folder.iterdir())))


@pytest.mark.slow
def test_overwritten_stripes_are_collected_and_the_others_survive_two_disks(tmp_path: Path) -> None:
    with node_with_disks(tmp_path, 6, cluster__parity="4+2", storage__gc_grace="8s") as node:
        s3, new, parts = boto(node), content("new", 4 * MIB), [content("one", 8 * MIB), content("two", 4 * MIB)]
        s3.create_bucket(Bucket="photos")
        s3.put_object(Bucket="photos", Key="a", Body=content("old", 8 * MIB))
        s3.put_object(Bucket="photos", Key="a", Body=new)
        s3.complete_multipart_upload(**upload(s3, "photos", "b", [*parts]))
        s3.copy_object(Bucket="photos", Key="copy", CopySource="photos/b")
        s3.delete_object(Bucket="photos", Key="b")
        snapshot = node.json("snapshot", "photos")[0]["name"]
        s3.delete_object(Bucket="photos", Key="a")

        def is_collected() -> bool:
            node.cli("gc", check=False)
            return stored_mib(tmp_path) == 24

        wait_until(is_collected, 180, "only the live stripes remain")
        node.stop()
        node.start()
        for index in (0, 1):
            (tmp_path / f"disk{index}").rename(tmp_path / f"lost{index}")
        assert read(s3, "photos", "copy") == b"".join(parts)
        with Client(str(node.control)) as client:
            assert b"".join(client.read(f"{snapshot}/a")) == new


@pytest.mark.slow
def test_a_copy_into_a_bucket_with_replicas_outlives_its_source_and_a_node(tmp_path: Path) -> None:
    options = {"cluster__parity": "2+1", "cluster__replicas": "3", "storage__gc_grace": "8s"}
    with serving(tmp_path, 3, storage__disk_timeout="60s", **options) as cluster:
        node, data = cluster[0], content("copied", 6 * MIB)
        s3 = new_bucket(node, "coded", "default")
        new_bucket(node, "plain", "off")
        s3.put_object(Bucket="coded", Key="a", Body=data)
        assert is_striped(coding(node, "coded", "a"), "2+1")
        s3.complete_multipart_upload(**upload(s3, "plain", "a", ["coded/a", b"end"]))
        s3.copy_object(Bucket="plain", Key="b", CopySource="coded/a")
        s3.delete_object(Bucket="coded", Key="a")
        assert [value["replicas"] for value in values(node, "plain").values()] == [3, 3]
        wait_until(lambda: all(stored_mib(it.data_dir) >= 6 for it in cluster), 180, "the copies have replicas")
        cluster[2].kill()
        assert (read(s3, "plain", "a"), read(s3, "plain", "b")) == (data + b"end", data)


@pytest.mark.slow
def test_an_upload_with_a_degraded_part_is_pending(tmp_path: Path) -> None:
    with serving(tmp_path, 3, cluster__parity="2+1", storage__disk_timeout="60s") as cluster:
        node, first, last = cluster[0], content("healthy", 6 * MIB), content("degraded", 2 * MIB)
        s3 = new_bucket(node, "coded", "default")
        s3.put_object(Bucket="coded", Key="source", Body=first)
        cluster[2].stop()
        wait_until(lambda: node.states()[cluster[2].name] not in ("alive", "suspect"), 120, "the stop is noticed")
        s3.complete_multipart_upload(**upload(s3, "coded", "a", ["coded/source", last]))
        assert coding(node, "coded", "a") == coding(node, "coded", "source")._replace(is_pending=True)
        assert read(s3, "coded", "a") == first + last
