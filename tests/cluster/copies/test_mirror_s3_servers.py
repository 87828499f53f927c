"""Moves the buckets of real MinIO, Garage and SeaweedFS servers, and compares what boto3 sees on both sides."""

import contextlib
import gzip
import io
import json
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import boto3
import pytest
from botocore.config import Config

from devtools.competitors.base import Competitor
from devtools.competitors.garage import Garage
from devtools.competitors.seaweedfs import SeaweedFS
from devtools.harness import minio
from devtools.harness.cluster import ROOT, free_port, wait_until
from devtools.harness.mirror import NAME, Site
from devtools.harness.s3 import ACCESS, SECRET
from devtools.harness.s3_source import follow_s3
from p2pfs import errors
from p2pfs.mirror.verbs import MirrorState
from tests.cluster.operations.documented_commands import code_blocks

pytestmark = pytest.mark.slow
FIELDS = (
    "ETag", "ContentType", "ContentEncoding", "CacheControl", "LastModified", "TagCount", "ObjectLockMode",
    "ObjectLockRetainUntilDate", "ObjectLockLegalHoldStatus", "ServerSideEncryption",
)


class MinioWithTls(Competitor):
    program, has_tls = "minio", True

    def start_nodes(self) -> None:
        self.ports = [free_port()]
        self.make_certificate()
        self.daemon("minio", "server", f"--address=127.0.0.1:{self.ports[0]}", f"--certs-dir={self.folder}", "data",
                    **minio.SETTINGS, MINIO_SCANNER_SPEED="fastest")


@pytest.fixture
def mirror(tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.setenv(name, os.devnull)
    with Site(tmp_path / "mirror") as site:
        site.boto = connect(f"http://127.0.0.1:{site.port}", site.access, SECRET)
        yield site
        assert "Traceback" not in site.node.log()


def connect(url: str, access: str, secret: str, ca: str | None = None, checksums: str = "when_required") -> Any:
    config = Config(proxies={}, request_checksum_calculation=checksums)
    return boto3.Session(access, secret, region_name="p2pfs").client("s3", endpoint_url=url, verify=ca, config=config)


def is_counted(state: MirrorState) -> bool:
    return not state.failed and "MinIO may hide" not in str(state.omitted)


def fill(s3: Any, bucket: str, many: int = 0, **extra: str) -> None:
    s3.put_object(Bucket=bucket, Key="page", Body=gzip.compress(b"<p>" * 999), ContentEncoding="gzip",
                  ContentType="text/html", CacheControl="max-age=60", Metadata={"owner": "alice"}, **extra)
    s3.upload_fileobj(io.BytesIO(os.urandom(9 << 20)), bucket, "parts", {"ContentType": "a/b", **extra})
    keys = ["d/x y+ü&%", "d.e", "d-e/f", "many.txt", *(f"many/{it}" for it in range(many))]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda it: s3.put_object(Bucket=bucket, Key=it, Body=it, ContentType="a/b", **extra), keys))
    s3.put_object(Bucket=bucket, Key="nothing", ContentType="a/b", **extra)


def contents(s3: Any, bucket: str, operation: str = "list_object_versions", **query: str) -> list[dict[str, Any]]:
    found = []
    for page in s3.get_paginator(operation).paginate(Bucket=bucket, **query):
        for item in (it for kind in ("Contents", "Versions", "DeleteMarkers") for it in page.get(kind, ())):
            entry = {name: item.get(name) for name in ("Key", "VersionId", "IsLatest", "ETag", "Size")}
            entry["at"] = item["LastModified"].replace(microsecond=0)  # as Amazon, p2pfs lists whole seconds
            if "Size" in item and not item["Key"].startswith("many/"):
                got = s3.get_object(Bucket=bucket, **{it: item[it] for it in ("Key", "VersionId") if it in item})
                got.setdefault("ContentType", "binary/octet-stream")  # Garage has no default
                entry["got"] = [hash(got["Body"].read()), list(got["Metadata"].values()), *map(got.get, FIELDS)]
            found.append(entry)
    return sorted(found, key=lambda it: (it["Key"], it["Size"] is None))


