"""Static websites on a real node, configured with boto3."""

import gzip
import json
import random
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from botocore.exceptions import ClientError

from devtools.harness.s3 import S3Client, make_key, post_form, send
from p2pfs import Client
from tests.cluster import buckets
from tests.cluster.http.sites import (
    INDEX,
    Sites,
    sites,  # noqa: F401
)

# ruff: noqa: F811 - fixtures are imported

PAGES = {**INDEX, "ErrorDocument": {"Key": "error.html"}}
REDIRECT = "x-amz-website-redirect-location"


def test_only_an_admin_changes_the_configuration(sites: Sites) -> None:
    rule = {"Condition": {"KeyPrefixEquals": " a&b/"}, "Redirect": {"ReplaceKeyPrefixWith": ""}}
    website = {**PAGES, "RoutingRules": [rule]}
    sites.make("settings", website, "index.html")
    make_key(sites.node.control, "writer", "store")
    writer = buckets.boto(sites.node, "writer")
    with pytest.raises(ClientError, match="AccessDenied"):
        writer.put_bucket_website(Bucket="settings", WebsiteConfiguration=INDEX)
    with pytest.raises(ClientError, match="AccessDenied"):
        writer.delete_bucket_website(Bucket="settings")
    stored = writer.get_bucket_website(Bucket="settings")
    assert stored == website | {"ResponseMetadata": stored["ResponseMetadata"]}
    token = {"Authorization": f"Bearer {sites.node.cli('token', '--role=read').stdout.strip()}"}
    assert json.loads(send(sites.http_port, "GET", "/api/v1/buckets/settings", headers=token).body)["website"] == {
        "index_document": "index.html", "error_document": "error.html", "redirect_to": None, "routing_rules": 1,
    }
    sites.s3.delete_bucket_website(Bucket="settings")
    writer.delete_bucket_website(Bucket="settings")  # there is none
    with pytest.raises(ClientError, match="NoSuchWebsiteConfiguration"):
        sites.s3.get_bucket_website(Bucket="settings")
    assert sites.see("settings", "/index.html") == (404, "NoSuchWebsiteConfiguration")


def test_index_documents_and_folders(sites: Sites) -> None:
    folders = ("dir", "żółw ?#%+", "/other.test", "\\other.test", "a\r\nX-Added: 1")
    sites.make("folders", PAGES, "index.html", "error.html", "both", "both/index.html", "empty/",
               *(f"{it}/index.html" for it in folders))
    assert sites.see("folders", "/") == sites.see("folders", "/?acl&versionId=1&list-type=2") == (200, "index.html")
    assert sites.see("folders", "/both") == (200, "both")
    assert sites.see("folders", "/dir?a=b%20c") == (302, "/dir/?a=b%20c")
    for folder in folders:
        status, location = sites.see("folders", f"/{quote(folder)}")
        assert status == 302 and location[0] == "/" and location[1] not in "/\\"
        assert sites.see("folders", location) == (200, f"{folder}/index.html")
    for target in ("/missing", "/empty/", "/empty", "/../settings/index.html"):
        assert sites.see("folders", target, {"Range": "bytes=0-1", "If-None-Match": "*"}) == (404, "error.html")
    assert sites.see("folders", "/%ff") == (400, "InvalidURI")
    head = sites.get("folders", "/missing", method="HEAD")
    assert (head.status, head.headers["Content-Length"], head.headers["x-amz-error-code"]) == (404, "10", "NoSuchKey")


def test_ranges_conditions_and_stored_headers(sites: Sites) -> None:
    sites.make("files", INDEX)
    large = gzip.compress(random.Random(1).randbytes(3_000_000), 1)
    stored = {"Content-Type": "text/css", "Content-Encoding": "gzip", "Cache-Control": "max-age=5"}
    sites.s3.put_object(Bucket="files", Key="large", Body=large, **{k.replace("-", ""): v for k, v in stored.items()})
    whole = sites.get("files", "/large?response-content-type=text/html&partNumber=9")
    assert whole.body == large and {name: whole.headers[name] for name in stored} == stored
    part = sites.get("files", "/large", {"Range": "bytes=2000000-2000009"})
    assert (part.status, part.body) == (206, large[2_000_000:2_000_010])
    assert sites.see("files", "/large", {"If-None-Match": whole.headers["ETag"]}) == (304, "")
    assert sites.see("files", "/large", {"If-Match": '"other"'}) == (412, "PreconditionFailed")
    assert sites.see("files", "/large", {"Range": "bytes=9000000-"}) == (416, "InvalidRange")
    page = sites.get("files", "/%3Cscript%3E").body
    assert b"<li>Key: &lt;script&gt;</li>" in page and b"<script" not in page
    for method in ("PUT", "POST", "DELETE"):
        assert sites.get("files", "/large", method=method).status == 405


