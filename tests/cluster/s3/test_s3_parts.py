"""Tests checksums, storage classes and inputs of multipart uploads, copies, listings and deletions on real nodes."""

import base64
import hashlib
import json
import random
import zlib
from collections.abc import Iterator, Mapping
from datetime import datetime

import pytest
from werkzeug.http import http_date

from devtools.harness import s3
from devtools.harness.cluster import Cluster
from devtools.harness.s3 import S3Client, S3Response

BIG, SMALL = random.Random(1).randbytes(5 * 1024 * 1024), b"the end"
CRC32, SHA256, TYPE, ALGORITHM = (f"x-amz-checksum-{it}" for it in ("crc32", "sha256", "type", "algorithm"))
SOURCE, CLASS = "x-amz-copy-source", "x-amz-storage-class"
FULL = {ALGORITHM: "CRC32", TYPE: "FULL_OBJECT"}
WRONG = "AAAAAA=="


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def crc(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(4, "big")


def customer_key(key: bytes) -> dict[str, str]:
    values = {"algorithm": "AES256", "key": b64(key), "key-md5": b64(hashlib.md5(key).digest())}
    return {f"x-amz-server-side-encryption-customer-{name}": value for name, value in values.items()}


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, list[int]]]:
    with s3.serving(tmp_path_factory.mktemp("parts")) as found:
        yield found


@pytest.fixture(scope="module")
def client(served: tuple[Cluster, list[int]]) -> S3Client:
    client = S3Client(served[1])
    assert client("PUT", "/parts").status == 200
    assert client("PUT", "/parts/small", SMALL).status == 200
    return client


class MultipartUpload:
    """A multipart upload to the bucket `parts`."""

    def __init__(self, client: S3Client, key: str, headers: Mapping[str, str] = {}) -> None:
        self.client, self.path = client, f"/parts/{key}"
        self.query = {"uploadId": client("POST", self.path, b"", {"uploads": ""}, headers).texts("UploadId")[0]}

    def part(self, number: int, data: bytes = b"", headers: Mapping[str, str] = {}) -> S3Response:
        return self.client("PUT", self.path, data, {**self.query, "partNumber": str(number)}, headers)

    def complete(self, *sums: str, headers: Mapping[str, str] = {}) -> S3Response:
        """Complete the upload with one part for each CRC32 in `sums`. An empty string omits that part's checksum."""
        parts = "".join(
            f"<Part><PartNumber>{number}</PartNumber>{it and f'<ChecksumCRC32>{it}</ChecksumCRC32>'}</Part>"
            for number, it in enumerate(sums, 1)
        )
        body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode()
        return self.client("POST", self.path, body, self.query, headers)


def test_a_composite_checksum_may_lack_its_number_of_parts(client: S3Client) -> None:
    upload, correct = MultipartUpload(client, "a b?é", {ALGORITHM: "CRC32"}), b64(crc(crc(SMALL)))
    assert upload.part(1, SMALL, {CRC32: b64(crc(SMALL))}).status == 200
    for headers in ({CRC32: WRONG}, {CRC32: f"{correct}-2"}, {CRC32: correct, TYPE: "FULL_OBJECT"},
                    {SHA256: b64(b"x" * 32)}, {CRC32: correct, SHA256: b64(b"x" * 32)}):
        assert upload.complete("", headers=headers).outcome == (400, "BadDigest"), headers
    assert upload.complete(WRONG).outcome == (400, "InvalidPart")
    done = upload.complete(b64(crc(SMALL)), headers={CRC32: correct})
    assert done.texts("ChecksumCRC32") == [f"{correct}-1"]
    assert done.texts("Location")[0].endswith("/parts/a%20b%3F%C3%A9")
    assert upload.complete("", headers={CRC32: correct}).status == 200
    assert upload.complete("", headers={CRC32: WRONG}).outcome == (400, "BadDigest")


@pytest.mark.parametrize("declared", [FULL, {}], ids=["declared", "undeclared"])
@pytest.mark.parametrize("span", ["", "bytes=4-6"])
def test_full_object_checksums_of_parts_that_have_none(client: S3Client, declared: dict[str, str], span: str) -> None:
    upload, last = MultipartUpload(client, "full", declared), SMALL[4:] if span else SMALL
    assert upload.part(1, BIG).status == 200
    copied = upload.part(2, headers={SOURCE: "parts/small", f"{SOURCE}-range": span})
    assert copied.texts("ChecksumCRC32") == ([b64(crc(last))] if declared else [])
    assert upload.complete("", "", headers={CRC32: WRONG}).outcome == (400, "BadDigest")
    assert upload.complete("", WRONG).outcome == (400, "InvalidPart")
    assert upload.complete("", "", headers={CRC32: b64(crc(BIG + last))}).status == 200
    head = client("HEAD", upload.path, headers={"x-amz-checksum-mode": "ENABLED"})
    assert (head.headers[CRC32], head.headers[TYPE]) == (b64(crc(BIG + last)), "FULL_OBJECT")


