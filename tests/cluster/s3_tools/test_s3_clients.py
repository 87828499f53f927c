"""Runs third-party S3 clients against three nodes. Several tests kill a node in the middle of the work.

The clients are installed once into `.peers/s3`, from PyPI and Debian. They contact only loopback addresses.
"""

import contextlib
import hashlib
import json
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness import s3
from devtools.harness.cluster import free_port, wait_until
from devtools.harness.s3 import ACCESS, SECRET
from tests.cluster.s3_tools.client_packages import install
from tests.cluster.s3_tools.s3_clients import HOME, MIB, TIMEOUT_S, S3Cluster, contents, write_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Cluster]:
    install()
    with s3.serving(tmp_path_factory.mktemp("s3")) as (cluster, ports):
        yield S3Cluster(cluster, ports)


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    return write_tree(tmp_path / "tree")


def test_aws(served: S3Cluster, tree: Path, tmp_path: Path) -> None:
    served.run("aws", "s3", "mb", "s3://aws")
    served.run_with_node_failure("aws", "aws", "s3", "sync", tree, "s3://aws/tree")
    assert served.run("aws", "s3", "sync", tree, "s3://aws/tree", node=1) == ""  # nothing is left to sync
    served.run("aws", "s3", "mv", "s3://aws/tree/big", "s3://aws/tree/bigger", node=2)
    served.run("aws", "s3", "sync", "s3://aws/tree", tmp_path / "back", node=1)
    (tree / "big").rename(tree / "bigger")
    assert contents(tmp_path / "back") == contents(tree)
    url = served.run("aws", "s3", "presign", "s3://aws/tree/empty").strip()
    with urllib.request.urlopen(url) as response:
        assert response.read() == b""
    served.run("aws", "s3", "rb", "--force", "s3://aws", node=2)


BOTO3 = r"""
import os, sys, urllib.request, boto3
def client(url, **more): return boto3.client("s3", endpoint_url=url, **more)
one, two, three = map(client, sys.argv[1:])
content = os.urandom(20 << 20)
open("content", "wb").write(content)
one.create_bucket(Bucket="boto3")
one.upload_file("content", "boto3", "key", ExtraArgs={"Metadata": {"a": "b"}, "ContentType": "text/x"})
two.download_file("boto3", "key", "copy")
assert open("copy", "rb").read() == content
three.copy({"Bucket": "boto3", "Key": "key"}, "boto3", "other")
head = one.head_object(Bucket="boto3", Key="other")
assert (head["Metadata"], head["ContentType"]) == ({"a": "b"}, "text/x"), head
for algorithm in "CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256":
    put = two.put_object(Bucket="boto3", Key="sum", Body=b"abc", ChecksumAlgorithm=algorithm)
    got = three.get_object(Bucket="boto3", Key="sum", ChecksumMode="ENABLED")
    assert got["Body"].read() == b"abc" and got["Checksum" + algorithm] == put["Checksum" + algorithm]
for region in "p2pfs", "us-east-1":  # signed by version 4, and by version 2
    signer = client(sys.argv[2], region_name=region)
    limits = ["content-length-range", 1, 9 << 20]
    form = signer.generate_presigned_post("boto3", "forms/${filename}", Conditions=[limits])
    fields = "".join(f'--x\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{value}\r\n'
                     for name, value in form["fields"].items())
    file = b'--x\r\nContent-Disposition: form-data; name="file"; filename="a.txt"\r\n\r\n' + content[:5 << 20]
    body, head = fields.encode() + file + b"\r\n--x--\r\n", {"Content-Type": "multipart/form-data; boundary=x"}
    assert urllib.request.urlopen(urllib.request.Request(form["url"], body, head)).status == 204
    assert one.get_object(Bucket="boto3", Key="forms/a.txt")["Body"].read() == content[:5 << 20]
    three.delete_object(Bucket="boto3", Key="forms/a.txt")
    url = signer.generate_presigned_url("get_object", {"Bucket": "boto3", "Key": "sum"})
    assert urllib.request.urlopen(url).read() == b"abc", url
pages = two.get_paginator("list_objects_v2").paginate(Bucket="boto3", PaginationConfig={"PageSize": 2})
keys = [it["Key"] for page in pages for it in page["Contents"]]
assert keys == ["key", "other", "sum"], keys
"""


