"""Tests that other implementations' signatures verify, and that tampered requests do not (vectors/s3/make.py)."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from p2pfs.gateway.s3.signing import SignatureClaim, parse_signature
from p2pfs.s3_formats.error_codes import S3Error

SIGNED = json.loads((Path(__file__).parents[3] / "vectors/s3/signed.json").read_text())
NOW = datetime.fromisoformat(SIGNED["now"])
BY = {case["by"]: case for case in SIGNED["cases"]}
"""One case for each signing method."""
AWS_KEY, AWS_SECRET = "AKIAIOSFODNN7EXAMPLE", "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"
"""The example credentials from Amazon's documentation."""


def read(case: dict[str, Any], now: datetime = NOW, **changes: Any) -> SignatureClaim:
    case = {**case, **changes}
    claim = parse_signature(case["method"], case["path"], case["query"], case["headers"], now)
    assert claim is not None
    return claim


def error_code(case: dict[str, Any], now: datetime = NOW, **changes: Any) -> str:
    with pytest.raises(S3Error) as caught:
        read(case, now, **changes).check(SIGNED["secret"])
    return caught.value.code


def test_botocore_and_minio_signatures_verify() -> None:
    for case in SIGNED["cases"]:
        claim = read(case)
        assert claim.access_key == SIGNED["access_key"]
        try:
            key = claim.check(SIGNED["secret"])
        except S3Error as error:
            error.add_note(f"{case}\n{error.fields}")
            raise
        assert (key is None) == (" v2 " in case["by"])


@pytest.mark.parametrize("by", BY)
def test_tampered_request_is_rejected(by: str) -> None:
    case = BY[by]
    headers = case["headers"]
    assert read(case).check(SIGNED["secret"]) or " v2 " in by
    with pytest.raises(S3Error, match="SignatureDoesNotMatch"):
        read(case).check(SIGNED["secret"] + "x")
    assert error_code(case, method="DELETE") == "SignatureDoesNotMatch"
    assert error_code(case, path=case["path"] + "x") == "SignatureDoesNotMatch"
    assert error_code(case, query=case["query"] + "&versionId=1") == "SignatureDoesNotMatch"
    expected = "SignatureDoesNotMatch" if " v2 " in by else "AccessDenied"
    assert error_code(case, headers={**headers, "x-amz-copy-source": "secret/key"}) == expected


def test_anonymous_request() -> None:
    assert parse_signature("GET", "/bucket/key", "prefix=a", {"host": "here"}, NOW) is None


# --- the examples of Amazon's documentation ------------------------------------------------------------------------

EMPTY = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
V4 = [
    ("GET", "/test.txt", "", {"range": "bytes=0-9", "x-amz-content-sha256": EMPTY},
     "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41"),
    ("PUT", "/test%24file.text", "", {
        "date": "Fri, 24 May 2013 00:00:00 GMT", "x-amz-storage-class": "REDUCED_REDUNDANCY",
        "x-amz-content-sha256": "44ce7dd67c959e0d3524ffac1771dfbba87d2b6b4b4e99e42034a8b803f8b072"},
     "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd"),
    ("GET", "/", "lifecycle", {"x-amz-content-sha256": EMPTY},
     "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"),
    ("GET", "/", "max-keys=2&prefix=J", {"x-amz-content-sha256": EMPTY},
     "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"),
]


@pytest.mark.parametrize(("method", "path", "query", "headers", "signature"), V4)
def test_examples_of_version_4(method: str, path: str, query: str, headers: dict[str, str],
                               signature: str) -> None:
    headers = {"host": "examplebucket.s3.amazonaws.com", "x-amz-date": "20130524T000000Z", **headers}
    headers["authorization"] = (
        f"AWS4-HMAC-SHA256 Credential={AWS_KEY}/20130524/us-east-1/s3/aws4_request,"
        f"SignedHeaders={';'.join(sorted(headers))},Signature={signature}"
    )
    claim = parse_signature(method, path, query, headers, datetime(2013, 5, 24, tzinfo=UTC))
    assert claim is not None and claim.check(AWS_SECRET)


