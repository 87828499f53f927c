"""A node restarts without one of its disks, and takes long to index its stripes."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from devtools.harness.cluster import Cluster, free_port
from devtools.harness.s3 import S3Client, make_key, send
from p2pfs import Client
from tests.cluster.trouble.disk_folders import configure, make_disks, pull
from tests.cluster.trouble.disks import MIB

SLOW_INDEX = """
import sys
if "-P" not in sys.orig_argv:
    import p2pfs.patched
    from p2pfs import green
    from p2pfs.node.stripes import map_loader
    map_loader.LOAD_TIMEOUT_S = 1.0
    map_loader.MapLoader.sync = lambda *_: green.sleep(3600)
"""
SSE = {"x-amz-server-side-encryption": "AES256"}
KEYS = ("plain", "encrypted", "source", "shared", "by-name", "folder/file", "unnamed")
DATA = {name: random.Random(name).randbytes(6 * MIB) for name in (*KEYS, "pin", "by-cid", "child")}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimpleNamespace]:
    folder, s3_port, http_port = tmp_path_factory.mktemp("index"), free_port(), free_port()
    cluster = Cluster(
        folder, 1, cluster__parity="2+1", cluster__replicas="2", s3__listen=f"127.0.0.1:{s3_port}",
        gateway__listen=f"127.0.0.1:{http_port}", gateway__anonymous="read",
    )
    configure(node := cluster[0], disks := make_disks(folder, 3))
    (folder / "tree").mkdir()
    for path in ("pin", "by-cid", "tree/child"):
        (folder / path).write_bytes(DATA[Path(path).name])
    with cluster:
        make_key(node.control)
        s3 = S3Client([s3_port])
        s3("PUT", "/bkt")
        for key in KEYS:
            assert s3("PUT", f"/bkt/{key}", DATA[key], headers=SSE if key == "encrypted" else {}).status == 200
        cids = {name: node.json("store", str(folder / name))[0]["cid"] for name in ("pin", "by-cid", "tree")}
        link = urlsplit(node.json("share", "s3://bkt/shared")[0]["url"]).path
        with Client(str(node.control)) as client:
            cids["unnamed"] = str(client.stat("s3://bkt/unnamed").cid)
        node.stop()
        pull(disks[0])
        (folder / "sitecustomize.py").write_text(SLOW_INDEX)
        node.environment["PYTHONPATH"] = str(folder)
        yield SimpleNamespace(node=node.start(), s3=s3, http_port=http_port, cids=cids, link=link)


@pytest.mark.parametrize("key", ["plain", "encrypted"])
def test_an_object_is_read_through_its_own_map(site: SimpleNamespace, key: str) -> None:
    assert site.s3("GET", f"/bkt/{key}").body == DATA[key]


def test_the_source_of_a_part(site: SimpleNamespace) -> None:
    upload = {"uploadId": site.s3("POST", "/bkt/new", query={"uploads": ""}).texts("UploadId")[0], "partNumber": "1"}
    source = {"x-amz-copy-source": "bkt/source", "x-amz-copy-source-range": f"bytes=1-{6 * MIB - 1}"}
    assert site.s3("PUT", "/bkt/new", query=upload, headers=source).texts("ETag")


def test_a_share_link(site: SimpleNamespace) -> None:
    assert send(site.http_port, "GET", site.link).body == DATA["shared"]


@pytest.mark.parametrize(("ref", "inside", "name"), [
    ("s3://bkt/by-name", "", "by-name"), ("s3://bkt/folder/", "file", "folder/file"), ("pin", "", "pin"),
    ("by-cid", "", "by-cid"), ("tree", "child", "child"),
])
def test_get(site: SimpleNamespace, tmp_path: Path, ref: str, inside: str, name: str) -> None:
    site.node.cli("get", site.cids[ref] if ref == "by-cid" else ref, "-o", str(tmp_path / "out"))
    assert (tmp_path / "out" / inside).read_bytes() == DATA[name]


def test_content_that_no_record_was_asked_for_is_unavailable_and_status_says_so(site: SimpleNamespace) -> None:
    path = f"/ipfs/{site.cids['unnamed']}?filename=a.zip"
    ranges = [{"Range": f"bytes={it * MIB}-{it * MIB + 9}"} for it in range(6)]
    assert {send(site.http_port, "GET", path, headers=it).status for it in ranges} == {206, 503}
    assert "is still indexing its stripes" in str(site.node.status()["problems"])