def test_a_part_has_the_algorithm_of_its_upload(client: S3Client) -> None:
    upload = MultipartUpload(client, "other", FULL)
    for headers in ({SHA256: b64(hashlib.sha256(SMALL).digest())}, {TYPE: "COMPOSITE"}, {ALGORITHM: "SHA1"}):
        assert upload.part(1, SMALL, headers).outcome == (400, "InvalidRequest")
    listed = client("GET", upload.path, query=upload.query)
    assert (listed.texts("ChecksumAlgorithm"), listed.texts("PartNumber")) == (["CRC32"], [])
    for headers in ({TYPE: "FULL_OBJECT"}, {ALGORITHM: "SHA1", TYPE: "FULL_OBJECT"}, {ALGORITHM: "CRC7"}):
        assert client("POST", upload.path, b"", {"uploads": ""}, headers).outcome == (400, "InvalidRequest")


def test_checksums_of_an_encrypted_upload_are_verified_and_not_kept(client: S3Client) -> None:
    key, correct = customer_key(b"k" * 32), b64(crc(SMALL))
    upload = MultipartUpload(client, "sealed", FULL | key)
    assert upload.part(1, SMALL, key | {CRC32: WRONG}).outcome == (400, "BadDigest")
    assert upload.part(1, SMALL, key).headers[CRC32] == correct
    assert client("GET", upload.path, query=upload.query).texts("ChecksumCRC32") == []
    assert client("GET", upload.path, query=upload.query, headers=key).texts("ChecksumCRC32") == [correct]
    assert upload.complete(correct).outcome == (400, "InvalidRequest")
    assert upload.complete("", headers=customer_key(b"x" * 32)).outcome == (400, "InvalidRequest")
    assert upload.complete(WRONG, headers=key).outcome == (400, "InvalidPart")
    assert upload.complete(correct, headers=key | {CRC32: WRONG}).outcome == (400, "BadDigest")
    assert upload.complete(correct, headers=key | {CRC32: correct}).status == 200
    found = client("GET", upload.path, headers=key | {"x-amz-checksum-mode": "ENABLED"})
    assert (found.body, found.headers[CRC32]) == (SMALL, None)


def test_a_copy_gets_the_checksum_that_it_asks_for(client: S3Client) -> None:
    digest = b64(hashlib.sha256(SMALL).digest())
    assert client("PUT", "/parts/summed", SMALL, headers={CRC32: b64(crc(SMALL))}).status == 200
    copied = client("PUT", "/parts/summed", headers={SOURCE: "parts/summed", ALGORITHM: "SHA256"})
    assert copied.texts("ChecksumSHA256") == [digest]
    head = client("HEAD", "/parts/summed", headers={"x-amz-checksum-mode": "ENABLED"})
    assert (head.headers[SHA256], head.headers[CRC32]) == (digest, None)


@pytest.mark.parametrize(("headers", "body", "code"), [
    ({SOURCE: "parts/small%ff"}, b"", "InvalidArgument"),
    ({SOURCE: "parts/small?partNumber=1"}, b"", "InvalidArgument"),
    ({SOURCE: "parts/small?versionId="}, b"", "InvalidArgument"),
    ({SOURCE: "parts/small?versionId=null&acl"}, b"", "InvalidArgument"),
    ({SOURCE: "parts/" + "k" * 1025}, b"", "KeyTooLongError"),
    ({SOURCE: "parts/small%00"}, b"", "NoSuchKey"),
    ({}, b"body", "InvalidRequest"),
    ({ALGORITHM: "CRC7"}, b"", "InvalidRequest"),
    ({"x-amz-object-annotation-directive": "REPLACE"}, b"", "InvalidArgument"),
    ({"x-amz-source-expected-bucket-owner": "123456789012"}, b"", "AccessDenied"),
])
def test_copies_that_are_refused(client: S3Client, headers: dict[str, str], body: bytes, code: str) -> None:
    assert client("PUT", "/parts/never", body, headers={SOURCE: "parts/small"} | headers).outcome[1] == code
    assert client("HEAD", "/parts/never").status == 404


def test_bad_values_are_refused(client: S3Client) -> None:
    parts = {"x-amz-object-attributes": "ObjectParts"}
    for method, path, query, headers in (
        ("GET", "/parts", {"list-type": "3"}, {}),
        ("GET", "/parts", {"list-type": "2", "fetch-owner": "x"}, {}),
        ("GET", "/parts", {}, {"x-amz-optional-object-attributes": "Colour"}),
        ("GET", "/parts", {"versions": "", "key-marker": "a", "version-id-marker": "x"}, {}),
        ("GET", "/parts/small", {"attributes": ""}, parts | {"x-amz-max-parts": "9" * 5000}),
        ("GET", "/parts/small", {"attributes": ""}, parts | {"x-amz-part-number-marker": "-1"}),
        ("DELETE", "/parts/small", {"versionId": ""}, {}),
    ):
        assert client(method, path, b"", query, headers).outcome == (400, "InvalidArgument"), (query, headers)
    for odd in ("\0", "\U0010ffff" * 200, "²", "-" + "0" * 13):
        for query in (
            {"prefix": odd, "marker": odd, "delimiter": odd},
            {"uploads": "", "key-marker": odd, "upload-id-marker": odd},
            {"versions": "", "key-marker": odd, "version-id-marker": "null"},
        ):
            assert client("GET", "/parts", query=query).status in (200, 400), query
        assert client("GET", "/parts/small", query={"uploadId": odd}).status in (400, 404)


