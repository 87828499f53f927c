"""Uploads that an older version began stay unbound. Such a version reads bound objects, but loses their MAC."""

import contextlib
import json
import re
from http.client import HTTPException
from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import Node, wait_until
from devtools.harness.s3 import make_key
from p2pfs.buckets.rows import OBJECT
from p2pfs.ledger.rows import RowKey
from tests.cluster import buckets
from tests.cluster.encryption.sse_requests import MARK, SSE_C, SSE_S3, begin, complete, marked
from tests.released.mixed import WAIT_S, MixedCluster, go_back, keep_way_back, s3, upgrade_all, use
from tests.unit.gateway.buckets.sse_c_headers import MIB

RELEASE = "5897b279"
FIRST = marked(5 * MIB)

WITHOUT_MACS = "23ca276d"

pytestmark = pytest.mark.slow


def test_uploads_across_an_upgrade(tmp_path: Path) -> None:
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    release, uploads = checkout(RELEASE, tmp_path / "release"), []
    cluster = MixedCluster(tmp_path, 2, release)
    new, other = cluster

    def start(node: Node, name: str) -> None:
        for path, headers, key in ((f"/bucket/{name}", SSE_S3, {}), (f"/bucket/{name}-c", SSE_C, SSE_C)):
            upload = begin(s3(node), path, headers)
            assert s3(node)("PUT", path, FIRST, {**upload, "partNumber": "1"}, key).status == 200
            uploads.append((path, upload, key))

    with cluster:
        make_key(new.control)
        assert s3(new)("PUT", "/bucket").status == 200
        start(other, "old")
        upgrade_all(cluster)
        wait_until(lambda: s3(other)("PUT", "/bucket/probe").status == 200, WAIT_S, "a write")
        start(new, "new")
        for path, upload, key in uploads:
            assert s3(other)("PUT", path, MARK, {**upload, "partNumber": "2"}, key).status == 200
            assert complete(s3(new), path, upload, 2).status == 200
        rows = buckets.rows(new, "object", "bucket")
        assert [it.row_key.key for it in rows if "mac" in json.loads(it.value).get("seal", {})] == ["new", "new-c"]
        for path, _, key in uploads:
            assert all(s3(node)("GET", path, headers=key).body == FIRST + MARK for node in cluster)


def test_objects_that_lost_their_mac_in_a_downgrade_are_named_and_recovered(tmp_path: Path) -> None:
    if not is_in_history(WITHOUT_MACS):
        pytest.skip(f"git has no commit {WITHOUT_MACS}")
    release = checkout(WITHOUT_MACS, tmp_path / "release")
    cluster = MixedCluster(tmp_path, 1, release)
    (node,) = cluster
    node.options |= {"cluster.replicas": "1", "cluster.write_quorum": "1"}
    use(node, None)
    keep_way_back(node)
    client, uploads = s3(node), {}
    keys = {"original": {}, "copy": {}, "completed": {}, "completed-c": SSE_C, "old": {}}

    def restart(version: Path | None) -> None:
        node.stop()
        go_back(node, version) if version else use(node, None)
        node.start()
        wait_until(lambda: client("PUT", "/bucket/probe").status == 200, WAIT_S, "a write")

    def put_part(name: str, number: int) -> None:
        path = f"/bucket/{name}"
        uploads[name] = uploads.get(name) or begin(client, path, keys[name] or SSE_S3)
        query = {**uploads[name], "partNumber": str(number)}
        assert client("PUT", path, (FIRST, MARK)[number - 1], query, keys[name]).status == 200
        assert number == 1 or complete(client, path, uploads[name], 2).status == 200

    def readable() -> set[str]:
        found = set()
        for name, key in keys.items():
            with contextlib.suppress(OSError, HTTPException):
                found |= {name} if client("GET", f"/bucket/{name}", headers=key).body == FIRST + MARK else set()
        return found

    def named() -> set[str]:
        return set(re.findall(r"s3://bucket/([\w-]+)", str(node.status()["reasons"])))

    with cluster:
        make_key(node.control)
        assert client("PUT", "/bucket").status == 200
        for name, number in (("original", 1), ("original", 2), ("completed", 1), ("completed-c", 1)):
            put_part(name, number)
        restart(release)
        for name, number in (("completed", 2), ("completed-c", 2), ("old", 1), ("old", 2)):
            put_part(name, number)
        for name in ("copy", "forged"):
            copied = client("PUT", f"/bucket/{name}", headers={**SSE_S3, "x-amz-copy-source": "bucket/original"})
            assert copied.status == 200
        restart(None)
        (forged,) = (it for it in buckets.rows(node, OBJECT, "bucket") if it.row_key.key == "forged")
        buckets.change(node, (RowKey(OBJECT, "bucket", "forged"), json.loads(forged.value) | {"etag": "0" * 32 + "-2"}))

        assert readable() == {"original", "old"}
        wait_until(lambda: named() == {"copy", "completed", "completed-c", "forged"}, 30, "status names them")
        assert node.status()["verdict"] == "degraded"
        assert node.json("s3", "kms", "rebind", "s3://bucket/copy")[0]["bound"] == 1
        assert readable() == {"original", "old", "copy"}
        done = node.cli("s3", "kms", "rebind", "s3://bucket", check=False)
        assert done.returncode == 1 and re.search("s3://bucket/forged.*ETag", done.stderr), done.stderr
        assert readable() == keys.keys()
        assert not any("mac_key" in it.value for it in buckets.rows(node, OBJECT, "bucket"))
        wait_until(lambda: named() == {"forged"}, 30, "status names only the one that was refused")
        assert client("DELETE", "/bucket/forged").status == 204
        wait_until(lambda: node.status()["verdict"] == "healthy", 30, "status is healthy")
