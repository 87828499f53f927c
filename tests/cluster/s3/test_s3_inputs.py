"""Tests that an input means the same in a header, a presigned URL and a form, and that unsupported ones change nothing.
"""

import base64
import hashlib
import hmac
import json
import re
from collections.abc import Iterator
from email.header import decode_header, make_header
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode, urlsplit

import pytest
from botocore.exceptions import ClientError

from devtools.harness.cluster import Node
from devtools.harness.s3 import ACCESS, SECRET, S3Client, S3Response, post_form, send
from p2pfs.buckets.rows import object_of
from p2pfs.gateway.s3 import operations, signing
from p2pfs.ledger.rows import RowKey
from tests.cluster import buckets
from tests.unit.gateway.buckets.sse_c_headers import headers as customer_headers

UNTIL = "2100-01-01T00:00:00.000Z"
INPUTS = {
    "x-amz-meta-name": "value", "x-amz-tagging": "a=b", "x-amz-storage-class": "STANDARD_IA",
    "x-amz-object-lock-mode": "COMPLIANCE", "x-amz-object-lock-retain-until-date": UNTIL, "x-amz-acl": "public-read",
}
JAVASCRIPT = {"x-amz-checksum-crc32": "AAAAAA==", "x-amz-sdk-checksum-algorithm": "CRC32", "x-id": "PutObject"}
"""The parameters that the JavaScript SDK adds to every presigned PUT."""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with buckets.serving(tmp_path_factory.mktemp("inputs")) as cluster:
        buckets.boto(cluster[0]).create_bucket(Bucket="photos", ObjectLockEnabledForBucket=True)
        yield cluster[0]


@pytest.fixture(scope="module")
def port(node: Node) -> int:
    return int(node.options["s3.listen"].rpartition(":")[2])


@pytest.fixture(scope="module")
def client(port: int) -> S3Client:
    return S3Client([port])


@pytest.fixture(scope="module")
def s3(node: Node) -> Any:
    return buckets.boto(node)


def presigned(client: S3Client, method: str, path: str, query: dict[str, str], body: bytes = b"") -> S3Response:
    port, target = client.signed_url(method, path, query=query)
    return send(port, method, target, body)


def form(s3: Any, port: int, key: str, fields: dict[str, str]) -> S3Response:
    signed = s3.generate_presigned_post("photos", key, fields, [{name: value} for name, value in fields.items()])
    return post_form(port, "/photos", signed["fields"])


def url_v2(s3: Any, operation: str, **arguments: Any) -> str:
    url = urlsplit(s3.generate_presigned_url(operation, {"Bucket": "photos", **arguments}))
    assert "AWSAccessKeyId" in url.query
    return f"{url.path}?{url.query}"


@pytest.mark.parametrize("way", ["header", "query", "version-2", "form"])
def test_inputs_are_kept_whichever_way_they_come(way: str, client: S3Client, s3: Any, port: int) -> None:
    s3.put_bucket_acl(Bucket="photos", ACL="authenticated-read")
    path = f"/photos/{way}"
    if way == "header":
        put = client("PUT", path, b"content", headers=INPUTS)
    elif way == "query":
        put = presigned(client, "PUT", path, INPUTS | JAVASCRIPT, b"content")
    elif way == "form":
        put = form(s3, port, way, dict(INPUTS))
    else:
        put = send(port, "PUT", url_v2(
            s3, "put_object", Key=way, Metadata={"name": "value"}, Tagging="a=b", StorageClass="STANDARD_IA",
            ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=UNTIL, ACL="public-read",
        ), b"content")
    assert put.status in (200, 204), put.body
    got = client("GET", path)
    assert got.body == send(port, "GET", path).body == b"content"
    assert {name: got.headers[name] for name in INPUTS} == INPUTS | {"x-amz-tagging": None, "x-amz-acl": None}
    assert client("GET", path, query={"tagging": ""}).texts("Value") == ["b"]


def test_a_presigned_copy_copies(client: S3Client) -> None:
    client("PUT", "/photos/source", b"content")
    assert presigned(client, "PUT", "/photos/copy", {"x-amz-copy-source": "photos/source"}).status == 200
    assert client("GET", "/photos/copy").body == b"content"


def test_a_real_checksum_in_a_url_is_verified(client: S3Client) -> None:
    query = JAVASCRIPT | {"x-amz-checksum-crc32": "/sUwqQ=="}
    assert presigned(client, "PUT", "/photos/sum", query, b"other").outcome == (400, "BadDigest")
    assert presigned(client, "PUT", "/photos/sum", query, b"content").status == 200


