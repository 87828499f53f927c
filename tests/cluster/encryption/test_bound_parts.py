"""Tests that no reader accepts an encrypted multipart object whose parts were rearranged without its key."""

import json
import random
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from werkzeug.wrappers import Request

from devtools.harness.cluster import ROOT, wait_until
from devtools.harness.mirror import Site
from p2pfs import errors
from p2pfs.buckets.rows import OBJECT, PART, Object
from p2pfs.formats.crypt.part_binding import FIELDS
from p2pfs.gateway.anonymous_access import GuardedNode
from p2pfs.gateway.buckets.object_upload import ObjectUpload
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import RowKey
from tests.cluster import buckets
from tests.cluster.encryption.sse_requests import MODES, SSE_KMS, begin, crc32
from tests.cluster.http.http_client import http_request
from tests.unit.gateway.buckets.sse_c_headers import MIB

PARTS = {number: random.Random(number).randbytes(size) for number, size in ((2, 5 * MIB), (7, 5 * MIB), (10_000, 9))}
WHOLE = b"".join(PARTS.values())
KINDS = ("sse-s3", "kms", "sse-c")
ORDERS = {"swapped": (1, 0, 2), "duplicated": (0, 0, 2), "cut": (0, 1), "middle-dropped": (0, 2), "only-last": (2,)}


def key_headers(kind: str) -> Mapping[str, str]:
    return MODES[kind] if kind == "sse-c" else {}


def row(site: Site, key: str) -> Any:
    return next(json.loads(it.value) for it in buckets.rows(site.node, OBJECT, "vault") if it.row_key.key == key)


def upload(site: Site, kind: str) -> list[Any]:
    """Upload PARTS backwards, one of them as a copy, and complete without a key. Return the rows of the parts."""
    path = f"/vault/{kind}"
    query = begin(site.s3, path, MODES[kind])
    for number, data in reversed(PARTS.items()):
        body, source = (b"", {"x-amz-copy-source": "/plain/part"}) if number == 7 else (data, {})
        headers = {**key_headers(kind), **source}
        assert site.s3("PUT", path, body, {**query, "partNumber": str(number)}, headers).status == 200
    parts = [json.loads(it.value) for it in buckets.rows(site.node, PART, "vault")]
    listed = "".join(f"<Part><PartNumber>{number}</PartNumber></Part>" for number in PARTS)
    body = f"<CompleteMultipartUpload>{listed}</CompleteMultipartUpload>".encode()
    undeclared = {} if kind == "sse-c" else {"x-amz-checksum-crc32": crc32(WHOLE)}  # makes the gateway read each part
    assert site.s3("POST", path, body, query, undeclared).status == 200
    return parts


def rearrange(site: Site, kind: str, name: str, parts: Sequence[Any]) -> None:
    with NodeClient(str(site.node.control)) as node, ObjectUpload(node, "vault") as upload:
        content = upload.compose([Object("", 0, 0, 0, it["cid"], it["size"]) for it in parts])
    sizes = [it["seal"]["size"] for it in parts]
    value = row(site, kind) | {"cid": content.cid, "size": content.size, "blocks": content.blocks, "parts": sizes}
    seal = value["seal"] | {"size": sum(sizes)}
    for suffix, kept in (("", seal), ("-stripped", {field: it for field, it in seal.items() if field not in FIELDS})):
        buckets.change(site.node, (RowKey(OBJECT, "vault", f"{kind}-{name}{suffix}"), value | {"seal": kept}))