def test_only_what_anyone_may_read_is_served(sites: Sites) -> None:
    s3, denied = sites.s3, (403, "AccessDenied")
    sites.make("private", PAGES, "index.html", "error.html", "dir/index.html", is_public=False)
    assert {sites.see("private", target) for target in ("/", "/missing", "/dir", "/error.html")} == {denied}
    s3.put_object_acl(Bucket="private", Key="error.html", ACL="public-read")
    assert sites.see("private", "/error.html") == denied
    s3.put_bucket_ownership_controls(
        Bucket="private", OwnershipControls={"Rules": [{"ObjectOwnership": "ObjectWriter"}]}
    )
    assert {sites.see("private", target) for target in ("/", "/missing", "/dir")} == {(403, "error.html")}
    s3.put_object_acl(Bucket="private", Key="dir/index.html", ACL="public-read")
    assert sites.see("private", "/dir") == (302, "/dir/")
    s3.put_bucket_acl(Bucket="private", ACL="public-read")
    assert [sites.see("private", target)[0] for target in ("/", "/missing")] == [403, 404]

    sites.publish("private", {"Effect": "Deny", "Condition": {"StringLike": {"aws:Referer": "*other*"}}})
    assert sites.see("private", "/") == (200, "index.html")
    assert sites.see("private", "/", {"Referer": "http://other.test/"}) == denied
    s3.put_public_access_block(Bucket="private", PublicAccessBlockConfiguration={
        "IgnorePublicAcls": True, "RestrictPublicBuckets": True})
    assert sites.see("private", "/") == denied


def test_credentials_are_not_read(sites: Sites) -> None:
    sites.make("signed", INDEX, "secret", is_public=False)
    headers = S3Client([sites.port]).sign(sites.port, "GET", "/secret", headers={"host": "signed.sites.test"})
    assert send(sites.port, "GET", "/secret", headers=headers).status == 403
    sites.publish("signed")
    assert sites.see("signed", "/secret?X-Amz-Signature=0", {"Authorization": "AWS nobody:0"}) == (200, "secret")


def test_encrypted_objects(sites: Sites) -> None:
    sites.make("sealed", PAGES)
    large = random.Random(2).randbytes(2_500_000)
    for key, body in (("large", large), ("error.html", b"sorry")):
        sites.s3.put_object(Bucket="sealed", Key=key, Body=body, ServerSideEncryption="AES256")
    assert sites.get("sealed", "/large").body == large
    assert sites.get("sealed", "/large", {"Range": "bytes=-5"}).body == large[-5:]
    sites.s3.put_object(Bucket="sealed", Key="own", SSECustomerAlgorithm="AES256", SSECustomerKey="k" * 32)
    assert sites.see("sealed", "/own") == (400, "sorry")


def test_host_names(sites: Sites) -> None:
    for bucket in ("www.example.test", "files.example.test", "localhost"):
        sites.make(bucket, INDEX, "index.html")
    for host, status in {
        "www.example.test": 200, "WWW.Example.Test.:8080": 200, "www.example.test.sites.test": 200,
        "localhost.localhost": 200, "files.example.test": 403, "files.example.test.": 403, "localhost": 404,
        "127.0.0.1": 404, "[::1]:80": 404, "sites.test": 404, "www.example.test:80@other.test": 400,
    }.items():
        assert send(sites.port, "GET", "/", headers={"Host": host}).status == status, host
    for cookie, status in {"a=1": 200, "a=1; p2pfs-4880=x": 403, "__Host-p2pfs-door=x": 403}.items():
        assert send(sites.port, "GET", "/", headers={"Host": "www.example.test", "Cookie": cookie}).status == status