@pytest.mark.parametrize(("method", "query", "headers", "status"), [
    ("PUT", {"next-year": ""}, {}, 501), ("DELETE", {"next-year": "1"}, {}, 501), ("PUT", {"partNumber": "1"}, {}, 501),
    ("PUT", {}, {"x-amz-next-year": "1"}, 501), ("PUT", {"X-Amz-Next-Year": "1"}, {}, 501),
    ("DELETE", {}, {"x-amz-copy-source": "photos/a"}, 501), ("DELETE", {"acl": ""}, {}, 501),
    ("PUT", {}, {"content-range": "bytes 0-4/7"}, 501), ("DELETE", {}, {"if-none-match": "*"}, 501),
    ("PUT", {}, {"if-unmodified-since": "Mon, 01 Jan 2001 00:00:00 GMT"}, 501), ("PUT", {"versionId": "null"}, {}, 501),
    ("DELETE", {}, {"if-match": ""}, 400), ("PUT", {}, {"x-amz-checksum-type": "junk"}, 400),
    ("PUT", {"tagging": "", "acl": ""}, {}, 400), ("DELETE", {"versionId": ""}, {}, 400),
    ("PUT", {}, {"x-amz-storage-class": "NONSENSE"}, 400), ("PUT", {}, {"x-amz-tagging": "a=1&a=2"}, 400),
    ("PUT", {"x-amz-meta-a": "1"}, {"x-amz-meta-a": "2"}, 400), ("PUT", {"x-amz-meta-a b": "1"}, {}, 400),
    ("DELETE", {}, {"x-amz-version-id": "null"}, 501), ("PUT", {}, {"x-amz-copy-source-if-match": "a"}, 501),
    ("PUT", {"content-type": "a\r\nb: c"}, {}, 400), ("GET", {"response-content-type": "a\rb"}, {}, 400),
])
def test_a_refusal_changes_nothing(client: S3Client, method: str, query: Any, headers: Any, status: int) -> None:
    version = client("PUT", "/photos/kept", b"content").headers["x-amz-version-id"]
    assert client(method, "/photos/kept", b"other" * (method == "PUT"), query, headers).status == status
    assert client("HEAD", "/photos/kept").headers["x-amz-version-id"] == version


def test_custom_parameters_are_ignored_by_every_operation(client: S3Client) -> None:
    custom, path = {"x-purpose": "SnapshotData", "X-Trace": ""}, "/photos/custom"
    upload = custom | {"uploadId": client("POST", path, query=custom | {"uploads": ""}).texts("UploadId")[0]}
    etag = client("PUT", path, b"content", upload | {"partNumber": "1"}).headers["ETag"]
    parts = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
    body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode()
    assert client("POST", path, body, upload).status == 200
    assert client("GET", "/photos", query=custom | {"prefix": "custom"}).texts("Size") == ["7"]
    assert presigned(client, "PUT", path, custom, b"other").status == 200
    assert client("GET", path, query=custom).body == b"other"
    assert client("DELETE", path, query=custom).status == 204
    assert client("HEAD", path).status == 404


ECHOED = {"x-amz-expiration": 'rule-id="a"', "x-amz-version-id": "1", "x-amz-request-id": "2", "x-amz-restore": "3"}
DIRECTIVES = {"x-amz-metadata-directive": "COPY", "x-amz-tagging-directive": "COPY"}


@pytest.mark.parametrize(("query", "headers"), [
    ({}, ECHOED), ({}, DIRECTIVES), ({"response-content-type": "a/b"}, {"x-amz-checksum-mode": "ENABLED"}),
    ({"Cache-Control": "no-store", "Content-Disposition": "attachment"}, {}), ({}, {"x-amz-acl": ""}),
])
def test_an_ignored_input_leaves_no_trace(client: S3Client, query: dict[str, str], headers: dict[str, str]) -> None:
    def stored(query: dict[str, str], headers: dict[str, str]) -> dict[str, str]:
        headers = headers | {"x-amz-meta-a": "b", "x-amz-tagging": "c=d"}
        assert client("POST", "/photos/ignored", query=query | {"uploads": ""}, headers=headers).status == 200
        assert client("PUT", "/photos/ignored", b"content", query, headers).status == 200
        got = client("HEAD", "/photos/ignored").headers
        return {name: got[name] for name in got if not name.lower().endswith(("-id", "date", "modified"))}

    assert stored(query, headers) == stored({}, {})


