"""Imports the IAM export of a real MinIO, and sends the same requests to both servers."""

import base64
import hashlib
import itertools
import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness import minio
from devtools.harness.cluster import Node
from devtools.harness.s3 import ACCESS, SECRET, S3Client
from p2pfs.client.minio_iam import Rights
from p2pfs.gateway.s3.operations import BUCKET, OBJECT, OPERATIONS
from tests.cluster.buckets import serving
from tests.unit.client.iam_cases import CASES, ONE

pytestmark = [
    pytest.mark.slow, pytest.mark.skipif(not shutil.which("minio"), reason=minio.MISSING),
    pytest.mark.skipif(not shutil.which("mc"), reason="MinIO's client mc is not on PATH"),
]

OLD_SECRET = "the-old-secret"
BUILT_IN = {"readwrite": Rights(), "consoleAdmin": Rights(), "readonly": None, "writeonly": None}
USERS = {name: rights for name, (_, rights) in CASES.items()} | BUILT_IN
EXPECTED = USERS | {
    "member": Rights("backup"), "suspended": None, "former": None, "of-former": None, "off": None,
    "implied": Rights("store", ONE, "home/"), "embedded": Rights("read", ONE),
    "of-root": Rights(), "of-root-limited": Rights("admin", ONE),
}
WITHOUT_EFFECT = {("PUT", 409), ("DELETE", "encryption", 204), ("DELETE", "replication", 204)}
"""Creating a bucket that exists, and deleting a setting that does not."""
EXPIRES = int(time.time()) + 30 * 86400


def setup_commands() -> Iterator[str]:
    yield from (f"policy create old {it} {it}.json" for it in CASES)
    for user in (*USERS, "member", "suspended", "former"):
        policy = user if user in USERS else "bucket"
        yield from (f"user add old {user} {OLD_SECRET}", f"policy attach old {policy} --user {user}")
    for key, arguments in {
        "implied": "home", "of-former": "former", "off": "bucket", "of-root": ACCESS,
        "embedded": f"bucket --policy reader.json --name loki --expiry {time.strftime('%FT%TZ', time.gmtime(EXPIRES))}",
        "of-root-limited": f"{ACCESS} --policy bucket.json",
    }.items():
        yield f"user svcacct add old {arguments} --access-key {key} --secret-key {OLD_SECRET}"
    yield from (
        "group add old team member", "policy attach old no-delete --group team",
        "group add old closed suspended", "policy attach old readwrite --group closed", "group disable old closed",
        "user disable old former", "user svcacct disable old off", "cluster iam export old",
    )


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, Path]]:
    folder = tmp_path_factory.mktemp("minio")
    for name, (statements, _) in CASES.items():
        (folder / f"{name}.json").write_text(json.dumps({"Version": "2012-10-17", "Statement": statements}))
    with minio.running(folder) as port:
        environment = {
            "PATH": os.environ["PATH"], "HOME": str(folder), "MC_UPDATE": "off", "AWS_EC2_METADATA_DISABLED": "true",
            "MC_HOST_old": f"http://{ACCESS}:{SECRET}@127.0.0.1:{port}",
        }
        for command in setup_commands():
            subprocess.run(
                ["mc", "admin", *command.split()], cwd=folder, env=environment, stdout=subprocess.DEVNULL, check=True,
                timeout=60,
            )
        yield port, folder / "old-iam-info.zip"


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with serving(tmp_path) as cluster:
        yield cluster[0]


def run(node: Node, path: Path, *options: str, code: int) -> dict[str, Any]:
    done = node.cli("--json", "s3", "key", "import", *options, str(path), check=False)
    assert done.returncode == code and OLD_SECRET not in done.stdout + done.stderr, done.stderr
    return {it["access_key"]: it for it in map(json.loads, done.stdout.splitlines())}


