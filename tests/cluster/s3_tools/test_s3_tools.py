"""Runs every S3 command of s3cmd, s5cmd, Python's s3fs of 2023 and s3fs-fuse. `make check` installs them.

They send inputs that Amazon ignores, and send back the headers that they got. So the buckets have versions, tags and
lifecycle rules, which add such headers. s3cmd's commands for CloudFront are left out: they are not sent to S3.
"""

import json
import os
import random
import re
import shutil
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from devtools.competitors import programs
from devtools.harness import s3
from devtools.harness.cluster import wait_until
from devtools.harness.s3 import ACCESS, SECRET
from tests.cluster.s3_tools.s3_clients import MIB, TIMEOUT_S, S3Cluster, contents

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

LARGE = random.Random(0).randbytes(11 * MIB)
ODD = "a b+ü%&.txt"
ENABLE_ACLS = b"<OwnershipControls><Rule><ObjectOwnership>ObjectWriter</ObjectOwnership></Rule></OwnershipControls>"
LIFECYCLE = ("<LifecycleConfiguration><Rule><ID>old</ID><Prefix></Prefix><Status>Enabled</Status>"
             "<Expiration><Days>900</Days></Expiration></Rule></LifecycleConfiguration>")
SSE = "x-amz-server-side-encryption"
Run = Callable[..., str]


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Cluster]:
    with s3.serving(tmp_path_factory.mktemp("tools")) as (cluster, ports):
        yield S3Cluster(cluster, ports)


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    (tmp_path / "tree/sub").mkdir(parents=True)
    for name, data in {"large": LARGE, "empty": b"", ODD: b"odd", "sub/small": b"small"}.items():
        (tmp_path / "tree" / name).write_bytes(data)
    return tmp_path / "tree"


def installed(program: str) -> str:
    return shutil.which(program) or pytest.skip(f"{program} is not installed")


def add_lifecycle(served: S3Cluster, bucket: str) -> None:
    assert served.client("PUT", f"/{bucket}", LIFECYCLE.encode(), {"lifecycle": ""}).status == 200


@pytest.fixture
def s3cmd(served: S3Cluster, tmp_path: Path) -> Run:
    address, config = served.urls[0].removeprefix("http://"), tmp_path / "s3cfg"
    config.write_text(
        f"[default]\naccess_key = {ACCESS}\nsecret_key = {SECRET}\nuse_https = False\nhost_base = {address}\n"
        f"host_bucket = {address}\nmultipart_chunk_size_mb = 5\nmultipart_copy_chunk_size_mb = 5\n"
    )
    program = installed("s3cmd")
    return lambda *arguments: served.run(program, f"--config={config}", *arguments, cwd=tmp_path)