def test_the_storage_class_is_that_of_the_request(client: S3Client) -> None:
    upload = MultipartUpload(client, "class/parts", {CLASS: "GLACIER_IR"})
    assert upload.part(1, SMALL).status == 200
    assert client("GET", upload.path, query=upload.query).texts("StorageClass") == ["GLACIER_IR"]
    assert client("GET", "/parts", query={"uploads": "", "prefix": "class/"}).texts("StorageClass") == ["GLACIER_IR"]
    assert upload.complete("").status == 200
    assert client("PUT", "/parts/class/plain", headers={SOURCE: upload.path}).status == 200
    assert client("PUT", "/parts/class/rare", headers={SOURCE: upload.path, CLASS: "STANDARD_IA"}).status == 200
    for query in ({}, {"list-type": "2"}, {"versions": ""}):
        listed = client("GET", "/parts", query={"prefix": "class/", **query})
        assert listed.texts("StorageClass") == ["GLACIER_IR", "STANDARD", "STANDARD_IA"]
    found = client("GET", upload.path, b"", {"attributes": ""}, {"x-amz-object-attributes": "StorageClass"})
    assert found.texts("StorageClass") == ["GLACIER_IR"]


def test_later_requests_may_repeat_the_headers_of_their_upload(client: S3Client) -> None:
    headers = {"x-amz-meta-a": "1", "x-amz-acl": "private", CLASS: "STANDARD_IA", "x-amz-tagging": "k=v"}
    upload = MultipartUpload(client, "repeated", headers)
    assert upload.part(1, SMALL, headers).status == 200
    for other in ({"x-amz-meta-a": "2"}, {"x-amz-meta-b": "1"}, {CLASS: "STANDARD"}, {"x-amz-tagging": "k=w"},
                  {"x-amz-object-lock-legal-hold": "ON"}):
        assert upload.part(1, SMALL, other).outcome == (400, "InvalidRequest"), other
        assert upload.complete("", headers=other).outcome == (400, "InvalidRequest"), other
    assert upload.complete("", headers=headers).status == 200


def test_a_source_need_not_be_escaped_where_that_is_unambiguous(client: S3Client) -> None:
    assert client("PUT", "/parts/100% é", SMALL).status == 200
    for source in ("/parts/100%25%20%C3%A9?versionId=null", "parts/100% %C3%A9"):
        assert client("PUT", "/parts/copied", headers={SOURCE: source}).status == 200


def test_buckets_by_region(client: S3Client) -> None:
    assert "parts" in client("GET", "/", query={"bucket-region": "p2pfs"}).texts("}Name")
    assert client("GET", "/", query={"bucket-region": "eu-west-1"}).texts("}Name") == []


def test_conditional_abort(client: S3Client) -> None:
    upload, name = MultipartUpload(client, "aborted"), "x-amz-if-match-initiated-time"
    (initiated,) = client("GET", "/parts", query={"uploads": "", "prefix": "aborted"}).texts("Initiated")
    correct = http_date(datetime.fromisoformat(initiated))
    for value, status in (("soon", 400), (http_date(0), 412), (correct, 204), (correct, 204)):
        assert client("DELETE", upload.path, b"", upload.query, {name: value}).status == status
    assert upload.part(1, SMALL).outcome == (404, "NoSuchUpload")


def test_each_entry_of_delete_objects_has_its_own_result(served: tuple[Cluster, list[int]], client: S3Client) -> None:
    assert client("PUT", "/bulk", headers={"x-amz-bucket-object-lock-enabled": "true"}).status == 200
    held = client("PUT", "/bulk/held", b"x", headers={"x-amz-object-lock-legal-hold": "ON"}).headers["x-amz-version-id"]
    first, second = (client("PUT", "/bulk/twice", b"x").headers["x-amz-version-id"] for _ in range(2))
    denial = {"Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObject", "Resource": "arn:aws:s3:::bulk/kept"}
    same_node = S3Client(served[1][:1])  # a policy takes effect immediately only on the node that received it
    assert same_node("PUT", "/bulk", json.dumps({"Statement": [denial]}).encode(), {"policy": ""}).status == 204
    entries = [
        f"<Key>held</Key><VersionId>{held}</VersionId>", "<Key>held</Key><Size>2</Size>", "<Key>kept</Key>",
        f"<Key>{'k' * 1025}</Key>", *(f"<Key>twice</Key><VersionId>{it}</VersionId>" for it in (second, first, second)),
    ]
    body = f"<Delete>{''.join(f'<Object>{it}</Object>' for it in entries)}</Delete>".encode()
    result = same_node("POST", "/bulk", body, {"delete": ""})
    assert result.texts("Code") == ["AccessDenied", "PreconditionFailed", "AccessDenied", "KeyTooLongError"]
    assert len(result.texts("Deleted")) == 3
    assert client("GET", "/bulk", query={"versions": ""}).texts("}VersionId") == [held]