def requests() -> Iterator[tuple[str, str, bytes, dict[str, str], dict[str, str]]]:
    """Yield each operation that the router authorizes, in and outside each scope. docs/S3.md names the exceptions."""
    paths = {BUCKET: ["/one", "/two"], OBJECT: ["/one/in/a", "/one/home/a", "/one/a", "/two/in/a"]}
    headers = {"content-md5": base64.b64encode(hashlib.md5(b"").digest()).decode()}
    for it in OPERATIONS:
        if not it.action or it.subresource == "acl" or it.name in ("HeadBucket", "PostObject"):
            continue
        query = {it.subresource: "1" * (it.subresource == "uploadId")} if it.subresource else {}
        query |= {"prefix": "in/"} if it.action.startswith("ListBucket") else {}
        query |= {"partNumber": "1"} if it.name.startswith("UploadPart") else {}
        source = {"x-amz-copy-source": "/two/kept"} if "Copy" in it.name else {}
        versions = [{}, {"versionId": "null"}] if "?versionId" in it.inputs else [{}]
        for path, version in itertools.product(paths.get(it.target, ["/"]), versions):
            yield it.method, path, b"", query | version, headers | source


def test_what_an_imported_key_may_do_minio_allowed(old: tuple[int, Path], node: Node) -> None:
    rows = run(node, old[1], f"--minio-root={ACCESS}", code=1)
    imported = {name: (it["role"], it["bucket"], it["prefix"]) for name, it in rows.items() if "role" in it}
    assert rows.keys() == EXPECTED.keys()
    assert imported == {name: (it.role, ",".join(it.buckets), it.prefix) for name, it in EXPECTED.items() if it}
    assert rows["embedded"]["name"] == "loki" and abs(rows["embedded"]["expires"] - EXPIRES) < 5
    assert rows["readwrite"]["expires"], "without any limit, it would administer the cluster in the console"

    ports = old[0], int(node.options["s3.listen"].rpartition(":")[2])
    for port, path in itertools.product(ports, ("/one", "/two", "/one/kept", "/two/kept")):
        assert S3Client([port])("PUT", path).status == 200
    gained, denied = [], 0
    for name in imported:
        theirs, ours = (S3Client([port], OLD_SECRET, name) for port in ports)
        assert ours("GET", "/one", query={"location": ""}).status == 200
        for method, path, body, query, headers in requests():
            if theirs(method, path, body, query, headers).status != 403:
                continue
            denied += 1
            if "uploadId" in query:
                started = S3Client([ports[1]])("POST", path, query={"uploads": ""})
                query["uploadId"] = re.findall("<UploadId>(.*?)<", started.body.decode())[0]
            status = ours(method, path, body, query, headers).status
            if status not in (403, 501) and (method, *query, status) not in WITHOUT_EFFECT:
                gained.append((name, method, path, query, status))
    assert not gained and denied > 500
    assert S3Client([old[0]], OLD_SECRET, "suspended")("GET", "/one/kept").status == 403


def test_options_and_repeats(old: tuple[int, Path], node: Node, tmp_path: Path) -> None:
    export = old[1]
    assert run(node, export, "--dry-run", code=1)["of-root"]["result"] == "skipped"
    for result in ("imported", "exists"):
        row = run(node, export, "--profile=embedded", "--role=admin", "--expires=90d", code=0)["embedded"]
        assert (row["result"], row["role"]) == (result, "read") and row["expires"] < EXPIRES + 5
    run(node, export, "--ignore-policy", "--role=read", code=2)
    run(node, export, "--profile=former", "--ignore-policy", "--role=read", code=1)
    chosen = run(node, export, "--profile=readonly", "--ignore-policy", "--role=read", code=0)
    assert chosen["readonly"]["role"] == "read"

    (table := tmp_path / "keys.csv").write_text(f"Access key ID,Secret access key\nreadwrite,{OLD_SECRET}\n")
    run(node, table, code=2)
    run(node, table, "--role=read", "--dry-run", code=2)
    run(node, table, "--role=read", code=0)
    assert "other rights" in run(node, export, "--profile=readwrite", code=1)["readwrite"]["reason"]