def test_headers_that_a_client_adds_to_every_request(client: S3Client) -> None:
    path, key = "/photos/always", customer_headers(b"k" * 32)
    headers = key | {"x-amz-acl": "bucket-owner-full-control", "x-amz-storage-class": "STANDARD", "x-amz-meta-a": "b"}
    assert client("PUT", path, b"content", headers=headers).status == 200
    assert client("PUT", path, b"<Tagging><TagSet/></Tagging>", {"tagging": ""}, key).status == 200
    upload = client("POST", path, query={"uploads": ""}, headers=headers).texts("UploadId")[0]
    assert client("DELETE", path, query={"uploadId": upload}, headers=headers).status == 204
    assert client("DELETE", path, headers=headers).status == 204
    batch = b"<Delete><Object><Key>always</Key></Object></Delete>"
    md5 = {"content-md5": base64.b64encode(hashlib.md5(batch).digest()).decode()}
    assert client("POST", "/photos", batch, {"delete": ""}, headers | md5).texts("Key") == ["always"]


def test_empty_parameters_of_another_listing(client: S3Client) -> None:
    for query in ({"versions": "", "marker": ""}, {"location": "", "prefix": "", "delimiter": ""}):
        assert client("GET", "/photos", query=query).status == 200


def test_the_checksum_of_a_bucket_configuration_is_verified(client: S3Client) -> None:
    body, headers = b"<CreateBucketConfiguration/>", {"x-amz-checksum-crc32": "AAAAAA=="}
    assert client("PUT", "/summed", body, headers=headers).outcome == (400, "BadDigest")


def test_a_read_ignores_parameters_of_pages_but_not_subresources(client: S3Client) -> None:
    client("PUT", "/photos/logo", b"content")
    assert client("GET", "/photos/logo", query={"1735000000": "", "v": "2"}).body == b"content"
    assert client("GET", "/photos", query={"next-year": ""}).outcome == (501, "NotImplemented")


@pytest.mark.parametrize(("method", "path", "query", "body"), [
    ("PUT", "/report.pdf", {"x-id": "PutObject"}, b""), ("PUT", "/report.pdf", {}, b"%PDF"),
    ("PUT", "/2024/report.pdf", {}, b"%PDF"), ("DELETE", "/photos", {"x-id": "DeleteObject"}, b""),
    ("GET", "/", {"list-type": "2"}, b""),
])
def test_a_bucket_in_an_unknown_host_name(client: S3Client, method: str, path: str, query: Any, body: bytes) -> None:
    response = client(method, path, body, query, {"host": "photos.s3.example"})
    assert response.status in (400, 404) and b"[s3] domains" in response.body and b"path style" in response.body
    assert client("GET", "/").texts("}Name") == ["photos"]


@pytest.mark.parametrize("value", ["Łódź", "two\r\nlines", "a\0b"])
def test_metadata_from_a_form_can_be_read(client: S3Client, s3: Any, port: int, value: str) -> None:
    response = form(s3, port, "a b/ż?", {"x-amz-meta-n": value, "success_action_status": "201"})
    assert response.texts("Location") == [response.headers["Location"]] == [
        f"http://127.0.0.1:{port}/photos/a%20b/%C5%BC%3F"
    ]
    assert str(make_header(decode_header(client("HEAD", "/photos/a b/ż?").headers["x-amz-meta-n"]))) == value


def test_a_form_is_refused_for_what_a_put_is_refused_for(client: S3Client, s3: Any, port: int) -> None:
    for fields, status in (
        ({"x-amz-write-offset-bytes": "1"}, 501), ({"x-amz-copy-source": "photos/source"}, 501),
        ({"if-none-match": "*"}, 501), ({"cache-control": "a\nb"}, 400), ({"redirect": "http://a/\r\nb: c"}, 400),
        ({"content-md5": "A" * 22 + "=="}, 400), ({"acl": "private", "x-amz-acl": "public-read"}, 400),
    ):
        assert form(s3, port, "refused", fields).status == status, fields
    assert client("HEAD", "/photos/refused").status == 404


def test_a_signed_form_takes_no_inputs_from_outside_its_policy(client: S3Client, s3: Any, port: int) -> None:
    fields = s3.generate_presigned_post("photos", "outside")["fields"]
    for name, value in INPUTS.items():
        assert post_form(port, f"/photos?{urlencode({name: value})}", fields).outcome == (403, "AccessDenied"), name
        assert post_form(port, "/photos", fields, headers={name: value}).outcome == (403, "AccessDenied"), name
    assert client("HEAD", "/photos/outside").status == 404
    fields = s3.generate_presigned_post("photos", "outside", {"acl": "private"}, [{"acl": "private"}])["fields"]
    assert post_form(port, "/photos", fields, headers={"x-amz-acl": "private"}).status == 204