def test_s3cmd_objects(served: S3Cluster, s3cmd: Run, tree: Path, tmp_path: Path) -> None:
    s3cmd("mb", "s3://objects")
    add_lifecycle(served, "objects")
    s3cmd("sync", f"{tree}/", "s3://objects/tree/")
    s3cmd("sync", "s3://objects/tree/", "s3://objects/copy/")
    s3cmd("sync", "s3://objects/copy/", f"{tmp_path}/back/")
    assert contents(tmp_path / "back") == contents(tree)
    for name in ("large", ODD):
        s3cmd("put", "--server-side-encryption", "--add-header=x-amz-tagging:a=b", tree / name, "s3://objects/put")
        s3cmd("modify", "--add-header=cache-control:no-store", "s3://objects/put")
        s3cmd("cp", "--add-header=x-amz-meta-a:b", "s3://objects/put", "s3://objects/copied")
        s3cmd("mv", "s3://objects/copied", "s3://objects/moved")
        s3cmd("get", "--force", "s3://objects/moved", "got")
        assert (tmp_path / "got").read_bytes() == (tree / name).read_bytes()
        headers = served.client("HEAD", "/objects/moved").headers
        assert (headers["Cache-Control"], headers["x-amz-meta-a"]) == ("no-store", "b")
        assert served.client("HEAD", "/objects/put").headers[SSE] == "AES256"
    with urllib.request.urlopen(s3cmd("signurl", "s3://objects/moved", "+600").strip()) as response:
        assert response.read() == b"odd"
    s3cmd("setacl", "--acl-public", "s3://objects/moved")
    assert s3.send(served.ports[1], "GET", "/objects/moved").status == 403
    assert served.client("PUT", "/objects", ENABLE_ACLS, {"ownershipControls": ""}).status == 200
    assert s3.send(served.ports[1], "GET", "/objects/moved").body == b"odd"
    assert "*anon*: READ" in s3cmd("info", "s3://objects/moved")
    assert "s3://objects/moved" in s3cmd("ls", "s3://objects") and "s3://objects/moved" in s3cmd("la")
    assert s3cmd("du", "s3://objects/tree/").split()[:2] == [str(len(LARGE) + 8), "4"]
    s3cmd("fixbucket", "s3://objects")
    upload = served.client("POST", "/objects/open", query={"uploads": ""}).texts("UploadId")[0]
    etag = served.client("PUT", "/objects/open", b"part", {"uploadId": upload, "partNumber": "1"}).headers["ETag"]
    assert upload in s3cmd("multipart", "s3://objects") and etag in s3cmd("listmp", "s3://objects/open", upload)
    s3cmd("abortmp", "s3://objects/open", upload)
    assert upload not in s3cmd("multipart", "s3://objects")
    with pytest.raises(AssertionError, match="NotImplemented"):
        s3cmd("restore", "s3://objects/moved")
    s3cmd("del", "s3://objects/moved")
    s3cmd("rm", "--recursive", "--force", "s3://objects")
    s3cmd("rb", "s3://objects")
    assert "s3://objects" not in s3cmd("ls")


def test_s3cmd_settings(served: S3Cluster, s3cmd: Run, tmp_path: Path) -> None:
    bucket = "s3://settings"
    policy = {"Statement": [{"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject",
                             "Resource": "arn:aws:s3:::settings/public/*"}]}
    cors = ("<CORSConfiguration><CORSRule><AllowedOrigin>https://app.example</AllowedOrigin>"
            "<AllowedMethod>GET</AllowedMethod></CORSRule></CORSConfiguration>")
    s3cmd("mb", bucket)
    for name, document, show, text in (
        ("policy", json.dumps(policy), "info", "settings/public"), ("cors", cors, "info", "app.example"),
        ("lifecycle", LIFECYCLE, "getlifecycle", "900"),
        ("notification", "<NotificationConfiguration/>", "getnotification", "NotificationConfiguration"),
    ):
        (tmp_path / name).write_text(document)
        s3cmd(f"set{name}", name, bucket)
        assert text in s3cmd(show, bucket)
        s3cmd(f"del{name}", bucket)
    assert not re.search("settings/public|app.example|900", s3cmd("info", bucket))
    s3cmd("expire", "--expiry-days=30", "--expiry-prefix=tmp/", bucket)
    assert served.client("GET", "/settings", query={"lifecycle": ""}).texts("Days") == ["30"]
    s3cmd("ws-create", "--ws-index=start.html", "--ws-error=error.html", bucket)
    assert "start.html" in s3cmd("ws-info", bucket)
    s3cmd("ws-delete", bucket)
    s3cmd("setacl", "--acl-public", bucket)
    assert s3.send(served.ports[0], "GET", "/settings").status == 200
    s3cmd("setacl", "--acl-private", bucket)
    assert "False" in s3cmd("accesslog", bucket) and s3cmd("sign", "text").startswith("Signature")
    for refused in (("payer", "--requester-pays"), ("accesslog", f"--access-logging-target-prefix={bucket}/log")):
        with pytest.raises(AssertionError, match="NotImplemented"):
            s3cmd(*refused, bucket)
    s3cmd("rb", bucket)


