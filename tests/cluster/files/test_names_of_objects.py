"""Tests access to bucket objects from the CLI and the Python client. One node writes and the others read."""

import json
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster
from p2pfs import Client, errors
from p2pfs.buckets.rows import BucketInfo
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.local.compute_cid import identify

pytestmark = pytest.mark.trouble


@pytest.fixture(scope="module")
def bucket(cluster: Cluster) -> str:
    """Create a bucket as the S3 gateway does."""
    with NodeClient(str(cluster[0].control)) as node:
        Backend(node).create_bucket(BucketInfo("photos", 0, 1))
    return "photos"


def test_object_is_visible_on_other_nodes_at_once(
    cluster: Cluster, bucket: str, big_file: Path, tmp_path: Path
) -> None:
    a, b, c = cluster
    stored = a.json("store", str(big_file), f"--name=s3://{bucket}/2024/")[0]
    assert (stored["name"], stored["replicas"]) == (f"s3://{bucket}/2024/big.bin", 2)
    for ref in (bucket, f"s3://{bucket}", f"{bucket}/2024", f"s3://{bucket}/2024/b"):
        assert [(row["name"], row["size"]) for row in b.json("ls", ref)] == [("2024/big.bin", stored["size"])]
    assert c.json("ls", "s3://")[0]["objects"] == 1
    ref = f"{bucket}/2024/big.bin"
    assert b.json("stat", ref)[0]["pins"] == [f"s3://{ref}"]
    assert c.json("explain", ref)[-1]["fewest"] == 2
    c.cli("get", ref, "-o", str(tmp_path / "back"))
    assert (tmp_path / "back").read_bytes() == big_file.read_bytes()
    assert not [row for row in a.json("ls") if row["cid"] == stored["cid"]], "it is no pin"
    b.cli("rm", f"s3://{ref}")
    assert c.cli("stat", ref, check=False).returncode == errors.NotFound.exit_code


def test_bucket_snapshot_is_a_directory_of_its_keys(cluster: Cluster, bucket: str, tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    for name in ("a.txt", "a/b/c", "a/b.txt", "z/ä"):
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).write_text(name)
        cluster[0].cli("store", str(tree / name), f"--name=s3://{bucket}/{name}")
    created = cluster[1].json("snapshot", bucket)[0]
    assert created["cid"] == str(identify(str(tree), profile()).cid)
    assert created["name"].startswith(f"{bucket}@20") and created["objects"] == 4
    assert cluster[2].cli("cat", f"{created['name']}/a/b/c").stdout == "a/b/c"
    cluster[0].cli("store", str(tree / "a.txt"), f"--name=s3://{bucket}/a/b")
    refused = cluster[1].cli("snapshot", bucket, check=False)
    assert refused.returncode == errors.Refused.exit_code
    assert "'a/b' is an object, and a folder for the key 'a/b/c'" in refused.stderr


def test_access_keys_are_the_same_on_all_nodes(cluster: Cluster) -> None:
    created = cluster[0].json("s3", "key", "new", "--bucket=photos", "--role=read")[0]
    assert created["role"] == "read" and len(created["secret_key"]) == 40
    listed = cluster[1].cli("--json", "s3", "key", "ls").stdout
    assert [row["bucket"] for row in map(json.loads, listed.splitlines())] == ["photos"]
    assert created["secret_key"] not in listed
    cluster[2].cli("s3", "key", "rm", created["access_key"])
    assert not cluster[0].json("s3", "key", "ls")


def test_invalid_object_is_rejected_before_upload(cluster: Cluster, bucket: str, tmp_path: Path) -> None:
    with Client(cluster[0].control) as client:
        for name, encrypt in ((f"s3://{bucket}/d", None), (f"s3://{bucket}/e", True)):
            with pytest.raises(errors.UsageError):
                client.store(tmp_path, name=name, encrypt=encrypt)
        with pytest.raises(errors.NotFound, match="there is no bucket 'none'"):
            client.store(Path(__file__), name="s3://none/a")