@pytest.mark.parametrize("host", ["xn--", "my_host:9000"])
def test_the_location_of_a_form_has_the_host_as_it_was_sent(s3: Any, port: int, host: str) -> None:
    response = post_form(port, "/photos/", s3.generate_presigned_post("photos", "k")["fields"], headers={"Host": host})
    assert response.headers["Location"] == f"http://{host}/photos/k"


def test_write_without_selector_is_rejected(client: S3Client) -> None:
    client("PUT", "/photos/kept", b"content")
    for method, name in (("PUT", "CopyObject"), ("PUT", "UploadPart"), ("DELETE", "AbortMultipartUpload")):
        assert client(method, "/photos/kept", query={"x-id": name}).outcome == (400, "InvalidArgument"), name
    assert client("GET", "/photos/kept").body == b"content"


def test_a_link_may_have_parameters_that_are_named_like_subresources(client: S3Client) -> None:
    client("PUT", "/photos/linked", b"content")
    assert client("GET", "/photos/linked", query={"session": "abc", "part": "1", "location": "de"}).body == b"content"
    assert client("GET", "/photos/linked", query={"torrent": ""}).status == 501


def test_non_ascii_content_disposition(client: S3Client) -> None:
    client("PUT", "/photos/named", b"content")
    disposition = 'attachment; filename="d\u2019été.pdf"'
    got = presigned(client, "GET", "/photos/named", {"response-content-disposition": disposition})
    assert got.headers["Content-Disposition"].encode("latin-1").decode() == disposition


def test_legacy_form_metadata_is_readable(client: S3Client, node: Node) -> None:
    client("PUT", "/photos/old", b"content")
    row = next(it for it in buckets.rows(node, "object", "photos") if it.row_key.key == "old")
    stored = {"meta": {"n": "Łódź", "bad\nname": "x"}, "headers": {"Content-Disposition": "a\r\nX: ż"}}
    buckets.change(node, (RowKey("object", "photos", "old"), json.loads(row.value) | stored))
    got = client("GET", "/photos/old")
    assert (got.body, got.headers["x-amz-missing-meta"], got.headers["X"]) == (b"content", "1", None)


def test_version_2_signs_every_selector(s3: Any, port: int) -> None:
    assert operations.SUBRESOURCES - operations.NOT_IMPLEMENTED <= signing.SUBRESOURCES
    target = url_v2(s3, "put_object", Key="held")
    assert send(port, "PUT", target, b"content").status == 200
    for more in ("legal-hold", "retention", "x-amz-object-lock-legal-hold=ON"):
        body = b"<LegalHold><Status>ON</Status></LegalHold>"
        assert send(port, "PUT", f"{target}&{more}", body).outcome == (403, "SignatureDoesNotMatch")


def test_version_2_inputs_cannot_be_joined_to_remove_one(s3: Any, port: int) -> None:
    path, _, text = url_v2(s3, "put_object", Key="joined", Metadata={"a": "1"}, Tagging="must=stay").partition("?")
    query = dict(parse_qsl(text))
    query["x-amz-meta-a"] += "\nx-amz-tagging:" + query.pop("x-amz-tagging")
    assert send(port, "PUT", f"{path}?{urlencode(query, quote_via=quote)}").outcome == (403, "AccessDenied")


def test_creating_ones_own_bucket_again(s3: Any, client: S3Client) -> None:
    s3.put_bucket_acl(Bucket="photos", ACL="private")
    s3.create_bucket(Bucket="photos")  # signed for us-east-1
    assert client("PUT", "/photos").outcome == (409, "BucketAlreadyOwnedByYou")
    with pytest.raises(ClientError, match="BucketAlreadyOwnedByYou"):
        s3.create_bucket(Bucket="photos", ACL="public-read")


def test_boto3_deletes_all_versions_page_by_page(s3: Any) -> None:
    for number in range(14):
        s3.put_object(Bucket="photos", Key=f"paged/{number % 3}", Body=b"")
    for page in s3.get_paginator("list_object_versions").paginate(Bucket="photos", Prefix="paged/", MaxKeys=3):
        versions = [{"Key": it["Key"], "VersionId": it["VersionId"]} for it in page["Versions"]]
        s3.delete_objects(Bucket="photos", Delete={"Objects": versions})
    assert "Versions" not in s3.list_object_versions(Bucket="photos", Prefix="paged/")