@pytest.mark.skipif(not shutil.which("minio"), reason=minio.MISSING)
def test_move_from_minio_over_https_as_the_manual_says(mirror: Site, tmp_path) -> None:
    walk = (ROOT / "docs" / "START.md").read_text().partition("## Move from MinIO")[2]
    first, last, clean_up = code_blocks(walk, "sh")
    (env := tmp_path / "minio.env").write_text(
        f"MINIO_ROOT_USER={ACCESS}\nMINIO_ROOT_PASSWORD={SECRET}\nAWS_CA_BUNDLE=public.crt\n"
    )
    with MinioWithTls(tmp_path) as server:
        def run(block: str) -> None:
            for line in block.replace("minio.env", str(env)).replace("https://minio:9000", url).splitlines():
                mirror.node.cli(*line.split()[1:])

        old = connect(url := server.url("GET"), ACCESS, SECRET, str(server.certificate), "when_supported")
        with pytest.raises(errors.Refused, match="AWS_CA_BUNDLE"):
            follow_s3(mirror, url)
        fill(old, "bench", 400)
        old.put_bucket_versioning(Bucket="bench", VersioningConfiguration={"Status": "Enabled"})
        for _ in range(2):
            fill(old, "bench", 400)
            old.delete_object(Bucket="bench", Key="d.e")
        old.put_object(Bucket="bench", Key="folder/")
        old.put_object(Bucket="bench", Key="ssec", Body=b"x", SSECustomerAlgorithm="AES256", SSECustomerKey="k" * 32)
        old.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
        fill(old, "locked", ServerSideEncryption="AES256")
        settings = configure(old, "locked")
        fill(old, "locked", ServerSideEncryption="aws:kms", SSEKMSKeyId="default")
        run(first.splitlines()[0])
        failed = []
        mirror.client.sync_mirror("old", wait=True, report=failed.append)
        assert [(it.name, "SSE-C" in it.reason) for it in failed] == [("s3://bench/ssec", True)], failed
        ssec = old.list_object_versions(Bucket="bench", Prefix="ssec")["Versions"][0]
        old.delete_object(Bucket="bench", Key="ssec", VersionId=ssec["VersionId"])
        wait_until(lambda: is_counted(mirror.client.sync_mirror("old", wait=True).mirror), 120, "MinIO's count")
        run(first)
        before = mirror.client.mirrors()[0]
        assert not before.retained and [it[:10] for it in before.omitted] == ["part sizes"], before

        oldest = old.list_object_versions(Bucket="locked", Prefix="page")["Versions"][-1]["VersionId"]
        old.put_object_legal_hold(Bucket="locked", Key="page", VersionId=oldest, LegalHold={"Status": "ON"})
        old.put_object_tagging(Bucket="locked", Key="page", VersionId=oldest, Tagging=settings["bucket_tagging"])
        old.put_bucket_versioning(Bucket="bench", VersioningConfiguration={"Status": "Suspended"})
        old.put_object(Bucket="bench", Key="parts", Body=b"new")
        old.delete_object(Bucket="bench", Key="page")
        wait_until(lambda: is_counted(mirror.client.sync_mirror("old", wait=True).mirror), 120, "MinIO's count")
        run(last)
        assert mirror.client.mirrors()[0].received_bytes == before.received_bytes + 3
        run(clean_up)
        assert not mirror.client.mirrors()
        for bucket in ("bench", "locked"):
            assert contents(mirror.boto, bucket) == contents(old, bucket)
        for name in settings:
            ours, theirs = (getattr(it, f"get_{name}")(Bucket="locked") for it in (mirror.boto, old))
            assert comparable(ours) == comparable(theirs)
        assert mirror.s3("DELETE", "/locked/page", query={"versionId": oldest}).status == 403


