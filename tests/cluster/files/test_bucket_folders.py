"""Tests `s3 mb`, `s3 rb`, folders to and from buckets, and `ls -r` and `ls --versions`, against an S3 client."""

import hashlib
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.cluster import Node
from p2pfs import Client, errors
from p2pfs.buckets.bucket_objects import PAGE
from p2pfs.ledger.rows import RowKey
from tests.cluster.buckets import boto, change, read, rows, serving


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with serving(tmp_path_factory.mktemp("folders"), cluster__replicas="1", cluster__write_quorum="1") as cluster:
        yield cluster[0]


@pytest.fixture(scope="module")
def s3(node: Node) -> Any:
    return boto(node)


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(node.control) as client:
        yield client


@pytest.fixture(scope="module")
def remote(node: Node) -> Iterator[Client]:
    """A client with the role store, over TLS."""
    node.cli("grant", "--role=store", f"--output={node.folder / 'tls'}", "remote")
    with Client(node.address, tls_dir=node.folder / "tls") as client:
        yield client


def write(root: Path, files: dict[str, bytes]) -> Path:
    for name, data in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)
    return root


def files_in(root: Path) -> dict[str, bytes]:
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def test_buckets_follow_the_rules_of_s3(node: Node, s3: Any, client: Client, remote: Client) -> None:
    assert node.cli("s3", "mb", "s3://rules").stdout == "s3://rules is created\n"
    for name, error in (("rules", errors.Refused), ("Rules", errors.UsageError), ("a/b", errors.UsageError)):
        with pytest.raises(error):
            remote.create_bucket(name)
    s3.put_bucket_versioning(Bucket="rules", VersioningConfiguration={"Status": "Enabled"})
    marker = s3.delete_object(Bucket="rules", Key="k")["VersionId"]
    with pytest.raises(errors.Refused, match="delete markers: 1"):
        client.delete_bucket("rules")
    s3.delete_object(Bucket="rules", Key="k", VersionId=marker)
    with pytest.raises(errors.Forbidden, match="versioning"):
        remote.delete_bucket("rules")
    s3.create_multipart_upload(Bucket="rules", Key="k")
    node.cli("s3", "rb", "rules")
    assert not rows(node, "upload", "rules")
    remote.create_bucket("rules", object_lock=True)
    assert s3.get_object_lock_configuration(Bucket="rules")["ObjectLockConfiguration"]["ObjectLockEnabled"] == "Enabled"
    remote.delete_bucket("rules")
    with pytest.raises(errors.NotFound):
        remote.delete_bucket("rules")


def test_a_directory_goes_to_a_bucket_and_back(node: Node, s3: Any, remote: Client, tmp_path: Path) -> None:
    files = {f"many/{number}": b"%d" % number for number in range(150)}
    files |= {"a.txt": b"text", "a/empty": b"", "a/ü ?#%/big": random.Random(1).randbytes(2_500_000)}
    tree = write(tmp_path / "tree", {**files, "a/x.tmp": b"excluded"})
    (tree / "link").symlink_to("a.txt")
    remote.create_bucket("both")
    assert node.json("store", str(tree), "--name=s3://both", "--dry-run", "--exclude=link")[0]["objects"] == 154
    assert not list(remote.objects("s3://both"))
    done = node.cli("store", str(tree), "--name=s3://both/p/", "--exclude=*.tmp", check=False)
    assert done.returncode == 10 and "symbolic link" in done.stderr
    assert {it["Key"] for it in s3.list_objects_v2(Bucket="both")["Contents"]} == {f"p/{name}" for name in files}
    for name in list(files)[-4:]:
        assert read(s3, "both", f"p/{name}") == files[name]
    head = s3.head_object(Bucket="both", Key="p/a.txt")
    assert (head["ContentType"], head["ETag"]) == ("text/plain", f'"{hashlib.md5(b"text").hexdigest()}"')
    back = tmp_path / "back"
    node.cli("get", "s3://both/p/", str(back))
    assert files_in(back) == files
    write(back, {"a.txt": b"edit", "extra": b""})
    with pytest.raises(errors.Refused, match="not empty"):
        remote.get_objects("s3://both/p/", back)
    planned = node.cli("get", "--update", "--delete", "--force", "--dry-run", "s3://both/p/", str(back)).stderr
    assert [line.split()[-1] for line in planned.splitlines()] == ["a.txt", "extra"]
    result = remote.get_objects("s3://both/p/", back, update=True, delete=True, force=True)
    assert (result.new, result.changed, result.same, result.deleted) == (0, 1, 152, 1)
    assert files_in(back) == files
    assert remote.store_objects(back / "a", "s3://both/q/").objects == 2
    assert read(s3, "both", "q/ü ?#%/big") == files["a/ü ?#%/big"]
    with pytest.raises(errors.UsageError, match="ends with a slash"):
        remote.store_objects(back, "s3://both/q")
    with pytest.raises(errors.NotFound):
        remote.get_objects("s3://both/none/", back, update=True, delete=True)
    remote.create_bucket("full")
    with pytest.raises(errors.Refused, match="would remove everything"):
        remote.get_objects("s3://full", back, update=True, delete=True)
    node.cli("s3", "quota", "full", "10")
    with pytest.raises(errors.NoSpace):
        remote.store_objects(back / "many", "s3://full")