def test_a_bucket_takes_fifty_tags(s3: Any) -> None:
    s3.put_bucket_tagging(Bucket="photos", Tagging={"TagSet": [{"Key": str(it), "Value": ""} for it in range(50)]})
    assert len(s3.get_bucket_tagging(Bucket="photos")["TagSet"]) == 50


def test_a_plus_in_a_copy_source_is_a_space(client: S3Client) -> None:
    for key in ("a b", "a+b"):
        client("PUT", f"/photos/{key}", key.encode())
    for source, key in (("a+b", "a b"), ("a%20b", "a b"), ("a%2Bb", "a+b")):
        assert client("PUT", "/photos/copy", headers={"x-amz-copy-source": f"photos/{source}"}).status == 200
        assert client("GET", "/photos/copy").body == key.encode()


def test_a_plus_in_a_copy_source_is_a_plus_if_only_that_object_exists(client: S3Client) -> None:
    source = {"x-amz-copy-source": "photos/c++/a%20b"}
    assert client("PUT", "/photos/copy", headers=source).texts("Key") == ["c  /a b"]
    client("PUT", "/photos/c++/a b", b"plus")
    assert client("PUT", "/photos/copy", headers=source).status == 200
    assert client("GET", "/photos/copy").body == b"plus"
    upload = {"uploadId": client("POST", "/photos/copy", query={"uploads": ""}).texts("UploadId")[0]}
    assert client("PUT", "/photos/copy", query=upload | {"partNumber": "1"}, headers=source).status == 200
    assert client("DELETE", "/photos/copy", query=upload).status == 204
    assert client("PUT", "/photos/c++/a b", headers=source).outcome == (400, "InvalidRequest"), "it is onto itself"


def test_a_copy_into_a_bucket_without_versioning_is_the_null_version(s3: Any, node: Node) -> None:
    s3.create_bucket(Bucket="unversioned")
    source = {"Bucket": "photos", "Key": "versioned"}
    version = s3.put_object(**source, Body=b"content")["VersionId"]
    name = {"Bucket": "unversioned", "Key": "copy"}
    copied = s3.copy_object(**name, CopySource=source)
    assert ("VersionId" in copied, copied["CopySourceVersionId"]) == (False, version)
    assert "VersionId" not in s3.head_object(**name)
    assert [it["VersionId"] for it in s3.list_object_versions(Bucket="unversioned")["Versions"]] == ["null"]

    (row,) = buckets.rows(node, "object", "unversioned")
    old = object_of(row).replace(is_null=False)  # as version 0.2 wrote it
    buckets.change(node, (row.row_key, old.value()))
    given = {**name, "VersionId": old.version_id}
    s3.put_object_tagging(**given, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    assert s3.get_object(**given)["TagCount"] == 1
    s3.copy_object(Bucket="photos", Key="back", CopySource=given)
    s3.delete_object(**given)
    s3.delete_bucket(Bucket="unversioned")


def test_boto3_gets_attributes_with_version_2(node: Node, s3: Any, client: S3Client, port: int) -> None:
    client("PUT", "/photos/sized", b"content")
    asked = {"Key": "sized", "ObjectAttributes": ["ObjectSize"]}
    assert buckets.boto(node, signature_version="s3").get_object_attributes(Bucket="photos", **asked)["ObjectSize"] == 7
    target = url_v2(s3, "get_object_attributes", **asked)
    assert send(port, "GET", target).texts("ObjectSize") == ["7"]
    assert send(port, "GET", re.sub(r"(?<=\?)attributes=?&", "", target)).status == 403, "it must not give the content"
    target = url_v2(s3, "get_object", Key="sized") + "&attributes"
    for headers in ({}, {"x-amz-object-attributes": "ObjectSize"}):
        assert send(port, "GET", target, headers=headers).outcome == (403, "SignatureDoesNotMatch")


def test_version_2_may_sign_the_selector_of_attributes(client: S3Client, port: int) -> None:
    client("PUT", "/photos/sized", b"content")
    text = f"GET\n\n\n{2**32}\nx-amz-object-attributes:ObjectSize\n/photos/sized?attributes"
    signature = base64.b64encode(hmac.digest(SECRET.encode(), text.encode(), "sha1"))
    query = urlencode({"attributes": "", "AWSAccessKeyId": ACCESS, "Expires": 2**32, "Signature": signature})
    got = send(port, "GET", f"/photos/sized?{query}", headers={"x-amz-object-attributes": "ObjectSize"})
    assert got.texts("ObjectSize") == ["7"]
