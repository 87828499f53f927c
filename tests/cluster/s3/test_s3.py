"""Tests S3 semantics on three nodes. Consecutive requests go to different nodes."""

import base64
import hashlib
import json
import random
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from devtools.harness import s3
from devtools.harness.cluster import Cluster
from devtools.harness.s3 import S3Client
from p2pfs.gateway.common.node_client import NodeClient

MIB = 1024 * 1024


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, list[int]]]:
    with s3.serving(tmp_path_factory.mktemp("s3")) as served:
        yield served


@pytest.fixture(scope="module")
def ports(served: tuple[Cluster, list[int]]) -> list[int]:
    return served[1]


@pytest.fixture(scope="module")
def client(ports: list[int]) -> S3Client:
    client = S3Client(ports)
    assert client("PUT", "/b").outcome == (400, "InvalidBucketName")
    assert client("PUT", "/bucket").status == 200
    assert client("PUT", "/bucket").outcome == (409, "BucketAlreadyOwnedByYou")
    return client


def listed(client: S3Client, **query: str) -> tuple[list[str], list[str]]:
    """List the bucket and return its keys and common prefixes."""
    response = client("GET", "/bucket", query={"list-type": "2", **query})
    return response.texts("Key"), response.texts("Prefix")[1:]


def test_put_get_list_delete(client: S3Client) -> None:
    content = random.Random(0).randbytes(MIB + 12345)
    headers = {"Content-Type": "text/x", "x-amz-meta-Under_Score": "1"}
    put = client("PUT", "/bucket/a b/ü+%.bin", content, headers=headers)
    assert put.headers["ETag"] == f'"{hashlib.md5(content).hexdigest()}"'
    got = client("GET", "/bucket/a b/ü+%.bin")
    assert (got.body, got.headers["Content-Type"], got.headers["x-amz-meta-under_score"]) == (content, "text/x", "1")
    assert got.headers["ETag"] == put.headers["ETag"]
    part = client("GET", "/bucket/a b/ü+%.bin", headers={"Range": "bytes=1048570-1048579"})
    assert (part.status, part.body) == (206, content[1048570:1048580])
    assert part.headers["Content-Range"] == f"bytes 1048570-1048579/{len(content)}"
    assert listed(client, prefix="a b/") == (["a b/ü+%.bin"], [])
    assert client("DELETE", "/bucket/a b/ü+%.bin").status == 204
    assert client("GET", "/bucket/a b/ü+%.bin").outcome == (404, "NoSuchKey")
    assert client("GET", "/nowhere/a").outcome == (404, "NoSuchBucket")