def test_example_of_a_presigned_url() -> None:
    query = (f"X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={AWS_KEY}%2F20130524%2Fus-east-1%2Fs3%2Faws4_request"
             "&X-Amz-Date=20130524T000000Z&X-Amz-Expires=86400&X-Amz-SignedHeaders=host"
             "&X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404")
    headers = {"host": "examplebucket.s3.amazonaws.com", "user-agent": "curl"}
    claim = parse_signature("GET", "/test.txt", query, headers, datetime(2013, 5, 24, 12, tzinfo=UTC))
    assert claim is not None and claim.check(AWS_SECRET)
    assert parse_signature("GET", "/test.txt", query, headers, datetime(2013, 5, 24, 23, 59, 59, tzinfo=UTC))
    with pytest.raises(S3Error, match="expired"):
        parse_signature("GET", "/test.txt", query, headers, datetime(2013, 5, 25, 0, 0, 1, tzinfo=UTC))


BUCKET = "awsexamplebucket1"
V2 = [
    ("GET", "/photos/puppy.jpg", "", {"date": "Tue, 27 Mar 2007 19:36:42 +0000"}, BUCKET,
     "qgk2+6Sv9/oM7G3qLEjTH1a1l1g="),
    ("PUT", "/photos/puppy.jpg", "", {"date": "Tue, 27 Mar 2007 21:15:45 +0000", "content-type": "image/jpeg",
                                      "content-length": "94328"}, BUCKET, "iqRzw+ileNPu1fhspnRs8nOjjIA="),
    ("GET", "/", "prefix=photos&max-keys=50&marker=puppy", {"date": "Tue, 27 Mar 2007 19:42:41 +0000"}, BUCKET,
     "m0WP8eCtspQl5Ahe6L1SozdX9YA="),
    ("GET", "/", "acl", {"date": "Tue, 27 Mar 2007 19:44:46 +0000"}, BUCKET, "82ZHiFIjc+WbcwFKGUVEQspPn+0="),
    ("GET", "/", "", {"date": "Wed, 28 Mar 2007 01:29:59 +0000"}, "", "qGdzdERIC03wnaRNKh6OqZehG9s="),
    ("GET", "/dictionary/fran%C3%A7ais/pr%c3%a9f%c3%a8re", "", {"date": "Wed, 28 Mar 2007 01:49:49 +0000"}, "",
     "DNEZGsoieTZ92F3bUfSPQcbGmlM="),
]


@pytest.mark.parametrize(("method", "path", "query", "headers", "bucket", "signature"), V2)
def test_examples_of_version_2(method: str, path: str, query: str, headers: dict[str, str], bucket: str,
                               signature: str) -> None:
    headers = {**headers, "authorization": f"AWS {AWS_KEY}:{signature}"}
    claim = parse_signature(
        method, path, query, headers, datetime.strptime(headers["date"], "%a, %d %b %Y %H:%M:%S %z"), host_bucket=bucket
    )
    assert claim is not None and claim.check(AWS_SECRET) is None


def test_example_of_a_url_of_version_2() -> None:
    query = f"AWSAccessKeyId={AWS_KEY}&Signature=NpgCjnDzrM%2BWFzoENXmpNDUsSn8%3D&Expires=1175139620"
    claim = parse_signature("GET", "/photos/puppy.jpg", query, {}, datetime.fromtimestamp(1175139620, UTC),
                       host_bucket="johnsmith")
    assert claim is not None and claim.check(AWS_SECRET) is None
    with pytest.raises(S3Error, match="Request has expired"):
        parse_signature("GET", "/photos/puppy.jpg", query, {}, datetime.fromtimestamp(1175139621, UTC))


# --- malformed, expired and premature signatures -------------------------------------------------------------------

@pytest.mark.parametrize("by", [by for by in BY if "header" in by])
def test_clocks_may_differ_by_a_quarter_of_an_hour(by: str) -> None:
    for minutes in (-15, 15):
        read(BY[by], NOW + timedelta(minutes=minutes)).check(SIGNED["secret"])
        assert error_code(BY[by], NOW + timedelta(minutes=minutes * 1.01)) == "RequestTimeTooSkewed"


