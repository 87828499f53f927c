"""Runs docs/migrate.py to migrate from a real MinIO to a real node."""

import gzip
import os
import random
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness import minio
from devtools.harness.cluster import ROOT
from devtools.harness.s3 import ACCESS, SECRET, S3Client
from tests.cluster.buckets import serving
from tests.cluster.operations.documented_commands import clean_environment

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("minio"), reason=minio.MISSING)]

EXPORT = "export SOURCE_ACCESS_KEY_ID=KEY SOURCE_SECRET_ACCESS_KEY=SECRET"
FIRST_COPY, LAST_COPY, CHECK = (
    f"python3 docs/migrate.py {it} http://old:9000/photos http://127.0.0.1:4881/photos"
    for it in ("copy", "copy --delete", "check")
)
LAST_COPY_AND_CHECK = f"{LAST_COPY}\n{CHECK}"
PAGE = gzip.compress(b"<p>hello</p>", mtime=0)
HEADERS = {
    "content-type": "text/html", "content-encoding": "gzip", "cache-control": "max-age=60", "content-language": "pl",
    "content-disposition": 'inline; filename="été"'.encode().decode("latin-1"),
    "expires": "Fri, 01 Jan 2100 00:00:00 GMT",
    "x-amz-meta-owner": "alice", "x-amz-storage-class": "REDUCED_REDUNDANCY",
    "x-amz-meta-city": "Łódź".encode().decode("latin-1"),
}
TAGS = {"x-amz-tagging": "team=a%20b&path=x%2By%2Fz&empty="}
OBJECTS = {"page.html": (PAGE, HEADERS | TAGS), "empty/": (b"", {}), "nothing": (b"", {}), "d/x y+ü&%": (b"odd", TAGS)}


class Migration:
    """Both servers, and a shell that substitutes their addresses for those in the commands."""

    def __init__(self, old_port: int, new_port: int) -> None:
        self.old, self.new = S3Client([old_port]), S3Client([new_port])
        self._substitutions = {"old:9000": f"127.0.0.1:{old_port}", "127.0.0.1:4881": f"127.0.0.1:{new_port}",
                       "=KEY": f"={ACCESS}", "=SECRET": f"={SECRET}"}
        self._environment = {name: value for name, value in clean_environment().items() if "AWS_" not in name} | {
            "AWS_ACCESS_KEY_ID": ACCESS, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull, "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        }

    def run(self, commands: str, exit_code: int = 0) -> str:
        """Run commands and return their output."""
        script = f"{EXPORT}\n{commands}"
        for word, value in self._substitutions.items():
            script = script.replace(word, value)
        done = subprocess.run(["sh", "-ec", script], cwd=ROOT, env=self._environment, capture_output=True, text=True,
                              check=False, timeout=120)
        assert done.returncode == exit_code, done.stdout + done.stderr
        return done.stdout


def snapshot(server: S3Client) -> dict[str, Any]:
    """Read the bucket's objects, headers and tags independently of the migration script."""
    objects = {}
    for key in server("GET", "/photos").texts("Key"):
        response, tags = server("GET", f"/photos/{key}"), server("GET", f"/photos/{key}", query={"tagging": ""})
        headers = {name: response.headers[name] for name in (*HEADERS, "etag")}
        objects[key] = response.body, headers, dict(zip(tags.texts("Key"), tags.texts("Value"), strict=True))
    return objects


@pytest.fixture
def migration(tmp_path: Path) -> Iterator[Migration]:
    """Both servers after the initial copy."""
    with minio.running(tmp_path / "minio") as old_port, serving(tmp_path) as cluster:
        both = Migration(old_port, int(cluster[0].options["s3.listen"].rpartition(":")[2]))
        assert both.old("PUT", "/photos").status == both.new("PUT", "/photos").status == 200
        for key, (body, headers) in OBJECTS.items():
            assert both.old("PUT", f"/photos/{key}", body, headers=headers).status == 200
        [upload_id] = both.old("POST", "/photos/big", b"", {"uploads": ""}, HEADERS | TAGS).texts("UploadId")
        upload, parts = {"uploadId": upload_id}, ""
        for number, size in enumerate((34 << 20, (5 << 20) + 1, 7), 1):
            response = both.old("PUT", "/photos/big", random.randbytes(size), upload | {"partNumber": str(number)})
            parts += f"<Part><PartNumber>{number}</PartNumber><ETag>{response.headers['etag']}</ETag></Part>"
        both.old("POST", "/photos/big", f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode(), upload)
        assert both.run(FIRST_COPY) == "5 objects, 0 failed\n"
        yield both


def test_everything_moves_and_only_changes_move_again(migration: Migration) -> None:
    old, new = migration.old, migration.new
    assert snapshot(new) == snapshot(old)
    assert snapshot(new)["page.html"][0] == PAGE and "empty/" in snapshot(new)

    new("PUT", "/photos", b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>",
        {"versioning": ""})
    old("DELETE", "/photos/nothing")
    old("PUT", "/photos/d/x y+ü&%", b"new", headers=TAGS)
    old("DELETE", "/photos/page.html", query={"tagging": ""})
    assert migration.run(LAST_COPY_AND_CHECK) == "4 objects, 0 failed\n4 objects, 0 differ\n"
    assert snapshot(new) == snapshot(old)
    versions = new("GET", "/photos", query={"versions": ""}).texts("Key")
    assert {key for key in versions if versions.count(key) > 1} == {"nothing", "d/x y+ü&%", "page.html"}


def test_the_check_notices_each_loss(migration: Migration) -> None:
    new = migration.new
    new("PUT", "/photos/page.html", PAGE)
    new("DELETE", "/photos/empty/")
    new("PUT", "/photos/d/x y+ü&%", b"ODD", headers=TAGS)
    new("PUT", "/photos/stray")
    *lines, total = migration.run(CHECK, exit_code=1).splitlines()
    reported = dict(line.split(": ", 1) for line in lines)
    assert total == "5 objects, 4 differ"
    assert (reported["empty/"], reported["stray"]) == ("missing in the target", "only in the target")
    assert reported["d/x y+ü&%"].startswith("content was")
    for name in ("ContentEncoding", "Metadata", "Tagging", "ContentType", "CacheControl", "Expires", "StorageClass"):
        assert f"{name} was" in reported["page.html"]
    migration.run(LAST_COPY_AND_CHECK)