@pytest.mark.skipif(not (shutil.which("minio") and shutil.which("mc")), reason=f"{minio.MISSING}, and its client mc")
def test_keys_that_minio_hides_stop_a_move_with_a_key_for_one_bucket(mirror: Site, tmp_path) -> None:
    def sync() -> tuple[list[str], tuple[str, ...]]:
        failed = []
        state = mirror.client.sync_mirror(NAME, wait=True, report=failed.append).mirror
        return [it.reason.partition(":")[0] for it in failed], state.omitted

    with minio.running(tmp_path / "minio", {"MINIO_SCANNER_SPEED": "fastest"}) as port:
        old = connect(url := f"http://127.0.0.1:{port}", ACCESS, SECRET)
        old.create_bucket(Bucket="docs")
        old.put_bucket_versioning(Bucket="docs", VersioningConfiguration={"Status": "Enabled"})
        for key in ("a/b", "a", "deleted/b/c", "deleted", "folder/"):
            old.put_object(Bucket="docs", Key=key, Body=key * (key[-1] != "/"), ServerSideEncryption="AES256")
        old.delete_object(Bucket="docs", Key="deleted")
        policy = {"Version": "2012-10-17", "Statement": [
            {"Effect": "Allow", "Action": ["s3:Get*", "s3:ListBucket*"], "Resource": "arn:aws:s3:::docs*"},
        ]}
        (path := tmp_path / "policy.json").write_text(json.dumps(policy))
        environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}
        for command in (
            ["alias", "set", "old", url, ACCESS, SECRET], ["admin", "user", "add", "old", "reader", SECRET],
            ["admin", "policy", "create", "old", "reader", path],
            ["admin", "policy", "attach", "old", "reader", "--user=reader"],
        ):
            subprocess.run(["mc", *command], env=environment, capture_output=True, timeout=60, check=True)
        follow_s3(mirror, url, "reader", only=["s3://docs"])
        assert any(sync())  # until MinIO has counted, there is a warning
        wait_until(lambda: sync() == (["MinIO counts 5 keys, but lists 3"], ()), 120, "MinIO's count")
        with pytest.raises(errors.Refused, match="--incomplete"):
            mirror.client.promote_mirror(NAME)

        finding = code_blocks((ROOT / "docs" / "MIGRATION.md").read_text(), "sh")[0]
        found = subprocess.check_output(finding, shell=True, cwd=tmp_path / "minio/data/docs", text=True, timeout=60)
        assert sorted(found.split()) == ["./a", "./deleted"]
        for key in ("a", "deleted"):
            subprocess.run(["mc", "rm", "--versions", "--force", f"old/docs/{key}"], env=environment, check=True,
                           timeout=60)
        wait_until(lambda: sync() == ([], ()), 120, "MinIO's new count")
        assert [mirror.do("GET", f"/docs/{it}") for it in ("a/b", "deleted/b/c")] == [b"a/b", b"deleted/b/c"]


def configure(s3: Any, bucket: str) -> dict[str, Any]:
    settings = {
        ("bucket_tagging", "Tagging"): {"TagSet": [{"Key": "a", "Value": "b c"}]},
        ("object_lock_configuration", "ObjectLockConfiguration"): {
            "ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 2}},
        },
        ("bucket_lifecycle_configuration", "LifecycleConfiguration"): {
            "Rules": [{"ID": "tmp", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 3}}],
        },
        ("bucket_encryption", "ServerSideEncryptionConfiguration"): {
            "Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}],
        },
        ("bucket_policy", "Policy"): json.dumps({"Version": "2012-10-17", "Statement": [
            {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/d/*"},
        ]}),
    }
    for (name, argument), value in settings.items():
        getattr(s3, f"put_{name}")(Bucket=bucket, **{argument: value})
    return {name: value for (name, _), value in settings.items()}


def comparable(response: dict[str, Any]) -> Any:
    with contextlib.suppress(KeyError):
        del response["ServerSideEncryptionConfiguration"]["Rules"][0]["BucketKeyEnabled"]
    return json.loads(response["Policy"]) if "Policy" in response else response | {"ResponseMetadata": None}


@pytest.mark.parametrize("system", [Garage, SeaweedFS])
def test_objects_of_other_servers_are_equal(mirror: Site, tmp_path, system: type[Competitor]) -> None:
    if not shutil.which(system.program):
        pytest.skip(f"{system.program} is not on PATH")
    with system(tmp_path) as server:
        old = connect(server.url("PUT"), server.access, server.secret)
        fill(old, "bench", 1010)
        follow_s3(mirror, server.url("PUT"), server.access, server.secret)
        received = mirror.sync()
        old.delete_object(Bucket="bench", Key="d.e")
        assert mirror.sync() == received
        assert contents(mirror.boto, "bench", "list_objects_v2") == contents(old, "bench", "list_objects_v2")
        state = mirror.client.mirrors()[0]
        grants = ("ACL grants of buckets (1): s3://bench",) if system is Garage else ()
        assert (state.retained, state.omitted) == (1, grants)
        if system is SeaweedFS:
            old.put_bucket_versioning(Bucket="bench", VersioningConfiguration={"Status": "Enabled"})
            fill(old, "bench")
            old.delete_object(Bucket="bench", Key="page")
            old.put_object(Bucket="bench", Key="many.new", ContentType="a/b")  # its paged versions skip this key
            mirror.sync()
            for key in ("many.new", "many.txt", "page", "parts"):
                ours, theirs = (
                    [it | {"IsLatest": None} for it in contents(s3, "bench", Prefix=key)] for s3 in (mirror.boto, old)
                )  # it lists two versions of a key as the latest
                assert ours and ours == theirs
            assert mirror.do("GET", "/bench/parts") == server.request("GET", "/bench/parts").body
