"""Compares the events of a node with those of a real MinIO, and manages rules with `mc`. Both must be on PATH."""

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from devtools.differential.known import EVENT_FIELDS
from devtools.harness import minio
from devtools.harness.cluster import wait_until
from devtools.harness.s3 import ACCESS, SECRET, S3Client
from devtools.harness.webhook import Receiver, receiving, rules_document
from tests.cluster.buckets import serving

ARN = "arn:minio:sqs::hook:webhook"
TAGS = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("minio"), reason=minio.MISSING)]


class Server(NamedTuple):
    port: int
    receiver: Receiver


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    folder = tmp_path_factory.mktemp("events")
    with receiving() as receiver, serving(folder, s3__webhooks=f"hook {receiver.url}") as cluster:
        yield Server(int(cluster[0].options["s3.listen"].rpartition(":")[2]), receiver)


def flattened(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from flattened(inner, f"{path}.{name}".lstrip("."))
    else:
        yield path, value


def events(server: Server) -> list[dict[str, Any]]:
    """Make the same requests of any server, and return each one's event as a flat dict."""
    client, key, count = S3Client([server.port]), "/compared/a b/ü+~*.txt", 0

    def cause(*request: Any, **more: Any) -> str:
        nonlocal count
        response, count = client(*request, **more), count + 1
        server.receiver.wait("compared", count)  # MinIO keeps no order
        return response.headers.get("x-amz-version-id", "")

    client("PUT", "/compared")
    rules = rules_document("hook", partition="minio")  # MinIO serves buckets before it has loaded its webhooks
    wait_until(lambda: client("PUT", "/compared", rules, {"notification": ""}).status == 200, 60, "the rule is taken")
    text = {"content-type": "text/plain", "x-amz-meta-two-words": "value"}
    cause("PUT", key, b"content", headers=text)
    cause("PUT", key, TAGS, {"tagging": ""})
    cause("DELETE", key, query={"tagging": ""})
    cause("DELETE", key)
    upload = {"uploadId": client("POST", "/compared/parts", query={"uploads": ""}, headers=text).texts("UploadId")[0]}
    etag = client("PUT", "/compared/parts", b"part", upload | {"partNumber": "1"}).headers["ETag"]
    part = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
    cause("POST", "/compared/parts", f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode(), upload)
    client("PUT", "/compared", VERSIONING, {"versioning": ""})
    version = cause("PUT", "/compared/v", b"content", headers=text)
    cause("PUT", "/compared/copy", headers={"x-amz-copy-source": "compared/v"})
    cause("DELETE", "/compared/v")
    cause("DELETE", "/compared/v", query={"versionId": version})
    return [dict(flattened({**it, "Records": it["Records"][0]})) for it in server.receiver.of("compared")]


def test_events_are_minios(ours: Server, tmp_path: Path) -> None:
    with receiving() as receiver:
        settings = {"MINIO_NOTIFY_WEBHOOK_ENABLE_hook": "on", "MINIO_NOTIFY_WEBHOOK_ENDPOINT_hook": receiver.url}
        with minio.running(tmp_path, settings) as port:
            expected = events(Server(port, receiver))
    for one, other in zip(events(ours), expected, strict=True):
        assert one.keys() <= other.keys()
        assert ("Records.s3.object.versionId" in one) == ("Records.s3.object.versionId" in other)
        differing = [name for name in other if one.get(name) != other[name]]
        assert [it for it in differing if not it.removeprefix("Records.").startswith(tuple(EVENT_FIELDS))] == []


def test_mc_adds_lists_and_removes_rules(ours: Server, tmp_path: Path) -> None:
    program = shutil.which("mcli") or shutil.which("mc") or pytest.skip("MinIO's mc is not on PATH")
    environment = {
        "MC_HOST_n": f"http://{ACCESS}:{SECRET}@127.0.0.1:{ours.port}", "MC_UPDATE": "off", "HOME": str(tmp_path),
    }

    def mc(*args: str) -> list[Any]:
        done = subprocess.run([program, "--json", *args], env=environment, capture_output=True, timeout=60, check=True)
        return [json.loads(line) for line in done.stdout.splitlines()]

    mc("mb", "n/managed")
    for _ in range(2):
        mc("event", "add", "--ignore-existing", "n/managed", ARN, "--prefix=a/")
    mc("event", "add", "n/managed", "arn:p2pfs:sqs::hook:webhook", "--event=put", "--prefix=b/", "--suffix=.jpg")
    assert [(it["prefix"], it["suffix"]) for it in mc("event", "ls", "n/managed")] == [("a/", ""), ("b/", ".jpg")]
    with pytest.raises(subprocess.CalledProcessError):
        mc("event", "add", "n/managed", ARN, "--event=get", "--prefix=c/")
    S3Client([ours.port])("PUT", "/managed/a/key")
    assert ours.receiver.wait("managed", 1)[0]["Key"] == "managed/a/key"
    mc("event", "rm", "n/managed", ARN, "--prefix=a/")
    assert len(mc("event", "ls", "n/managed")) == 1
    mc("event", "rm", "--force", "n/managed")
    assert not mc("event", "ls", "n/managed")