def test_boto3(served: S3Cluster, tmp_path: Path) -> None:
    served.run(HOME / "aws/bin/python", "-c", BOTO3, *served.urls, cwd=tmp_path)


def rclone(served: S3Cluster, node: int) -> dict[str, str]:
    """Return the environment that defines rclone's remote `s3:`."""
    return {
        "RCLONE_CONFIG": "/dev/null", "RCLONE_CONFIG_S3_TYPE": "s3", "RCLONE_CONFIG_S3_PROVIDER": "Other",
        "RCLONE_CONFIG_S3_ENV_AUTH": "true", "RCLONE_CONFIG_S3_ENDPOINT": served.urls[node],
    }


def test_rclone(served: S3Cluster, tree: Path, tmp_path: Path) -> None:
    served.run("rclone", "mkdir", "s3:rclone", env=rclone(served, 1))
    served.run_with_node_failure("rclone", "rclone", "sync", tree, "s3:rclone/tree", victim=0, env=rclone(served, 0))
    served.run("rclone", "check", "--download", tree, "s3:rclone/tree", env=rclone(served, 2))
    shutil.rmtree(tree / "d1")
    served.run("rclone", "sync", "--track-renames", tree, "s3:rclone/tree", env=rclone(served, 1))
    served.run("rclone", "copy", "s3:rclone/tree", tmp_path / "back", env=rclone(served, 2))
    assert contents(tmp_path / "back") == contents(tree)


@pytest.mark.skipif(not os.access("/dev/fuse", os.W_OK), reason="no /dev/fuse here")
def test_rclone_mount(served: S3Cluster, tree: Path, tmp_path: Path) -> None:
    mountpoint = tmp_path / "mounted"
    mountpoint.mkdir()
    served.run("rclone", "mkdir", "s3:mount", env=rclone(served, 0))
    command = ["rclone", "mount", "s3:mount", str(mountpoint), "--vfs-cache-mode=writes", "--vfs-write-back=0",
               f"--cache-dir={tmp_path / 'cache'}"]
    with subprocess.Popen(command, env=served.environment(**rclone(served, 0))) as mounted:
        try:
            wait_until(lambda: mounted.poll() is not None or mountpoint.is_mount(), 30.0, "it is mounted")
            shutil.copytree(tree, mountpoint / "tree")
            assert contents(mountpoint / "tree") == contents(tree)
            count = len(contents(tree))  # rclone uploads files asynchronously, after they are written
            wait_until(lambda: len(served.client("GET", "/mount").texts("Key")) == count, TIMEOUT_S, "all is uploaded")
        finally:
            mounted.terminate()
    served.run("rclone", "check", tree, "s3:mount/tree", env=rclone(served, 1))


def test_restic(served: S3Cluster, tree: Path, tmp_path: Path) -> None:
    def repository(node: int) -> dict[str, str]:
        return {"RESTIC_REPOSITORY": f"s3:{served.urls[node]}/restic/a", "RESTIC_PASSWORD": "x",
                "RESTIC_CACHE_DIR": str(tmp_path / f"cache{node}")}

    served.run("restic", "init", env=repository(1))
    served.run_with_node_failure("restic", "restic", "backup", ".", victim=0, env=repository(0), cwd=tree)
    served.run("restic", "check", "--read-data", env=repository(2))
    served.run("restic", "restore", "latest", "--target", tmp_path / "back", env=repository(1))
    assert contents(tmp_path / "back") == contents(tree)
    served.run("restic", "forget", "--prune", "--keep-last=1", env=repository(2))


