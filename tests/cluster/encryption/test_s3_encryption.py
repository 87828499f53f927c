"""Tests SSE-S3 and SSE-KMS on three nodes. Consecutive requests go to different nodes."""

import base64
import contextlib
import hashlib
import http.client
import itertools
import json
import random
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from devtools.harness import s3
from devtools.harness.cluster import Cluster
from devtools.harness.s3 import S3Client, S3Response
from p2pfs.buckets.gateway_verbs import RowQuery
from p2pfs.buckets.rows import MAX_PLAIN_PARTS, PART
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import RowKey, Txn
from p2pfs.s3_formats.encryption_config import ALGORITHM, BUCKET_KEY, CONTEXT, KEY_ID
from p2pfs.s3_formats.error_codes import S3Error
from tests.cluster.encryption.sse_requests import (
    ENCRYPTION,
    MARK,
    MODES,
    SSE_C,
    SSE_KMS,
    SSE_S3,
    begin,
    complete,
    crc32,
    marked,
    rule,
)
from tests.unit.gateway.buckets.sse_c_headers import FULL, MIB


class Served(NamedTuple):
    cluster: Cluster
    ports: list[int]
    folder: Path

    def files_with_mark(self) -> list[Path]:
        found = []
        for path in self.folder.rglob("*"):
            try:
                found += [path] if path.is_file() and MARK in path.read_bytes() else []
            except FileNotFoundError:  # a temporary file
                continue
        return found


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    folder = tmp_path_factory.mktemp("sse")
    with s3.serving(folder) as (cluster, ports):
        cluster[0].cli("s3", "kms", "new", "named")
        yield Served(cluster, ports, folder)


@pytest.fixture(scope="module")
def send(served: Served) -> S3Client:
    client = S3Client(served.ports)
    assert client("PUT", "/bucket").status == 200
    return client


def etag(content: bytes) -> str:
    return f'"{hashlib.md5(content).hexdigest()}"'


def reported(response: S3Response) -> dict[str, str]:
    assert response.status < 300, response.body
    return {name: value for name, value in response.headers.items() if name in (ALGORITHM, KEY_ID, CONTEXT, BUCKET_KEY)}


