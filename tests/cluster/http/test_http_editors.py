"""Metadata, tags, policies and CORS rules through the HTTP API, compared with what S3 sees."""

import json
from typing import Any

from p2pfs.gateway.buckets.backend import Backend
from tests.cluster.console.key_site import (  # noqa: F401 - a fixture and a mark
    Site,
    policy,
    pytestmark,
    s3,
    site,
)

# ruff: noqa: F811 - the fixtures are imported


def edit(site: Site, route: str, status: int = 200, **fields: Any) -> Any:
    seen = site.json("GET", route.replace("tags?", "metadata?").removesuffix("?dry_run=true"))
    return site.json("PUT", route, json.dumps({"revision": seen["revision"], **fields}).encode(), status)


def test_metadata_makes_a_version_and_tags_do_not(site: Site, s3: Any) -> None:
    site.json("POST", "buckets", b'{"name": "meta", "versioning": true}', 201)
    s3.put_object(Bucket="meta", Key="a", Body=b"a", ACL="public-read", ServerSideEncryption="AES256")
    metadata, tags = "metadata?path=s3://meta/a", "tags?path=s3://meta/a"
    outdated = edit(site, tags, tags={"k": "ü"})["revision"]
    for _ in range(2):
        saved = edit(site, metadata, headers={"content-type": "a/b", "X-Amz-Meta-Place": "Łódź"})
    assert saved["headers"] == {"Content-Type": "a/b", "x-amz-meta-place": "Łódź"}
    edit(site, tags, 412, tags={}, revision=outdated)
    edit(site, metadata, 412, headers={}, revision=outdated)
    for bad in ({"": "v"}, {"k": "v" * 257}, {"k": "\udc80"}, dict.fromkeys("abcdefghijk", "")):
        edit(site, tags, 400, tags=bad)
    for bad in (
        {"x-amz-acl": "private"}, {"Expires": "a\r\nb"}, {"x-amz-meta-a b": ""}, {"x-amz-meta-a": "v" * 2048},
        {"Expires": "1", "expires": "2"}, {"Expires": "\udc80"}, {"x-amz-website-redirect-location": "x"},
    ):
        edit(site, metadata, 400, headers=bad)
    got = s3.get_object(Bucket="meta", Key="a")
    assert (got["ContentType"], got["ServerSideEncryption"], got["Body"].read()) == ("a/b", "AES256", b"a")
    assert s3.get_object_tagging(Bucket="meta", Key="a")["TagSet"] == [{"Key": "k", "Value": "ü"}]
    assert [it.acl for it in Backend(site.client).history("meta", "a")] == ["public-read"] * 2


def test_a_key_edits_only_what_s3_lets_it(site: Site, s3: Any) -> None:
    bucket = site.bucket("rights", policy=policy(
        "rights", ("Deny", "GetObjectTagging", "/hidden", {}), ("Deny", "GetObject", "/secret", {}),
        ("Deny", "PutObjectTagging", "/*", {"StringEquals": {"s3:RequestObjectTag/k": "no"}}),
    ))
    for name in ("a", "hidden", "secret", "public"):
        s3.put_object(Bucket="rights", Key=name, Body=b"a", ACL="public-read" if name == "public" else "private")
    store, backup = site.key("store"), site.key("backup")
    assert json.loads(store("GET", "metadata", path=f"{bucket}hidden").body)["tags"] is None
    assert store("GET", "metadata", path=f"{bucket}secret").status == 403
    for key, name, fields, status in (
        (backup, "a", {"headers": {}}, 403), (backup, "a", {"tags": {"k": "yes"}}, 403),
        (store, "public", {"headers": {}}, 403), (store, "a", {"tags": {"k": "no"}}, 403),
        (store, "a", {"tags": {"k": "yes"}}, 200), (store, "a", {"headers": {"Expires": "0"}}, 200),
    ):
        body = {"revision": json.loads(key("GET", "metadata", path=bucket + name).body)["revision"], **fields}
        assert key("PUT", "tags" if "tags" in fields else "metadata", body, path=bucket + name).status == status, fields
    assert store("POST", "buckets", {"name": "versioned", "versioning": True}).status == 403
    for kind in ("policy", "cors"):
        assert store("PUT", f"buckets/rights/{kind}", {"text": "", "revision": ""}).status == 403


def test_a_policy_is_validated_warned_of_and_not_overwritten(site: Site, s3: Any) -> None:
    site.bucket("ruled")
    route, public = "buckets/ruled/policy", policy("ruled", ("Allow", "PutObject", "/in/*", {}))
    assert "s3:PutObject on ruled/in/*" in edit(site, f"{route}?dry_run=true", text=public)["lost"][0]
    seen = site.json("GET", route)
    for bad in ("{", "[]", "\udc80", public.replace("ruled", "another")):
        edit(site, route, 400, text=bad)
    private = public.replace("Allow", "Deny")
    assert edit(site, route, text=private, revision=seen["revision"])["lost"] == []
    edit(site, route, 412, **seen)
    s3.put_public_access_block(Bucket="ruled", PublicAccessBlockConfiguration={"BlockPublicPolicy": True})
    edit(site, route, 409, text=public)
    assert s3.get_bucket_policy(Bucket="ruled")["Policy"] == private
    assert edit(site, route, text=" ")["bucket"]["policy"] is None


def test_cors_rules_are_the_json_of_s3api(site: Site, s3: Any) -> None:
    site.bucket("shared")
    route = "buckets/shared/cors"
    rule = {"ID": "<a>", "AllowedOrigins": ["*"], "AllowedMethods": ["GET"], "AllowedHeaders": ["x-*"],
            "ExposeHeaders": ["ETag"], "MaxAgeSeconds": 5}
    seen = site.json("GET", route)
    assert "any website" in edit(site, route, text=json.dumps({"CORSRules": [rule]}))["lost"][0]
    for bad in ({"AllowedMethods": ["PATCH"]}, {"AllowedOrigins": "*"}, {"Typo": 1}, {"ID": "\0"}):
        edit(site, route, 400, text=json.dumps({"CORSRules": [rule | bad]}))
    edit(site, route, 412, **seen)
    assert s3.get_bucket_cors(Bucket="shared")["CORSRules"] == [rule]
    assert json.loads(site.json("GET", route)["text"]) == {"CORSRules": [rule]}
    assert edit(site, route, text="")["bucket"]["cors_rules"] == 0