def test_s3cmd(served: S3Cluster, tree: Path, tmp_path: Path) -> None:
    def s3cmd(node: int) -> list[str]:
        address = served.urls[node].removeprefix("http://")
        return ["s3cmd", "--config=/dev/null", f"--access_key={ACCESS}", f"--secret_key={SECRET}", "--no-ssl",
                f"--host={address}", f"--host-bucket={address}"]

    served.run(*s3cmd(1), "mb", "s3://s3cmd")
    served.run_with_node_failure("s3cmd", *s3cmd(0), "sync", f"{tree}/", "s3://s3cmd/tree/")
    served.run(*s3cmd(2), "cp", "s3://s3cmd/tree/big", "s3://s3cmd/big")
    assert "MD5" in served.run(*s3cmd(1), "info", "s3://s3cmd/tree/empty")
    assert "s3cmd" in served.run(*s3cmd(1), "info", "s3://s3cmd")
    (tmp_path / "back").mkdir()
    served.run(*s3cmd(1), "sync", "s3://s3cmd/tree/", f"{tmp_path}/back/")
    assert contents(tmp_path / "back") == contents(tree)
    served.run(*s3cmd(2), "rb", "--recursive", "--force", "s3://s3cmd")


PANDAS = """
import sys, s3fs, pandas
frame = pandas.DataFrame({"a": range(100_000), "b": [str(it) for it in range(100_000)]})
where = [{"endpoint_url": url} for url in sys.argv[1:]]
one, two, three = (s3fs.S3FileSystem(use_listings_cache=False, **it) for it in where)
one.mkdir("pandas")
frame.to_parquet("s3://pandas/dir/frame.parquet", storage_options=where[0])
frame.to_csv("s3://pandas/dir/frame.csv", storage_options=where[1], index=False)
assert pandas.read_parquet("s3://pandas/dir/frame.parquet", storage_options=where[1]).equals(frame)
assert pandas.read_csv("s3://pandas/dir/frame.csv", storage_options=where[2], dtype={"b": str}).equals(frame)
assert two.ls("pandas/dir") == ["pandas/dir/frame.csv", "pandas/dir/frame.parquet"]
with three.open("pandas/dir/big", "wb") as file:
    file.write(bytes(60 << 20))
two.mv("pandas/dir/big", "pandas/big")
assert one.du("pandas/big") == 60 << 20
one.checksum("pandas/big")
with two.open("pandas/new", "xb") as file:
    file.write(b"1")
try:
    with three.open("pandas/new", "xb") as file:
        file.write(b"2")
except FileExistsError:
    pass
assert one.cat("pandas/new") == b"1"
three.rm("pandas", recursive=True)
assert not one.exists("pandas")
"""

ARROW = """
import sys, pyarrow, pyarrow.dataset
from pyarrow.fs import S3FileSystem, FileSelector
one, two, three = (S3FileSystem(endpoint_override=url, allow_bucket_creation=True, allow_bucket_deletion=True)
                   for url in sys.argv[1:])
table = pyarrow.table({"part": [it % 7 for it in range(700_000)], "value": range(700_000)})
one.create_dir("arrow")
pyarrow.dataset.write_dataset(table, "arrow/set", filesystem=one, format="parquet", partitioning=["part"])
found = pyarrow.dataset.dataset("arrow/set", filesystem=two, format="parquet", partitioning=["part"])
assert found.count_rows() == 700_000
values = found.to_table(filter=pyarrow.dataset.field("part") == 3)["value"].to_pylist()
assert sorted(values) == list(range(3, 700_000, 7))  # its threads write the rows in any order
two.copy_file("arrow/set/3/part-0.parquet", "arrow/copy")
with three.open_output_stream("arrow/large") as file:
    for _ in range(30):
        file.write(bytes(1 << 20))
assert one.get_file_info("arrow/large").size == 30 << 20
three.delete_dir("arrow")
"""