@pytest.mark.parametrize("by", [by for by in BY if "url" in by])
def test_urls_expire(by: str) -> None:
    read(BY[by], NOW + timedelta(minutes=10)).check(SIGNED["secret"])
    with pytest.raises(S3Error, match="AccessDenied: Request has expired"):
        read(BY[by], NOW + timedelta(minutes=10, seconds=1))


HEADER = ("AWS4-HMAC-SHA256 Credential=k/20260102/r/s3/aws4_request, SignedHeaders=host;x-amz-date, Signature=00")


@pytest.mark.parametrize(("old", "new", "code"), [
    ("SignedHeaders", "Headers", "AuthorizationHeaderMalformed"),
    ("k/2026", "2026", "AuthorizationHeaderMalformed"),
    ("20260102", "20260101", "AuthorizationHeaderMalformed"),
    ("/s3/", "/ec2/", "AuthorizationHeaderMalformed"),
    ("host;", "", "AccessDenied"),
    ("AWS4-HMAC-SHA256", "AWS4-ECDSA-P256-SHA256", "NotImplemented"),
    ("AWS4-HMAC-SHA256", "Bearer", "InvalidArgument"),
    (HEADER, "AWS k", "InvalidArgument"),
    (HEADER, HEADER, "SignatureDoesNotMatch"),
])
def test_malformed_authorization_header(old: str, new: str, code: str) -> None:
    headers = {"host": "h", "x-amz-date": "20260102T030405Z", "x-amz-content-sha256": "UNSIGNED-PAYLOAD",
               "authorization": HEADER.replace(old, new)}
    assert error_code({"method": "GET", "path": "/", "query": "", "headers": headers}) == code


@pytest.mark.parametrize("date", ["", "yesterday", "Tue, 07 Jul 1950 21:53:04 GMT"])
def test_invalid_date(date: str) -> None:
    headers = {"x-amz-date": date, "date": f"{NOW:%a, %d %b %Y %H:%M:%S} GMT", "authorization": "AWS k:signature"}
    assert error_code({"method": "GET", "path": "/", "query": "", "headers": headers}) == "AccessDenied"


@pytest.mark.parametrize(("old", "new", "code"), [
    ("X-Amz-Expires=600", "X-Amz-Expires=604801", "AuthorizationQueryParametersError"),
    ("X-Amz-Expires=600", "X-Amz-Expires=0", "AccessDenied"),
    ("X-Amz-Expires=600", "X-Amz-Expires=-99999999999", "AccessDenied"),
    ("X-Amz-Expires=600", "", "AuthorizationQueryParametersError"),
    ("Date=2026", "Date=26", "AuthorizationQueryParametersError"),
    ("HMAC", "ECDSA", "NotImplemented"),
    ("Algorithm=AWS4", "Algorithm=AWS5", "AuthorizationQueryParametersError"),
    ("X-Amz-Expires", "AWSAccessKeyId=k&X-Amz-Expires", "InvalidArgument"),
])
def test_malformed_presigned_url(old: str, new: str, code: str) -> None:
    case = BY["botocore v4 url"]
    assert old in case["query"]
    assert error_code(case, query=case["query"].replace(old, new)) == code


def test_content_sha256_header_is_required() -> None:
    headers = {"host": "h", "x-amz-date": "20260102T030405Z", "authorization": HEADER}
    assert error_code({"method": "PUT", "path": "/", "query": "", "headers": headers}) == "InvalidRequest"


def test_presigned_payload_hash_is_enforced() -> None:
    case = BY["botocore v4 url"]
    query = case["query"] + "&X-Amz-Content-Sha256=" + EMPTY
    assert error_code(case, query=query) == "AccessDenied"
    headers = {**case["headers"], "x-amz-content-sha256": EMPTY}
    assert error_code(case, query=query, headers=headers) == "SignatureDoesNotMatch"  # the added parameter is unsigned


def test_a_url_is_not_valid_before_its_time() -> None:
    with pytest.raises(S3Error, match="AccessDenied: Request is not valid yet"):
        read(BY["botocore v4 url"], NOW - timedelta(minutes=16))