@pytest.mark.parametrize("size", [0, 1, 70_000, FULL, FULL + 1, 2 * MIB + 5])
def test_put_and_get(send: S3Client, size: int) -> None:
    content, path = marked(size), f"/bucket/size/{size}"
    put = send("PUT", path, content, headers={**SSE_S3, "x-amz-checksum-crc32": crc32(content)})
    got = send("GET", path, headers={"x-amz-checksum-mode": "ENABLED"})
    head = send("HEAD", path)
    assert (got.body, got.headers["x-amz-checksum-crc32"]) == (content, crc32(content))
    assert [(reported(it), it.headers["ETag"]) for it in (put, got, head)] == [(SSE_S3, etag(content))] * 3
    assert head.headers["Content-Length"] == str(size)
    assert send("GET", "/bucket", query={"prefix": f"size/{size}", "max-keys": "1"}).texts("Size") == [str(size)]
    attributes = send("GET", path, query={"attributes": ""}, headers={"x-amz-object-attributes": "ObjectSize"})
    assert attributes.texts("ObjectSize") == [str(size)]
    for start in {size // 2, size - 1} if size else ():
        assert send("GET", path, headers={"Range": f"bytes={start}-"}).body == content[start:]


def test_a_wrong_checksum_stores_nothing(send: S3Client) -> None:
    for size in (10, 2 * MIB):
        put = send("PUT", "/bucket/wrong", marked(size), headers={**SSE_S3, "x-amz-checksum-crc32": crc32(b"")})
        assert (put.outcome, send("HEAD", "/bucket/wrong").status) == ((400, "BadDigest"), 404)


def test_kms_headers(send: S3Client) -> None:
    kept = {ALGORITHM: "aws:kms", KEY_ID: "arn:aws:kms:eu-west-1:123456789012:key/named", BUCKET_KEY: "true"}
    headers = {**kept, CONTEXT: base64.b64encode(b'{"a": "b"}').decode()}
    port, target = send.signed_url("PUT", "/bucket/kms", query=headers)
    assert reported(s3.send(port, "PUT", target, MARK)) == headers
    port, target = send.signed_url("GET", "/bucket/kms")
    got = s3.send(port, "GET", target)
    assert (reported(got), got.body) == (kept, MARK)
    assert reported(send("PUT", "/bucket/kms", headers={ALGORITHM: "aws:kms"}))[KEY_ID] == "default"


@pytest.mark.parametrize(("headers", "code"), [
    ({ALGORITHM: "aes256"}, "InvalidArgument"), ({ALGORITHM: ""}, "InvalidArgument"),
    ({ALGORITHM: "aws:kms:dsse"}, "NotImplemented"), ({KEY_ID: "named"}, "InvalidArgument"),
    ({**SSE_S3, KEY_ID: "named"}, "InvalidArgument"), ({**SSE_S3, **SSE_C}, "InvalidArgument"),
    ({**SSE_KMS, KEY_ID: "missing"}, "KMS.NotFoundException"), ({**SSE_KMS, CONTEXT: "W10="}, "InvalidArgument"),
    ({**SSE_KMS, BUCKET_KEY: "yes"}, "InvalidArgument"), ({**SSE_S3, CONTEXT: "e30="}, "InvalidArgument"),
])
def test_refused_headers(send: S3Client, headers: dict[str, str], code: str) -> None:
    assert send("PUT", "/bucket/refused", MARK, headers=headers).outcome[1] == code
    assert send("POST", "/bucket/refused", query={"uploads": ""}, headers=headers).outcome[1] == code
    assert send("HEAD", "/bucket/refused").status == 404


def test_misplaced_headers(send: S3Client) -> None:
    send("PUT", "/bucket/misplaced", MARK, headers=SSE_S3)
    assert send("GET", "/bucket/misplaced", headers={KEY_ID: "named"}).outcome == (400, "InvalidArgument")
    assert send("GET", "/bucket/misplaced", headers=SSE_C).outcome == (400, "InvalidRequest")


def test_copies(send: S3Client) -> None:
    content = random.Random(0).randbytes(70_000)
    for (name, source), target in itertools.product(MODES.items(), MODES.values()):
        send("PUT", f"/bucket/{name}", content, headers={**source, "x-amz-checksum-crc32": crc32(content)})
        key = {it.replace("x-amz-", "x-amz-copy-source-"): value for it, value in SSE_C.items() if source is SSE_C}
        for path in ("/bucket/copy", f"/bucket/{name}"):
            copied = send("PUT", path, headers={"x-amz-copy-source": f"/bucket/{name}", **key, **target})
            if path != "/bucket/copy" and not target and source is not SSE_C:
                assert copied.outcome == (400, "InvalidRequest")
                continue
            got = send("GET", path, headers={"x-amz-checksum-mode": "ENABLED", **(SSE_C if target is SSE_C else {})})
            assert got.body == content
            expected = target or ({} if path == "/bucket/copy" else SSE_S3)
            assert reported(copied) == reported(got) == ({} if target is SSE_C else expected)
            assert (got.headers["ETag"] == etag(content)) == (target is not SSE_C)
            assert got.headers["x-amz-checksum-crc32"] == (None if SSE_C in (source, target) else crc32(content))


@pytest.mark.parametrize("mode", ["sse-s3", "kms", "sse-c"])
def test_a_copy_onto_itself_stays_encrypted(send: S3Client, mode: str) -> None:
    path = f"/bucket/itself/{mode}"
    key = {it.replace("x-amz-", "x-amz-copy-source-"): value for it, value in SSE_C.items() if mode == "sse-c"}
    source = {"x-amz-copy-source": path, **key}
    for change in ({"x-amz-metadata-directive": "REPLACE"}, {"x-amz-storage-class": "STANDARD_IA"}):
        send("PUT", path, MARK, headers=MODES[mode])
        part = send("PUT", path, query={**begin(send, path, {}), "partNumber": "1"}, headers=source)
        assert part.outcome == (400, "InvalidRequest")
        assert reported(send("PUT", path, headers=source | change)) == SSE_S3
        got = send("GET", path)
        assert (got.body, reported(got)) == (MARK, SSE_S3)


def test_multipart(send: S3Client) -> None:
    path, first, whole = "/bucket/parts", marked(5 * MIB + 1), marked(5 * MIB + 1) + MARK[3:10]
    send("PUT", "/bucket/part", MARK, headers=SSE_S3)
    upload = begin(send, path, {**SSE_KMS, "x-amz-checksum-algorithm": "CRC32", "x-amz-checksum-type": "FULL_OBJECT"})
    one, two = ({**upload, "partNumber": it} for it in "12")
    for other in (SSE_S3, {**SSE_KMS, KEY_ID: "default"}, SSE_C):
        assert send("PUT", path, MARK, one, other).outcome == (400, "InvalidRequest")
    put = send("PUT", path, first, one, SSE_KMS)
    copied = send("PUT", path, b"", two, {"x-amz-copy-source": "/bucket/part", "x-amz-copy-source-range": "bytes=3-9"})
    assert (put.headers["ETag"], copied.texts("ETag")) == (etag(first), [etag(MARK[3:10])])
    assert send("GET", path, query=upload).texts("Size") == [str(len(first)), "7"]
    done, again = (complete(send, path, upload, 2, {"x-amz-checksum-crc32": crc32(whole)}) for _ in range(2))
    assert list(map(reported, (put, copied, done, again))) == [SSE_KMS] * 4
    assert done.texts("ChecksumCRC32") == [crc32(whole)]
    assert send("GET", path, query={"partNumber": "2"}).body == MARK[3:10]
    assert send("GET", path, headers={"Range": "bytes=-20"}).body == whole[-20:]
    assert send("PUT", "/bucket/parts2", headers={"x-amz-copy-source": path, **SSE_S3}).status == 200
    assert send("GET", "/bucket/parts2").body == whole


@pytest.mark.parametrize("headers", [SSE_S3, SSE_C])
def test_parts_whose_sizes_do_not_fit_are_refused(served: Served, send: S3Client, headers: dict[str, str]) -> None:
    upload, count = begin(send, "/bucket/uneven", headers), MAX_PLAIN_PARTS + 1
    send("PUT", "/bucket/uneven", b"x", {**upload, "partNumber": "1"}, headers)
    with NodeClient(str(served.cluster[0].control)) as node:  # real parts would take 3.4 GiB
        first = RowKey(PART, "bucket", upload["uploadId"], 1)
        value = json.loads(node.ledger.rows(RowQuery(places=[first])).places[0][5])
        seal = value["seal"]
        for start in range(1, count + 1, 250):
            node.ledger.change(Txn(tuple(
                (first._replace(version=it), json.dumps(value | {"id": it, "seal": seal | {"size": 5 * MIB + it}}))
                for it in range(start, min(start + 250, count + 1))
            )))
    done = complete(send, "/bucket/uneven", upload, count)
    assert done.outcome == (400, "InvalidRequest") and b"equal size" in done.body


def test_a_default_holds_at_once_on_every_node(served: Served, send: S3Client) -> None:
    assert send("PUT", "/safe", headers={"x-amz-acl": "public-read-write"}).status == 200
    assert send("GET", "/safe", query=ENCRYPTION).status == 404
    earlier = begin(send, "/safe/earlier", {})
    for _ in served.ports:  # every gateway caches the bucket
        send("PUT", "/safe/before", b"plaintext")
    body = rule("<SSEAlgorithm>aws:kms</SSEAlgorithm><KMSMasterKeyID>named</KMSMasterKeyID>",
                "<BlockedEncryptionTypes><EncryptionType>SSE-C</EncryptionType></BlockedEncryptionTypes>")
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", served.ports[0], timeout=30)) as running:
        running.request("PUT", "/safe/running", headers={"Content-Length": "9", "Expect": "100-continue"})
        assert running.sock.recv(100).startswith(b"HTTP/1.1 100"), "the gateway has decided not to encrypt"
        assert send("PUT", "/safe", body, ENCRYPTION).status == 200
        running.send(b"plaintext")
        assert running.getresponse().status == 503
    for size, _ in itertools.product((100, 100_000, MIB + 1), served.ports):  # both kinds of batch, and a stream
        assert reported(send("PUT", "/safe/after", marked(size))) == SSE_KMS
    assert reported(s3.post_form(served.ports[0], "/safe", {"key": "form"}, MARK)) == SSE_KMS
    assert reported(s3.post_form(served.ports[1], "/safe", {"key": "form", **SSE_S3}, MARK)) == SSE_S3
    assert send("GET", "/safe/form").body == MARK
    assert reported(send("POST", "/safe/later", query={"uploads": ""})) == SSE_KMS
    assert send("PUT", "/safe/earlier", MARK, {**earlier, "partNumber": "1"}).outcome == (400, "InvalidRequest")
    assert send("PUT", "/safe/own", MARK, headers=SSE_C).outcome == (403, "AccessDenied")
    assert reported(send("HEAD", "/safe/before")) == {}
    assert reported(send("PUT", "/safe/before", headers={"x-amz-copy-source": "/safe/before"})) == SSE_KMS
    assert send("PUT", "/safe/before", headers={"x-amz-copy-source": "/safe/before"}).status == 400
    assert reported(send("PUT", "/safe/form", headers={"x-amz-copy-source": "/safe/form"})) == SSE_KMS
    stored = send("GET", "/safe", query=ENCRYPTION)
    assert (stored.texts("KMSMasterKeyID"), stored.texts("EncryptionType")) == (["named"], ["SSE-C"])
    assert served.files_with_mark() == []


def test_a_gateway_that_pauses_before_its_commit_writes_no_plaintext_object(served: Served, send: S3Client) -> None:
    assert send("PUT", "/paused").status == send("PUT", "/paused/old", b"plaintext").status == 200
    with NodeClient(str(served.cluster[0].control)) as node:
        backend = Backend(node)

        def set_default(_: object) -> None:
            backend.update_bucket(backend.bucket("paused"), encryption={"sse": "AES256"})

        with pytest.raises(S3Error, match="default encryption"):
            backend.put("paused", backend.object("paused", "old").replace(key="new"), set_default)


@pytest.mark.parametrize(("body", "code"), [
    (rule(""), "MalformedXML"), (rule("<SSEAlgorithm>DES</SSEAlgorithm>"), "InvalidArgument"),
    (rule("<SSEAlgorithm>AES256</SSEAlgorithm><KMSMasterKeyID>named</KMSMasterKeyID>"), "InvalidArgument"),
    (rule("<SSEAlgorithm>aws:kms</SSEAlgorithm><KMSMasterKeyID>no</KMSMasterKeyID>"), "KMS.NotFoundException"),
    (rule("<SSEAlgorithm>AES256</SSEAlgorithm>", "<Other/>"), "NotImplemented"),
])
def test_refused_defaults(send: S3Client, body: bytes, code: str) -> None:
    assert send("PUT", "/bucket", body, ENCRYPTION).outcome[1] == code
    assert send("GET", "/bucket", query=ENCRYPTION).status == 404


def test_only_an_admin_changes_the_default(served: Served, send: S3Client) -> None:
    s3.make_key(served.cluster[0].control, "writer", "store")
    writer = S3Client(served.ports[:1], access="writer")
    assert writer("PUT", "/bucket", rule("<SSEAlgorithm>AES256</SSEAlgorithm>"), ENCRYPTION).status == 403
    assert writer("DELETE", "/bucket", query=ENCRYPTION).status == 204  # there is none
    send("PUT", "/guarded")
    assert send("PUT", "/guarded", rule("<SSEAlgorithm>AES256</SSEAlgorithm>"), ENCRYPTION).status == 200
    assert writer("DELETE", "/guarded", query=ENCRYPTION).status == 403


def test_a_policy_demands_one_key(served: Served) -> None:
    send = S3Client(served.ports[:1])
    send("PUT", "/strict")
    policy = {"Version": "2012-10-17", "Statement": [{
        "Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::strict/*",
        "Condition": condition,
    } for condition in (
        {"StringNotEquals": {f"s3:{ALGORITHM}": "aws:kms"}},
        {"ArnNotEquals": {f"s3:{KEY_ID}": "arn:aws:kms:eu-west-1:123456789012:key/named"}},
    )]}
    assert send("PUT", "/strict", json.dumps(policy).encode(), {"policy": ""}).status < 300
    for headers in ({}, SSE_S3, {ALGORITHM: "aws:kms"}, {**SSE_KMS, KEY_ID: "default"}):
        assert send("PUT", "/strict/k", MARK, headers=headers).status == 403
    assert send("PUT", "/strict/k", MARK, headers={**SSE_KMS, KEY_ID: "alias/named"}).status == 200
    upload = begin(send, "/strict/k", SSE_KMS)
    assert send("PUT", "/strict/k", MARK, {**upload, "partNumber": "1"}).status == 200
    assert [complete(send, "/strict/k", upload, 1).status for _ in range(2)] == [200, 200]


def test_versions_in_a_parity_bucket(served: Served, send: S3Client) -> None:
    send("PUT", "/coded")
    with NodeClient(str(served.cluster[0].control)) as node:
        node.bucket_parity("coded", "2+1")
    versioning = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    assert send("PUT", "/coded", versioning, {"versioning": ""}).status == 200
    versions = {
        send("PUT", "/coded/k", content, headers=SSE_S3).headers["x-amz-version-id"]: content
        for content in (marked(3 * MIB), MARK)
    }
    assert [send("GET", "/coded/k", query={"versionId": it}).body for it in versions] == list(versions.values())
    assert send("GET", "/coded", query={"versions": ""}).texts("Size") == [str(len(MARK)), str(3 * MIB)]


def test_no_plaintext_reached_a_disk(served: Served, send: S3Client) -> None:
    """Covers what the tests above wrote, too. It must stay the last one."""
    assert send("PUT", "/bucket/last", marked(2 * MIB), headers=SSE_S3).status == 200
    assert served.files_with_mark() == []
    assert send("PUT", "/bucket/last", marked(2 * MIB)).status == 200
    assert served.files_with_mark(), "the search finds plaintext"