def fails(send: Callable[..., Any], *args: Any) -> bool:
    """An error that is found in the content is a 503 at its start, and later comes after the response's headers."""
    try:
        return bool(send(*args).status in (500, 503))
    except ConnectionResetError:
        return True


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Has the objects KIND, KIND-ORDER and KIND-ORDER-stripped."""
    with Site(tmp_path_factory.mktemp("parts") / "site", gateway__listen="127.0.0.1:0") as site:
        site.node.cli("s3", "kms", "new", "named")
        for path, body in (("/vault", b""), ("/plain", b""), ("/plain/part", PARTS[7])):
            site.do("PUT", path, body)
        for kind in KINDS:
            parts = upload(site, kind)
            for name, order in ORDERS.items():
                rearrange(site, kind, name, [parts[it] for it in order])
        yield site


@pytest.mark.parametrize("kind", KINDS)
def test_the_completed_object_is_read(site: Site, kind: str) -> None:
    path, headers = f"/vault/{kind}", key_headers(kind)
    assert "mac_key" not in row(site, kind)["seal"]
    assert site.do("GET", path, **headers) == WHOLE
    assert site.do("GET", path, query="partNumber=2", **headers) == PARTS[7]
    assert site.do("GET", path, range="bytes=-20", **headers) == WHOLE[-20:]


@pytest.mark.parametrize("suffix", ["", "-stripped"])
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("kind", KINDS)
def test_no_reader_accepts_rearranged_parts(site: Site, kind: str, order: str, suffix: str, tmp_path: Path) -> None:
    path, key = f"/vault/{kind}-{order}{suffix}", key_headers(kind)
    for query, headers in (({}, {}), ({"partNumber": "1"}, {}), ({}, {"Range": "bytes=-20"})):
        assert fails(site.s3, "GET", path, b"", query, {**key, **headers})
    source = {name.replace("x-amz-", "x-amz-copy-source-"): it for name, it in key.items()}
    assert site.s3("PUT", "/plain/copy", headers={"x-amz-copy-source": path, **source}).status == 500
    if key:
        return
    with pytest.raises(errors.Corrupt, match="parts"):
        site.client.get(f"s3:/{path}", tmp_path)
    assert fails(http_request, site.client.share(f"s3:/{path}").url)
    site.do("PUT", "/plain/rewrapped", x_amz_copy_source=path, **SSE_KMS)
    assert fails(site.s3, "GET", "/plain/rewrapped")


def test_rearranged_parts_get_no_new_mac_and_only_a_token_sees_their_names(site: Site) -> None:
    rebound = site.client.rebind_objects("s3://vault")
    assert (rebound.bound, rebound.refused) == (0, 2 * len(ORDERS)) and all("ETag" in it for it in rebound.reasons)
    wait_until(lambda: "s3://vault/" in str(site.client.status()), 30, "status names them")
    with NodeClient(str(site.node.control)) as node:
        shown = str(GuardedNode(node, Request({})).status())
    assert "kms rebind" in shown and "vault" not in shown


def test_copies_and_rotations_keep_the_mac(site: Site) -> None:
    site.do("PUT", "/vault/copy", x_amz_copy_source="/vault/sse-s3", **SSE_KMS)
    before = row(site, "copy")["seal"]
    site.node.cli("s3", "kms", "rotate", "--wait", "named")
    after = row(site, "copy")["seal"]
    assert before["master"] != after["master"] and after["mac"] == row(site, "sse-s3")["seal"]["mac"]
    assert site.do("GET", "/vault/copy") == b"".join(site.client.read("s3://vault/kms")) == WHOLE


@pytest.mark.slow
def test_recover_gives_only_the_completed_object(site: Site, tmp_path: Path) -> None:
    site.node.cli("s3", "export", str(tmp_path / "backup"))
    site.node.cli("s3", "kms", "export", str(tmp_path / "keys"))
    command = [sys.executable, str(ROOT / "docs/recover.py"), "--master-keys=keys", "s3://vault/kms", "out", "backup"]
    done = subprocess.run(command, cwd=tmp_path, check=False, capture_output=True, timeout=60)
    assert done.returncode == 1 and done.stderr.count(b"its parts") == 2 * len(ORDERS)
    assert [it.read_bytes() for it in (tmp_path / "out").rglob("*") if it.is_file()] == [WHOLE]