DUCKDB = """
import pathlib, sys, duckdb, duckdb_extension_httpfs
base = duckdb.connect(config={"autoinstall_known_extensions": False})
base.load_extension(str(next(pathlib.Path(duckdb_extension_httpfs.__path__[0]).rglob("*.duckdb_extension"))))
def at(url, query):
    base.execute(f"CREATE OR REPLACE SECRET s (TYPE s3, KEY_ID '{sys.argv[1]}', SECRET '{sys.argv[2]}', "
                 f"REGION 'p2pfs', ENDPOINT '{url.removeprefix('http://')}', URL_STYLE 'path', USE_SSL false)")
    return base.execute(query).fetchone()
one, two, three = sys.argv[3:]
at(one, "COPY (SELECT i, i % 5 AS part, hash(i) AS h FROM range(3000000) t(i)) TO 's3://duckdb/one.parquet'")
found = at(two, "SELECT min(i), max(i), count(*) FROM 's3://duckdb/one.parquet' WHERE part = 2")
assert found == (2, 2999997, 600000), found
at(three, "COPY (SELECT * FROM 's3://duckdb/one.parquet' LIMIT 1000) TO 's3://duckdb/set' "
          "(FORMAT parquet, PARTITION_BY (part))")
found = at(one, "SELECT count(*) FROM read_parquet('s3://duckdb/set/*/*.parquet')")
assert found == (1000,), found
"""


def test_pandas_and_s3fs(served: S3Cluster) -> None:
    served.run("python", "-c", PANDAS, *served.urls)


def test_pyarrow(served: S3Cluster) -> None:
    served.run("python", "-c", ARROW, *served.urls)


def test_duckdb(served: S3Cluster) -> None:
    served.client("PUT", "/duckdb")
    served.run("python", "-c", DUCKDB, ACCESS, SECRET, *served.urls)


MINIO = """
import sys
sys.path.insert(0, sys.argv[1])
import tests
for name in sys.argv[2:]:  # what MinIO alone has, and what takes minutes
    setattr(tests, name, lambda log_entry: None)
tests.main()
"""


def test_minio_py(served: S3Cluster, tmp_path: Path) -> None:
    """Run minio-py's own functional tests."""
    folder = next(HOME.glob("minio-*/tests/functional"))
    address = served.urls[1].removeprefix("http://")
    environment = {"SERVER_ENDPOINT": address, "ACCESS_KEY": ACCESS, "SECRET_KEY": SECRET, "ENABLE_HTTPS": "0",
                   "MINT_MODE": "full"}
    skipped = ("test_select_object_content", "test_set_get_bucket_versioning", "test_upload_snowball_objects",
               "test_upload_snowball_objects_with_staging", "test_list_objects_with_1001_files")
    output = served.run("python", "-c", MINIO, folder, *skipped, env=environment, cwd=tmp_path)
    rows = [json.loads(line) for line in output.splitlines()]
    assert len(rows) > 40


WRITER = """
import os, pathlib, sqlite3, sys, time
path, is_dead = map(pathlib.Path, sys.argv[1:])
left = 20
while left:
    base = sqlite3.connect(path, timeout=30)
    with base:
        base.execute("CREATE TABLE IF NOT EXISTS t (b BLOB)")
        base.execute("INSERT INTO t VALUES (?)", (os.urandom(10_000),))
    base.close()
    time.sleep(0.05)
    left -= is_dead.exists()
"""


