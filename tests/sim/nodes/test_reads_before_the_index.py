"""A node restarts without one of its disks, and takes long to index its stripes."""

from urllib.parse import urlsplit

import gevent

from devtools.harness.s3 import send
from p2pfs.content.stripes import map_loader
from tests.sim.nodes.buckets import SSE, put, with_bucket
from tests.sim.nodes.clusters import LEAF_BYTES, leaves, restart

HTTP_PORT = 4880
KEYS = "plain", "encrypted", "source", "shared", "by-name", "folder/file", "unnamed"


def test_content_is_read_through_the_map_that_its_record_names(folder):
    options = {"cluster__parity": "2+1", "gateway__listen": f"127.0.0.1:{HTTP_PORT}", "gateway__anonymous": "read"}
    (a,) = with_bucket(folder, [3], **options)
    data = {name: leaves(6) for name in (*KEYS, "pin", "by-cid", "tree/child")}
    for key in KEYS:
        put(a, key, data[key], SSE if key == "encrypted" else {})
    (folder / "tree").mkdir()
    for name in data.keys() - KEYS:
        (folder / name).write_bytes(data[name])
    _, cid, _ = (a.ask("store", folder / name).cid for name in ("pin", "by-cid", "tree"))
    link, unnamed = a.cli("--json", "share", "s3://bkt/shared").json["url"], a.ask("stat", "s3://bkt/unnamed").cid
    a.pull(a.drives[1])
    map_loader.LOAD_TIMEOUT_S, map_loader.MapLoader.sync = 1.0, lambda *_: gevent.sleep(3600)
    restart(a)

    for key in ("plain", "encrypted"):
        assert a.s3("GET", f"/bkt/{key}").body == data[key]
    upload = {"uploadId": a.s3("POST", "/bkt/new", query={"uploads": ""}).texts("UploadId")[0], "partNumber": "1"}
    source = {"x-amz-copy-source": "bkt/source", "x-amz-copy-source-range": f"bytes=1-{6 * LEAF_BYTES - 1}"}
    assert a.s3("PUT", "/bkt/new", query=upload, headers=source).texts("ETag")
    assert send(HTTP_PORT, "GET", urlsplit(link).path).body == data["shared"]
    (out := folder / "out").mkdir()
    for ref, name in {"s3://bkt/by-name": "by-name", "s3://bkt/folder/": "folder/file", "pin": "pin", cid: "by-cid",
                      "tree": "tree/child"}.items():
        a.cli("get", ref, "-o", out / name.partition("/")[0])
        assert (out / name).read_bytes() == data[name]

    # Content that no record was asked for is unavailable, and status says so.
    ranges = [{"Range": f"bytes={it * LEAF_BYTES}-{it * LEAF_BYTES + 9}"} for it in range(6)]
    assert {send(HTTP_PORT, "GET", f"/ipfs/{unnamed}?filename=a.zip", headers=it).status for it in ranges} == {206, 503}
    assert "is still indexing its stripes" in str(a.ask("status").problems)