@pytest.mark.parametrize("exists", [False, True])
def test_keys_that_are_no_paths_are_reported(node: Node, s3: Any, client: Client, tmp_path: Path, exists: bool) -> None:
    bucket = client.create_bucket(f"odd{exists:d}").name
    good, bad = ["a.txt", "a/b.txt", "a/b/c"], ["../out", "/abs", "a", "a/b", "d/", "e//f", "g/./h", "x" * 300]
    for key in good + bad:
        s3.put_object(Bucket=bucket, Key=f"p/{key}", Body=key.encode())
    for key in ("p/", "p/marker/"):
        s3.put_object(Bucket=bucket, Key=key, Body=b"")
    target, outside = tmp_path / "in" / "target", tmp_path / "outside"
    outside.mkdir()
    (target if exists else target.parent).mkdir(parents=True)
    if exists:
        (target / "a").symlink_to(outside)
        with pytest.raises(errors.Refused, match="complete download"):
            client.get_objects(f"s3://{bucket}/p/", target, update=True, delete=True)
    done = node.cli("get", f"s3://{bucket}/p/", str(target), *["--update"] * exists, check=False)
    assert done.returncode == 10
    assert all(f"the object {'p/' + key!r} is left out" in done.stderr for key in bad)
    assert files_in(tmp_path) == {f"in/target/{key}": key.encode() for key in good}
    assert (target / "marker").is_dir()


def test_versions_of_objects(node: Node, s3: Any, client: Client, tmp_path: Path) -> None:
    client.create_bucket("versions", object_lock=True)
    for data in (b"one", b"two"):
        client.store_objects(write(tmp_path, {"k": data, "k2": data}), "s3://versions")
    marker = s3.delete_object(Bucket="versions", Key="k")["VersionId"]
    lines = [line.split() for line in node.cli("ls", "--versions", "s3://versions/k").stdout.splitlines()]
    assert [(line[3], line[5]) for line in lines] == [("deleted", "k"), ("older", "k"), ("older", "k")]
    assert len(node.json("ls", "--versions", "versions/")) == 5
    assert lines[0][4] == marker
    assert node.cli("cat", lines[2][0]).stdout == "one"
    assert read(s3, "versions", "k", VersionId=lines[1][4]) == b"two"
    assert [it.is_latest for it in client.objects("s3://versions/k2", versions=True)] == [True, False]


def test_versions_continue_across_pages(node: Node, client: Client) -> None:
    client.create_bucket("pages")
    cid = "bafkqaaa"
    expected = [("a", 1), *(("b", id) for id in range(PAGE + 5, 0, -1)), *((f"c{n:04}", 1) for n in range(PAGE + 5))]
    written = [
        (RowKey("version", "pages", key, -id) if key == "b" and id < PAGE + 5 else RowKey("object", "pages", key),
         {"at": 1, "id": id, "cid": cid})
        for key, id in expected
    ]
    for start in range(0, len(written), 500):
        change(node, *written[start : start + 500])
    assert [(it.name, int(it.version, 16)) for it in client.objects("s3://pages", versions=True)] == expected


def test_recursive_listing(node: Node, client: Client, tmp_path: Path) -> None:
    tree = write(tmp_path, {"a/b/c": b"1", "a/d": b"2", "e": b"3"})
    paths = ["a", "a/b", "a/b/c", "a/d", "e"]
    client.store(tree, name="tree")
    assert [row["name"] for row in node.json("ls", "-r", "tree")] == paths
    assert [row["name"] for row in node.json("ls", "-r")] == ["tree", *(f"tree/{path}" for path in paths)]
    entries = list(client.ls(client.store(tree, encrypt=True).link or "", recursive=True))
    assert [entry.name for entry in entries] == paths
    assert b"".join(client.read(entries[2].link or "")) == b"1"
    client.store_objects(tree, f"s3://{client.create_bucket('all').name}")
    assert [row["name"] for row in node.json("ls", "-r", "s3://")][:3] == [f"s3://all/{it}" for it in paths[2:]]