def test_s5cmd(served: S3Cluster, tree: Path, tmp_path: Path) -> None:
    program = installed("s5cmd")

    def s5cmd(*arguments: str | Path, stdin: bytes = b"") -> str:
        return served.run(program, f"--endpoint-url={served.urls[0]}", "--retry-count=0", *arguments, input=stdin)

    s5cmd("mb", "s3://s5cmd")
    add_lifecycle(served, "s5cmd")
    s5cmd("bucket-version", "--set=Enabled", "s3://s5cmd")
    assert "Enabled" in s5cmd("bucket-version", "s3://s5cmd") and "s3://s5cmd" in s5cmd("ls")
    s5cmd("cp", "--part-size=5", "--sse=AES256", "--acl=private", "--metadata=a=b", f"{tree}/", "s3://s5cmd/tree/")
    assert s5cmd("sync", "--size-only", f"{tree}/", "s3://s5cmd/tree/") == ""
    s5cmd("sync", "s3://s5cmd/tree/*", "s3://s5cmd/copy/")
    s5cmd("mv", "s3://s5cmd/copy/*", "s3://s5cmd/moved/")
    s5cmd("cp", "--part-size=5", "s3://s5cmd/moved/*", f"{tmp_path}/back/")
    assert contents(tmp_path / "back") == contents(tree)
    assert json.loads(s5cmd("head", "s3://s5cmd/tree/large"))["metadata"] == {"a": "b"}
    assert s5cmd("du", "s3://s5cmd/tree/*").startswith(f"{len(LARGE) + 8} bytes in 4 objects")
    s5cmd("pipe", "--part-size=5", "--storage-class=STANDARD_IA", "s3://s5cmd/piped", stdin=LARGE)
    assert served.client("GET", "/s5cmd/piped").body == LARGE
    s5cmd("run", stdin=b"cp --metadata-directive=REPLACE --metadata=c=d s3://s5cmd/tree/sub/small s3://s5cmd/ran\n")
    assert s5cmd("cat", "s3://s5cmd/ran") == "small"
    assert served.client("HEAD", "/s5cmd/ran").headers["x-amz-meta-c"] == "d"
    with urllib.request.urlopen(s5cmd("presign", "s3://s5cmd/ran").strip()) as response:
        assert response.read() == b"small"
    with pytest.raises(AssertionError, match="NotImplemented"):
        s5cmd("select", "json", "--query=SELECT * FROM s3object", "s3://s5cmd/ran")
    s5cmd("rm", "s3://s5cmd/ran")
    assert len(s5cmd("ls", "--all-versions", "s3://s5cmd/ran").splitlines()) == 2
    s5cmd("rm", "--all-versions", "s3://s5cmd/*")
    s5cmd("rb", "s3://s5cmd")


S3FS = """
import pathlib, sys, urllib.request, s3fs
url, tree, back = sys.argv[1], *map(pathlib.Path, sys.argv[2:])
where = {"client_kwargs": {"endpoint_url": url}, "use_listings_cache": False}
fs, large, part = s3fs.S3FileSystem(**where), (tree / "large").read_bytes(), 5 << 20
fs.mkdir("python")
fs.makedirs("python/folder", exist_ok=True)
assert "python" in fs.ls("")
fs.put(str(tree), "python/tree", recursive=True, chunksize=part)
fs.copy("python/tree", "python/copy", recursive=True)
fs.mv("python/copy", "python/moved", recursive=True)
fs.get("python/moved", str(back), recursive=True)
assert len(fs.find("python/tree")) == 4 and fs.glob("python/tree/s*/*") == ["python/tree/sub/small"]
assert fs.du("python/tree") == len(large) + 8 and fs.isdir("python/tree") and len(list(fs.walk("python/tree"))) == 2
fs.touch("python/touched")
fs.pipe("python/piped", large, chunksize=part)
with fs.open("python/piped", "ab", block_size=part) as file:
    file.write(b"more")
assert fs.cat_file("python/piped", start=-6) == large[-2:] + b"more"
fs.merge("python/merged", ["python/tree/large", "python/tree/sub/small"])
fs.cp_file("python/merged", "python/same", preserve_etag=True)
assert fs.cat("python/same") == large + b"small" and fs.checksum("python/same") == fs.checksum("python/merged")
fs.put_tags("python/same", {"a": "b"})
fs.setxattr("python/same", colour="red")
assert fs.get_tags("python/same") == {"a": "b"} and fs.getxattr("python/same", "colour") == "red"
fs.call_s3(
    "put_bucket_ownership_controls", Bucket="python", OwnershipControls={"Rules": [{"ObjectOwnership": "ObjectWriter"}]}
)
fs.chmod("python/tree/sub/small", "public-read")
for link in (fs.url("python/tree/sub/small"), url + "/python/tree/sub/small"):
    assert urllib.request.urlopen(link).read() == b"small"
assert fs.modified("python/same").year > 2020
for end in ("discard", "flush"):
    file = fs.open("python/open", "wb", block_size=part, autocommit=False)
    file.write(large)
    getattr(file, end)()
assert len(fs.list_multipart_uploads("python")) == 1
fs.clear_multipart_uploads("python")
fs.call_s3("put_bucket_versioning", Bucket="python", VersioningConfiguration={"Status": "Enabled"})
versioned = s3fs.S3FileSystem(**where, version_aware=True, s3_additional_kwargs={"ServerSideEncryption": "AES256"})
for data in (b"1", large):
    with versioned.open("python/versions", "wb", block_size=part) as file:
        file.write(data)
first = versioned.object_version_info("python/versions")[-1]["VersionId"]
assert versioned.cat_file("python/versions", version_id=first) == b"1" and fs.cat("python/versions") == large
fs.rm_file("python/touched")
fs.rm("python", recursive=True)
assert "python" not in fs.ls("")
"""