def test_objects_of_one_leaf_are_sent_in_batches(client: S3Client, served: tuple[Cluster, list[int]]) -> None:
    contents = [random.Random(size).randbytes(size) for size in (65537, 100_000, MIB // 4, MIB - 1, MIB)]
    for content in contents:
        client("PUT", f"/bucket/leaf/{len(content)}", content)

    def check(content: bytes) -> None:
        path = f"/bucket/leaf/{len(content)}"
        assert client("GET", path).body == content
        assert client("GET", path, headers={"Range": "bytes=7-65535"}).body == content[7:65536]

    with ThreadPoolExecutor(12) as threads:
        list(threads.map(check, contents * 6))
    for node in served[0]:
        with NodeClient(str(node.control)) as control:
            assert 'p2pfs_requests_total{outcome="OK",verb="SENDLEAVES"}' in control.metrics()


def test_read_after_write_across_nodes(client: S3Client) -> None:
    for number in range(6):
        client("PUT", "/bucket/same", str(number).encode())
        assert client("GET", "/bucket/same").body == str(number).encode()


def test_listing(client: S3Client) -> None:
    keys = ["l/a", "l/b/1", "l/b/2", "l/c"]
    for key in keys:
        client("PUT", f"/bucket/{key}", b"x")
    assert listed(client, prefix="l/", delimiter="/") == (["l/a", "l/c"], ["l/b/"])
    first = client("GET", "/bucket", query={"list-type": "2", "prefix": "l/", "max-keys": "3"})
    assert first.texts("Key") == keys[:3]
    assert listed(client, prefix="l/", **{"continuation-token": first.texts("NextContinuationToken")[0]})[0] == keys[3:]
    to_delete = "".join(f"<Object><Key>{key}</Key></Object>" for key in keys)
    assert client("POST", "/bucket", f"<Delete>{to_delete}</Delete>".encode(), {"delete": ""}).texts("Key") == keys
    assert listed(client, prefix="l/") == ([], [])


def test_long_keys_and_much_metadata_fit_into_messages(client: S3Client) -> None:
    """A non-ASCII character takes six bytes in JSON, so these rows do not fit in one message."""
    assert client("PUT", "/wordy").status == 200
    keys = [f"{number:03}{'я' * 500}" for number in range(150)]
    with ThreadPoolExecutor(len(keys)) as threads:
        puts = threads.map(lambda it: client("PUT", f"/wordy/{it}", b"x", headers={"Content-Type": "x" * 12_000}), keys)
        assert {put.status for put in puts} == {200}
    for query in ({}, {"list-type": "2"}, {"versions": ""}):
        response = client("GET", "/wordy", query=query)
        assert response.outcome == (200, "")
        assert response.texts("}Key") == keys


def test_a_new_upload_takes_conditions(client: S3Client) -> None:
    def start() -> s3.S3Response:
        return client("POST", "/bucket/once", b"", {"uploads": ""}, {"If-None-Match": "*"})

    upload = {"uploadId": start().texts("UploadId")[0]}
    etag = client("PUT", "/bucket/once", b"late", upload | {"partNumber": "1"}).headers["ETag"]
    assert client("PUT", "/bucket/once", b"first").status == 200
    body = f"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
    completed = client("POST", "/bucket/once", f"{body}</CompleteMultipartUpload>".encode(), upload)
    assert completed.outcome == start().outcome == (412, "PreconditionFailed")
    assert client("DELETE", "/bucket/once", query=upload).status == client("DELETE", "/bucket/once").status == 204


def test_conditions_have_one_winner(client: S3Client) -> None:
    new = {"If-None-Match": "*"}
    with ThreadPoolExecutor(6) as threads:
        responses = list(threads.map(lambda it: client("PUT", "/bucket/race", b"%d" % it, headers=new), range(6)))
    won = [number for number, response in enumerate(responses) if response.status == 200]
    assert len(won) == 1
    assert {response.outcome for response in responses} == {(200, ""), (412, "PreconditionFailed")}
    got = client("GET", "/bucket/race")
    assert got.body == b"%d" % won[0]
    same = {"If-Match": got.headers["ETag"]}
    assert client("PUT", "/bucket/race", b"next", headers=same).status == 200
    assert client("PUT", "/bucket/race", b"late", headers=same).outcome == (412, "PreconditionFailed")
    known = {"If-None-Match": client("HEAD", "/bucket/race").headers["ETag"]}
    assert client("GET", "/bucket/race", headers=known).status == 304


def complete(client: S3Client, path: str, upload: dict[str, str], parts: Sequence[tuple[int, str]]) -> s3.S3Response:
    """Complete a multipart upload from (part number, ETag) pairs."""
    named = "".join(f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>" for number, etag in parts)
    body = f"<CompleteMultipartUpload>{named}</CompleteMultipartUpload>".encode()
    return client("POST", path, body, upload)


def test_parts_in_any_order(client: S3Client) -> None:
    parts = [random.Random(number).randbytes(size) for number, size in enumerate((5 * MIB, 5 * MIB + 1, 1234))]
    upload = {"uploadId": client("POST", "/bucket/parts", query={"uploads": ""}).texts("UploadId")[0]}
    etags = {}
    for number in (3, 1, 2):
        put = client("PUT", "/bucket/parts", parts[number - 1], {**upload, "partNumber": str(number)})
        etags[number] = put.headers["ETag"]
    assert client("GET", "/bucket/parts", query=upload).texts("PartNumber") == ["1", "2", "3"]
    assert client("GET", "/bucket/parts").outcome == (404, "NoSuchKey")
    assert complete(client, "/bucket/parts", upload, [(1, "0" * 32)]).outcome == (400, "InvalidPart")
    unordered = [(3, etags[3]), (1, etags[1])]
    assert complete(client, "/bucket/parts", upload, unordered).outcome == (400, "InvalidPartOrder")
    assert complete(client, "/bucket/parts", upload, [(1, etags[1]), (3, etags[3]), (4, "")]).status == 400
    done = complete(client, "/bucket/parts", upload, sorted(etags.items()))
    md5s = b"".join(hashlib.md5(part).digest() for part in parts)
    assert done.texts("ETag") == [f'"{hashlib.md5(md5s).hexdigest()}-3"']
    assert client("GET", "/bucket/parts").body == b"".join(parts)
    assert client("GET", "/bucket/parts", query={"partNumber": "3"}).body == parts[2]
    # A client that lost the response retries.
    assert complete(client, "/bucket/parts", upload, sorted(etags.items())).texts("ETag") == done.texts("ETag")
    assert client("DELETE", "/bucket/parts", query=upload).outcome == (404, "NoSuchUpload")


def test_deleting_bucket_deletes_uploads(client: S3Client) -> None:
    assert client("PUT", "/reborn").status == 200
    (upload,) = client("POST", "/reborn/a", query={"uploads": ""}).texts("UploadId")
    assert client("PUT", "/reborn/a", b"part", {"uploadId": upload, "partNumber": "1"}).status == 200
    assert client("DELETE", "/reborn").status == 204
    assert client("PUT", "/reborn").status == 200
    assert client("GET", "/reborn", query={"uploads": ""}).texts("UploadId") == []
    assert client("GET", "/reborn/a", query={"uploadId": upload}).outcome == (404, "NoSuchUpload")
    assert client("DELETE", "/reborn").status == 204


def test_complete_verifies_checksum_and_size(client: S3Client) -> None:
    upload = {"uploadId": client("POST", "/bucket/known", query={"uploads": ""}).texts("UploadId")[0]}
    other = client("POST", "/bucket/known", query={"uploads": ""}).texts("UploadId")[0]
    assert {*client("GET", "/bucket", query={"uploads": ""}).texts("UploadId")} >= {upload["uploadId"], other}
    digest = base64.b64encode(hashlib.sha256(b"content").digest()).decode()
    put = client("PUT", "/bucket/known", b"content", {**upload, "partNumber": "1"}, {"x-amz-checksum-sha256": digest})
    body = (f"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{put.headers['ETag']}</ETag></Part>"
            "</CompleteMultipartUpload>").encode()
    whole = base64.b64encode(hashlib.sha256(hashlib.sha256(b"content").digest()).digest()).decode() + "-1"
    for headers, outcome in (
        ({"x-amz-checksum-sha256": digest}, (400, "BadDigest")),
        ({"x-amz-mp-object-size": "8"}, (400, "InvalidRequest")),
        ({"x-amz-checksum-sha256": whole, "x-amz-mp-object-size": "7"}, (200, "")),
    ):
        assert client("POST", "/bucket/known", body, upload, headers).outcome == outcome
    part = client("GET", "/bucket/known", query={"partNumber": "1"}, headers={"x-amz-checksum-mode": "ENABLED"})
    assert (part.headers["x-amz-checksum-sha256"], part.headers["x-amz-checksum-type"]) == (digest, "COMPOSITE")
    parts = {"x-amz-object-attributes": "ObjectParts"}
    assert client("GET", "/bucket/known", query={"attributes": ""}, headers=parts).texts("ChecksumSHA256") == [digest]


def test_versions(client: S3Client) -> None:
    client("PUT", "/versions")
    client("PUT", "/versions/k", b"0")
    status = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    assert client("PUT", "/versions", status, {"versioning": ""}).status == 200
    first = client("PUT", "/versions/k", b"1").headers["x-amz-version-id"]
    marker_id = client("DELETE", "/versions/k").headers["x-amz-version-id"]
    hidden = client("GET", "/versions/k")
    assert (hidden.outcome, hidden.headers["x-amz-version-id"]) == ((404, "NoSuchKey"), marker_id)
    stale = {"If-Match": '"another"'}
    assert client("DELETE", "/versions/k", query={"versionId": first}, headers=stale).status == 412
    assert client("GET", "/versions", query={"versions": ""}).texts("VersionId") == [marker_id, first, "null"]
    page = client("GET", "/versions", query={"versions": "", "max-keys": "2"})
    assert page.texts("}VersionId") == [marker_id, first]
    markers = {name: page.texts(f"Next{marker}")[0] for name, marker in (
        ("key-marker", "KeyMarker"), ("version-id-marker", "VersionIdMarker"),
    )}
    assert client("GET", "/versions", query={"versions": "", **markers}).texts("}VersionId") == ["null"]
    assert client("DELETE", "/versions").outcome == (409, "BucketNotEmpty")
    for version, left in ((marker_id, b"1"), (first, b"0")):
        assert client("DELETE", "/versions/k", query={"versionId": version}).status == 204
        assert client("GET", "/versions/k").body == left
    client("DELETE", "/versions/k", query={"versionId": "null"})
    assert client("DELETE", "/versions").status == 204


def test_quota_applies_to_s3_and_cli(served: tuple[Cluster, list[int]], client: S3Client, tmp_path: Path) -> None:
    node = served[0][0]
    assert client("PUT", "/narrow").status == 200
    assert node.json("s3", "quota", "narrow", "1MiB") == [{"name": "narrow", "bytes": 0, "quota": MIB}]
    assert client("PUT", "/narrow/small", b"x" * 1000).status == 200
    for size in (MIB - 999, 2 * MIB):
        assert client("PUT", "/narrow/large", b"x" * size).outcome == (403, "QuotaExceeded")
    (tmp_path / "f").write_bytes(b"y" * MIB)
    refused = node.cli("store", str(tmp_path / "f"), "--name=s3://narrow/f", check=False)
    assert refused.returncode == 6 and "would exceed its quota" in refused.stderr
    assert node.json("s3", "quota", "narrow", "none")[0]["quota"] == 0
    assert client("PUT", "/narrow/large", b"x" * 2 * MIB).status == 200


def test_locked_versions_stay(served: tuple[Cluster, list[int]], client: S3Client) -> None:
    assert client("PUT", "/vault", headers={"x-amz-bucket-object-lock-enabled": "true"}).status == 200
    suspended = b"<VersioningConfiguration><Status>Suspended</Status></VersioningConfiguration>"
    assert client("PUT", "/vault", suspended, {"versioning": ""}).outcome == (409, "InvalidBucketState")
    rule = b"<Rule><DefaultRetention><Mode>GOVERNANCE</Mode><Days>1</Days></DefaultRetention></Rule>"
    template = b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>%b</ObjectLockConfiguration>"
    assert client("PUT", "/vault", template % rule, {"object-lock": ""}).status == 200
    version = {"versionId": client("PUT", "/vault/k", b"backup").headers["x-amz-version-id"]}
    assert client("PUT", "/vault/k", b"overwritten").status == 200
    served[0][0].cli("rm", "s3://vault/k")
    assert client("DELETE", "/vault/k", query=version).outcome == (403, "AccessDenied")
    assert client("GET", "/vault/k", query=version).body == b"backup"
    bypass = {"x-amz-bypass-governance-retention": "true"}
    hold = b"<LegalHold><Status>%b</Status></LegalHold>"
    assert client("PUT", "/vault/k", hold % b"ON", {"legal-hold": "", **version}).status == 200
    assert client("DELETE", "/vault/k", query=version, headers=bypass).outcome == (403, "AccessDenied")
    assert client("PUT", "/vault/k", hold % b"OFF", {"legal-hold": "", **version}).status == 200
    assert client("DELETE", "/vault/k", query=version, headers=bypass).status == 204
    locked = {"x-amz-object-lock-legal-hold": "ON"}
    assert client("PUT", "/bucket/locked", b"x", headers=locked).outcome == (400, "InvalidRequest")


def test_sse_c(
    served: tuple[Cluster, list[int]], client: S3Client, tmp_path: Path
) -> None:
    def key(byte: bytes, names: str = "x-amz-server-side-encryption-customer-") -> dict[str, str]:
        values = {"key": byte * 32, "key-md5": hashlib.md5(byte * 32).digest()}
        return {f"{names}algorithm": "AES256",
                **{names + name: base64.b64encode(value).decode() for name, value in values.items()}}

    content = random.Random(1).randbytes(2 * MIB + 5)
    assert client("PUT", "/bucket/sealed", content, headers=key(b"k")).status == 200
    assert client("GET", "/bucket/sealed").outcome == (400, "InvalidRequest")
    assert client("HEAD", "/bucket/sealed", headers=key(b"l")).status == 400
    got = client("GET", "/bucket/sealed", headers={**key(b"k"), "Range": "bytes=1048500-1048600"})
    assert (got.status, got.body) == (206, content[1048500:1048601])
    link = f"p2pfs:{served[0][0].json('stat', 's3://bucket/sealed')[0]['cid']}#k={'a2tr' * 10}a2s"
    served[0][1].cli("get", link, "-o", str(tmp_path / "opened"))
    assert (tmp_path / "opened").read_bytes() == content
    source = {"x-amz-copy-source": "/bucket/sealed"}
    assert client("PUT", "/bucket/plain", headers=source).outcome == (400, "InvalidRequest")
    opened = key(b"k", "x-amz-copy-source-server-side-encryption-customer-")
    assert client("PUT", "/bucket/plain", headers={**source, **opened}).status == 200
    assert client("GET", "/bucket/plain").body == content
    assert client("GET", "/bucket/plain").headers["ETag"] == f'"{hashlib.md5(content).hexdigest()}"'
    ours = {"x-amz-server-side-encryption": "AES256"}
    assert client("GET", "/bucket/plain", headers=ours).outcome == (400, "InvalidArgument")


def test_copy(client: S3Client) -> None:
    client("PUT", "/bucket/from here", b"hello", headers={"x-amz-meta-a": "1"})
    where = {"x-amz-copy-source": "/bucket/from%20here"}
    assert client("PUT", "/bucket/to", headers=where).texts("ETag") == [f'"{hashlib.md5(b"hello").hexdigest()}"']
    got = client("GET", "/bucket/to")
    assert (got.body, got.headers["x-amz-meta-a"]) == (b"hello", "1")


def test_cors(ports: list[int], client: S3Client) -> None:
    preflight = {"Origin": "https://a.example", "Access-Control-Request-Method": "PUT"}
    assert client("PUT", "/web").status == 200
    assert s3.send(ports[0], "OPTIONS", "/web/k", headers=preflight).outcome == (403, "AccessForbidden")
    rules = (b"<CORSConfiguration><CORSRule><AllowedOrigin>https://*.example</AllowedOrigin><AllowedMethod>PUT"
             b"</AllowedMethod><ExposeHeader>ETag</ExposeHeader></CORSRule></CORSConfiguration>")
    assert client("PUT", "/web", rules, {"cors": ""}).status == 200
    assert client("GET", "/web", query={"cors": ""}).texts("AllowedOrigin") == ["https://*.example"]
    allowed = s3.send(ports[0], "OPTIONS", "/web/k", headers=preflight)
    assert (allowed.status, allowed.headers["Access-Control-Allow-Origin"]) == (200, "https://a.example")
    assert s3.send(ports[0], "OPTIONS", "/web/k").outcome == (400, "BadRequest")
    port, target = client.signed_url("PUT", "/web/k")
    put = s3.send(port, "PUT", target, b"content", {"Origin": "https://a.example"})
    assert (put.status, put.headers["Access-Control-Expose-Headers"]) == (200, "ETag")
    assert "Access-Control-Allow-Origin" not in client("GET", "/web/k", headers={"Origin": "https://a.example"}).headers


def test_signed_urls(ports: list[int], client: S3Client) -> None:
    port, target = client.signed_url("PUT", "/bucket/by url")
    assert s3.send(port, "PUT", target, b"content").status == 200
    port, target = client.signed_url("GET", "/bucket/by url")
    assert s3.send(port, "GET", target).body == b"content"
    assert s3.send(port, "DELETE", target).outcome == (403, "SignatureDoesNotMatch")
    assert s3.send(port, "GET", target.replace("url", "uri")).outcome == (403, "SignatureDoesNotMatch")


def test_a_key_for_one_bucket(served: tuple[Cluster, list[int]], client: S3Client) -> None:
    assert client("PUT", "/mine").status == 200
    s3.make_key(served[0][0].control, "one", "store", "mine")
    one = S3Client(served[1], access="one")
    assert one("PUT", "/mine/k", b"x").status == 200
    assert one("GET", "/").texts("}Name") == ["mine"]
    assert one("GET", "/bucket").outcome == one("PUT", "/other").outcome == (403, "AccessDenied")
    source = {"x-amz-copy-source": "/bucket/closed"}
    assert one("PUT", "/mine/copy", headers=source).outcome == (403, "AccessDenied")


def test_authentication_failures(ports: list[int], client: S3Client) -> None:
    assert S3Client(ports, "another")("GET", "/").outcome == (403, "SignatureDoesNotMatch")
    assert s3.send(ports[0], "GET", "/bucket").outcome == (403, "AccessDenied")
    late = client("GET", "/", headers={"x-amz-date": "20200102T030405Z"})
    assert late.outcome == (403, "RequestTimeTooSkewed")


@pytest.mark.parametrize(("header", "code"), [
    ("Content-MD5", "BadDigest"), ("x-amz-checksum-crc32", "BadDigest"),
    ("x-amz-content-sha256", "XAmzContentSHA256Mismatch"),
])
def test_wrong_digests(client: S3Client, header: str, code: str) -> None:
    digests = {"Content-MD5": hashlib.md5(b"x").digest(), "x-amz-checksum-crc32": b"1234"}
    value = base64.b64encode(digests[header]).decode() if header in digests else hashlib.sha256(b"x").hexdigest()
    assert client("PUT", "/bucket/bad", b"content", headers={header: value}).outcome == (400, code)
    assert client("HEAD", "/bucket/bad").status == 404


def test_public_acls(served: tuple[Cluster, list[int]], client: S3Client) -> None:
    def anonymous(method: str, target: str, body: bytes = b"") -> tuple[int, str]:
        return s3.send(served[1][0], method, target, body).outcome

    public = {"x-amz-acl": "public-read"}
    s3.make_key(served[0][0].control, "storing", "store")
    storing = S3Client(served[1], access="storing")
    assert client("PUT", "/open").status == client("PUT", "/open/closed", b"x").status == 200
    assert storing("PUT", "/open/k", b"x", headers=public).outcome == (403, "AccessDenied")
    assert client("PUT", "/open/k", b"x", headers=public).status == 200
    assert anonymous("GET", "/open/k") == (403, "AccessDenied")
    rule = b"<OwnershipControls><Rule><ObjectOwnership>ObjectWriter</ObjectOwnership></Rule></OwnershipControls>"
    assert client("PUT", "/open", rule, {"ownershipControls": ""}).status == 200
    assert [anonymous("GET", it) for it in ("/open/k", "/open/closed", "/open/none", "/open")] == [
        (200, ""), *3 * [(403, "AccessDenied")]]
    assert storing("PUT", "/open", query={"acl": ""}, headers=public).outcome == (403, "AccessDenied")
    assert client("PUT", "/open", query={"acl": ""}, headers=public).status == 200
    assert storing("PUT", "/open/k2", b"x", headers=public).status == 200, "in an open bucket, who stores may"
    assert [anonymous("GET", it) for it in ("/open", "/open/k2", "/open/closed", "/open/none")] == [
        (200, ""), (200, ""), (403, "AccessDenied"), (404, "NoSuchKey")]
    assert anonymous("PUT", "/open/k", b"y") == anonymous("DELETE", "/open/k") == (403, "AccessDenied")
    assert anonymous("GET", "/open?acl") == anonymous("GET", "/") == (403, "AccessDenied")
    block = "PublicAccessBlockConfiguration"
    body = f"<{block}><IgnorePublicAcls>true</IgnorePublicAcls></{block}>".encode()
    assert client("PUT", "/open", body, {"publicAccessBlock": ""}).status == 200
    assert anonymous("GET", "/open/k") == (403, "AccessDenied")


def test_policy_allows_and_denies(served: tuple[Cluster, list[int]], client: S3Client) -> None:
    def statement(effect: str, action: str, resource: str) -> dict[str, str]:
        return {"Effect": effect, "Principal": "*", "Action": f"s3:{action}", "Resource": f"arn:aws:s3:::{resource}"}

    policy = {"Statement": [
        statement("Allow", "GetObject", "ruled/site/*"), statement("Deny", "DeleteObject", "ruled/keep/*"),
        statement("Deny", "*BucketPolicy", "ruled"),
        *({**statement("Allow", "GetObject", f"ruled/{key}"), "Condition": {"IpAddress": {"aws:SourceIp": address}}}
          for key, address in (("near", "127.0.0.0/8"), ("far", "10.0.0.0/8"))),
    ]}
    assert client("PUT", "/ruled").status == 200
    assert client("PUT", "/ruled", json.dumps(policy).encode(), {"policy": ""}).status == 204
    for key in ("site/a", "keep/a", "b", "near", "far"):
        assert client("PUT", f"/ruled/{key}", b"content").status == 200
    assert s3.send(served[1][0], "GET", "/ruled/site/a").body == b"content"
    seen = [s3.send(served[1][0], "GET", f"/ruled/{key}").status for key in ("near", "far", "keep/a")]
    assert seen == [200, 403, 403]
    assert client("DELETE", "/ruled/keep/a").outcome == (403, "AccessDenied")
    to_delete = b"<Delete><Object><Key>keep/a</Key></Object><Object><Key>b</Key></Object></Delete>"
    result = client("POST", "/ruled", to_delete, {"delete": ""})
    assert (result.texts("Key"), result.texts("Code")) == (["keep/a", "b"], ["AccessDenied"])
    assert s3.send(served[1][0], "POST", "/bucket?delete", to_delete).outcome == (403, "AccessDenied")
    source = {"x-amz-copy-source": "/ruled/keep/a"}
    assert client("PUT", "/ruled/copy", headers=source).status == 200
    assert json.loads(client("GET", "/ruled", query={"policy": ""}).body) == policy
    everything = json.dumps({"Statement": statement("Allow", "*", "ruled*")}).encode()
    assert client("PUT", "/ruled", everything, {"policy": ""}).status == 204
    assert s3.send(served[1][0], "PUT", "/ruled/by-anybody", b"x").status == 200
    assert s3.send(served[1][0], "PUT", "/ruled?policy", everything).outcome == (403, "AccessDenied"), "takes a role"
    owner = {"x-amz-expected-bucket-owner": "somebody"}
    assert client("GET", "/ruled/site/a", headers=owner).outcome == (403, "AccessDenied")
    assert client("DELETE", "/ruled", query={"policy": ""}).status == 204, "who administers can always take it back"


def test_version_and_upload_listings_span_queries(client: S3Client) -> None:
    client("PUT", "/crowded")
    status = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    assert client("PUT", "/crowded", status, {"versioning": ""}).status == 200
    keys = sorted([f"a/{number:02}" for number in range(18)] + ["a/03", "b"] * 18 + ["c/d"])
    for key in keys:
        client("PUT", f"/crowded/{key}", b"x")
        client("POST", f"/crowded/{key}", query={"uploads": ""})
    for kind in ("versions", "uploads"):
        assert client("GET", "/crowded", query={kind: ""}).texts("}Key") == keys
        folded = client("GET", "/crowded", query={kind: "", "delimiter": "/"})
        assert (folded.texts("}Key"), folded.texts("}Prefix")[1:]) == (["b"] * 18, ["a/", "c/"])


def test_a_copy_into_an_unversioned_bucket_has_no_version_id(client: S3Client) -> None:
    enabled = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    assert client("PUT", "/with-versions").status == client("PUT", "/without-versions").status == 200
    assert client("PUT", "/with-versions", enabled, {"versioning": ""}).status == 200
    assert client("PUT", "/with-versions/k", b"content").status == 200
    assert client("GET", "/with-versions", query={"versions": ""}).texts("}VersionId") != ["null"]
    copied = client("PUT", "/without-versions/k", b"", {}, {"x-amz-copy-source": "with-versions/k"})
    assert (copied.status, copied.headers.get("x-amz-version-id")) == (200, None)
    assert client("GET", "/without-versions", query={"versions": ""}).texts("}VersionId") == ["null"]
    assert client("GET", "/without-versions/k", query={"versionId": "null"}).body == b"content"