def test_litestream(served: S3Cluster, tmp_path: Path) -> None:
    served.client("PUT", "/litestream")
    config = tmp_path / "litestream.yml"
    config.write_text(json.dumps({"dbs": [{"path": str(tmp_path / "db"), "replica": {
        "type": "s3", "bucket": "litestream", "path": "db", "endpoint": served.urls[0], "force-path-style": True,
        "region": "p2pfs", "sync-interval": "100ms",
    }}]}))
    writer, is_dead = tmp_path / "writer.py", tmp_path / "is-dead"
    writer.write_text(WRITER)
    served.run_with_node_failure(
        "litestream", "litestream", "replicate", "-config", config, "-exec",
        f"{sys.executable} {writer} {tmp_path / 'db'} {is_dead}", after_kill=is_dead.touch,
    )
    config.write_text(config.read_text().replace(served.urls[0], served.urls[1]))
    served.run("litestream", "restore", "-config", config, "-o", tmp_path / "back", tmp_path / "db", node=1)
    rows, back = (sqlite3.connect(tmp_path / name).execute("SELECT * FROM t").fetchall() for name in ("db", "back"))
    assert rows == back
    assert len(rows) >= 20


@contextlib.contextmanager
def registry(served: S3Cluster, folder: Path, node: int) -> Iterator[str]:
    """Run a Docker registry that stores its images on a node, and yield its URL."""
    port = free_port()
    config = folder / f"registry{node}.yml"
    config.write_text(json.dumps({"version": "0.1", "http": {"addr": f"127.0.0.1:{port}"}, "storage": {
        "delete": {"enabled": True}, "redirect": {"disable": True}, "s3": {
            "accesskey": ACCESS, "secretkey": SECRET, "region": "p2pfs", "regionendpoint": served.urls[node],
            "bucket": "registry", "secure": False,
        }}}))
    url = f"http://127.0.0.1:{port}/v2/"
    with (folder / "registry.log").open("ab") as log, subprocess.Popen(
        ["docker-registry", "serve", str(config)], env=served.environment(node), stdout=log, stderr=log
    ) as process:
        def is_up() -> bool:
            assert process.poll() is None, (folder / "registry.log").read_text()[-3000:]
            with contextlib.suppress(OSError):
                return s3.send(port, "GET", "/v2/").status == 200
            return False

        try:
            wait_until(is_up, 30.0, "the registry answers")
            yield url
        finally:
            process.terminate()


def test_docker_registry(served: S3Cluster, tmp_path: Path) -> None:
    """Push an image through one registry and pull it through another, with the requests that Docker sends."""
    served.client("PUT", "/registry")
    layer = random.Random(1).randbytes(25 * MIB)

    def request(method: str, url: str, data: bytes | None = None, **headers: str) -> Any:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        with urllib.request.urlopen(urllib.request.Request(url, data, named, method=method), timeout=60) as response:
            return response.headers, response.read()

    def push(url: str, blob: bytes) -> dict[str, Any]:
        digest = f"sha256:{hashlib.sha256(blob).hexdigest()}"
        location = request("POST", f"{url}app/blobs/uploads/", b"")[0]["Location"]
        half = len(blob) // 2
        for piece in (blob[:half], blob[half:]):
            location = request("PATCH", location, piece, Content_Type="application/octet-stream")[0]["Location"]
        request("PUT", f"{location}&digest={digest}", b"")
        return {"digest": digest, "size": len(blob)}

    kind = "application/vnd.docker.distribution.manifest.v2+json"
    with registry(served, tmp_path, 0) as url:
        manifest = json.dumps({
            "schemaVersion": 2, "mediaType": kind,
            "config": {"mediaType": "application/vnd.docker.container.image.v1+json", **push(url, b"{}")},
            "layers": [{"mediaType": "application/vnd.docker.image.rootfs.diff.tar.gzip", **push(url, layer)}],
        }).encode()
        request("PUT", f"{url}app/manifests/latest", manifest, Content_Type=kind)
    with registry(served, tmp_path, 1) as url:
        assert json.loads(request("GET", f"{url}app/tags/list")[1])["tags"] == ["latest"]
        pulled = json.loads(request("GET", f"{url}app/manifests/latest", Accept=kind)[1])
        assert request("GET", f"{url}app/blobs/{pulled['layers'][0]['digest']}")[1] == layer