def test_s3fs_of_2023(served: S3Cluster, tree: Path, tmp_path: Path) -> None:
    try:
        python = programs.environment("s3fs-2023", "python")
    except programs.NotInstalled:
        pytest.skip("the s3fs of 2023 is not installed")
    served.run(python, "-c", S3FS, served.urls[0], tree, tmp_path / "back")
    assert contents(tmp_path / "back") == contents(tree)


@pytest.mark.skipif(not os.access("/dev/fuse", os.W_OK), reason="no /dev/fuse here")
@pytest.mark.parametrize("encryption", ["none", "sse-s3", "sse-c"])
def test_s3fs_fuse(served: S3Cluster, tree: Path, tmp_path: Path, encryption: str) -> None:
    bucket, mounted, key = f"fuse-{encryption}", tmp_path / "mounted", tmp_path / "key"
    mounted.mkdir()
    key.write_text("k" * 32 + "\n")
    key.chmod(0o600)
    served.client("PUT", f"/{bucket}")
    add_lifecycle(served, bucket)
    copies_in_parts = ["multipart_threshold=6", "singlepart_copy_limit=5"]
    options = [
        f"url={served.urls[0]}", "use_path_request_style", "use_xattr", f"tmpdir={tmp_path}", "multipart_size=5",
        "retries=1", *["use_sse"] * (encryption == "sse-s3"),
        # Version 1.90 leaves the SSE-C key out of multipart copies and mixed uploads, which S3 must refuse.
        *([f"use_sse=custom:{key}", "nomixupload"] if encryption == "sse-c" else copies_in_parts),
    ]
    environment = served.environment(AWSACCESSKEYID=ACCESS, AWSSECRETACCESSKEY=SECRET)
    command = [installed("s3fs"), bucket, str(mounted), "-f", "-o", ",".join(options)]
    with subprocess.Popen(command, env=environment) as process:
        try:
            wait_until(lambda: process.poll() is not None or mounted.is_mount(), TIMEOUT_S, "it is mounted")
            assert mounted.is_mount()
            shutil.copytree(tree, mounted / "tree")
            moved = (mounted / "tree").rename(mounted / "moved")
            for root in (tree, moved):
                with (root / "large").open("r+b") as file:
                    file.seek(6 * MIB)
                    file.write(b"changed")
                os.truncate(root / "sub/small", 0)  # with any other smaller size, version 1.90 uploads zeros
            for path in (moved / "large", moved / ODD):
                path.chmod(0o640)
                os.utime(path, (10**9, 10**9))
                os.setxattr(path, "user.a", b"b")
                assert (path.stat().st_mode & 0o777, path.stat().st_mtime, os.getxattr(path, "user.a")) == (
                    0o640, 10**9, b"b"
                )
            assert contents(moved) == contents(tree)
            assert served.client("GET", f"/{bucket}/moved/large").status == (400 if encryption == "sse-c" else 200)
            (mounted / "link").symlink_to("moved/large")
            assert (mounted / "link").readlink() == Path("moved/large")
            (mounted / "link").unlink()
            shutil.rmtree(moved)
        finally:
            process.terminate()
    assert served.client("GET", f"/{bucket}").texts("Key") == []