def test_routing_rules(sites: Sites) -> None:
    def rule(prefix: str, status: str = "", **redirect: str) -> dict[str, Any]:
        condition = {"KeyPrefixEquals": prefix, **({"HttpErrorCodeReturnedEquals": status} if status else {})}
        return {"Condition": condition, "Redirect": redirect}

    sites.make("rules", {**PAGES, "RoutingRules": [
        rule("app/", "404", ReplaceKeyPrefixWith="#!/"), rule("docs/", ReplaceKeyPrefixWith="papers ż/"),
        rule("docs/b", HostName="never.test"), rule("old", ReplaceKeyWith="gone.html", HttpRedirectCode="307"),
        rule("strip/", ReplaceKeyPrefixWith=""), rule("safe/", Protocol="https"), rule("far/", HostName="b.test/c"),
    ]}, "app/there", "docs/b", "error.html")
    own = "http://rules.sites.test:81"
    for target, expected in {
        "/app/there": (200, "app/there"), "/app/x": (301, f"{own}/#!/x"), "/x": (404, "error.html"),
        "/docs/b?q=1": (301, f"{own}/papers%20%C5%BC/b?q=1"), "/older": (307, f"{own}/gone.html"),
        "/strip//other.test/%0d%0a%3f": (301, f"{own}//other.test/%0D%0A%3F"),
        "/safe/a": (301, "https://rules.sites.test/safe/a"), "/far/a": (301, "http://b.test/c/far/a"),
    }.items():
        assert sites.see("rules", target) == expected
    sites.make("moved", {"RedirectAllRequestsTo": {"HostName": "new.test", "Protocol": "https"}}, is_public=False)
    assert sites.see("moved", "/a%20b?c") == (301, "https://new.test/a%20b?c")


def test_redirects_of_objects(sites: Sites) -> None:
    s3, name = sites.s3, {"Bucket": "links"}
    sites.make("links", INDEX, "plain", is_public=False)
    etag = s3.put_object(**name, Key="put", WebsiteRedirectLocation="https://other.test/?a#b")["ETag"]
    assert sites.see("links", "/put") == (403, "AccessDenied")
    sites.publish("links", {"Action": "s3:PutObject"})
    for headers in ({}, {"If-None-Match": etag}, {"Range": "bytes=5-"}):
        assert sites.see("links", "/put", headers) == (301, "https://other.test/?a#b")
    assert s3.head_object(**name, Key="put")["WebsiteRedirectLocation"] == "https://other.test/?a#b"

    s3.copy_object(**name, Key="copy", CopySource="links/put")
    assert sites.see("links", "/copy") == (200, "")
    s3.copy_object(**name, Key="plain", CopySource="links/plain", WebsiteRedirectLocation="/a")
    assert s3.head_object(**name, Key="plain")["ContentType"] == "text/html"
    upload = {**name, "Key": "parts"}
    upload["UploadId"] = s3.create_multipart_upload(**upload, WebsiteRedirectLocation="/b")["UploadId"]
    part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"]}
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
    assert [sites.see("links", target) for target in ("/plain", "/parts")] == [(301, "/a"), (301, "/b")]

    post_form(sites.s3_port, "/links", {"key": "form", REDIRECT: "/é"})
    send(sites.s3_port, "PUT", f"/links/query?{REDIRECT}=/%C3%A9")
    send(sites.s3_port, "PUT", "/links/header", headers={REDIRECT: "/é".encode().decode("latin-1")})
    assert {sites.see("links", target) for target in ("/form", "/query", "/header")} == {(301, "/%C3%A9")}
    for location in ("javascript:alert(1)", "page.html", "/" * 2049, "/a\r\nX-Added: 1"):
        assert post_form(sites.s3_port, "/links", {"key": "bad", REDIRECT: location}).status == 400


def test_cors(sites: Sites) -> None:
    sites.make("fonts", INDEX, "a")
    sites.s3.put_bucket_cors(Bucket="fonts", CORSConfiguration={"CORSRules": [
        {"AllowedOrigins": ["http://app.test"], "AllowedMethods": ["GET"]}]})
    asking = {"Origin": "http://app.test", "Access-Control-Request-Method": "GET"}
    for method in ("OPTIONS", "GET"):
        response = sites.get("fonts", "/a", asking, method)
        assert (response.status, response.headers["Access-Control-Allow-Origin"]) == (200, "http://app.test")
    assert sites.get("fonts", "/a", asking | {"Origin": "http://other.test"}, "OPTIONS").status == 403


def test_a_backup_keeps_the_site(sites: Sites, tmp_path: Path) -> None:
    sites.make("kept", INDEX)
    sites.s3.put_object(Bucket="kept", Key="index.html", WebsiteRedirectLocation="/a")
    with Client(sites.node.control) as client:
        client.export_buckets(tmp_path / "backup")
        sites.s3.delete_object(Bucket="kept", Key="index.html")
        sites.s3.delete_bucket(Bucket="kept")
        assert sites.see("kept", "/") == (404, "NoSuchBucket")
        client.import_buckets(tmp_path / "backup", "s3://kept")
    assert sites.see("kept", "/") == (301, "/a")
