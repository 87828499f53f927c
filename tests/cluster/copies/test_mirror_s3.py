"""Tests mirrors of S3 servers, with p2pfs behind a faulty proxy as the source."""

import base64
import hashlib
import json
import random
import re
import uuid
import zlib

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.cluster import free_port, wait_until
from devtools.harness.mirror import NAME, VERSIONING, Site
from devtools.harness.s3_source import Throttling, answer, chunked, follow_s3, with_headers
from p2pfs import errors
from tests.cluster.copies.s3_sites import DENIED, HOLD, LOCKING, failures, mirror, source

__all__ = ["mirror", "source"]
LARGE = random.Random(1).randbytes((5 << 20) + 7)
TAGGING = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"


def put_parts(site: Site, path: str, *parts: bytes, **headers: str) -> None:
    upload = re.search(b"<UploadId>(.*?)<", site.do("POST", path, query="uploads", **headers))[1].decode()
    listed = ""
    for number, part in enumerate(parts, 1):
        etag = site.s3("PUT", path, part, {"uploadId": upload, "partNumber": str(number)}).headers["ETag"]
        listed += f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
    site.do("POST", path, f"<CompleteMultipartUpload>{listed}</CompleteMultipartUpload>".encode(), f"uploadId={upload}")


def test_history_follows_the_source_and_nothing_travels_twice(source: Site, mirror: Site) -> None:
    source.do("PUT", "/docs/a", b"null", x_amz_meta_owner="me", content_type="text/x")
    source.do("PUT", "/docs", VERSIONING, "versioning")
    source.do("PUT", "/docs", LOCKING, "object-lock")
    source.do("PUT", "/docs/d/../x y+ü%/", b"", x_amz_acl="public-read")
    source.do("POST", "/docs/unfinished", query="uploads")
    put_parts(source, "/docs/parts", LARGE, b"end")
    follow_s3(mirror, source.url, source.access)
    assert (received := mirror.sync()) == len(LARGE) + 7
    assert mirror.do("GET", "/docs/parts", query="partNumber=2") == b"end"
    state = mirror.client.mirrors()[0]
    assert not state.retained
    assert [it.partition("(1): ")[2] for it in state.omitted] == ["s3://docs/d/../x y+ü%/", "s3://docs unfinished"]

    source.do("PUT", "/docs/a", b"2")
    marker = source.s3("DELETE", "/docs/parts").headers["x-amz-version-id"]
    source.s3("PUT", "/docs/a", TAGGING, {"tagging": "", "versionId": "null"})
    source.s3("PUT", "/docs/a", HOLD, {"legal-hold": "", "versionId": "null"})
    assert mirror.sync() == received + 1
    assert mirror.versions("docs") == source.versions("docs")
    headers = mirror.s3("HEAD", "/docs/a", query={"versionId": "null"}).headers
    names = "content-type", "x-amz-meta-owner", "x-amz-tagging-count", "x-amz-object-lock-legal-hold"
    assert [headers[it] for it in names] == ["text/x", "me", "1", "ON"]

    source.do("DELETE", "/docs/parts", query=f"versionId={marker}")
    assert mirror.sync() == received + 1
    assert mirror.versions("docs") == source.versions("docs")


@pytest.mark.parametrize("mirror", [
    {"storage__chunker": "fastcdc-1MiB"},
    pytest.param({"size": 3, "cluster__parity": "2+1"}, marks=pytest.mark.trouble),
], indirect=True)
def test_sizes_and_encryption(source: Site, mirror: Site) -> None:
    sizes = 0, 100, 65536, 300_000, 1 << 20, len(LARGE)
    for size in sizes:
        source.do("PUT", f"/docs/plain{size}", LARGE[:size])
        source.do("PUT", f"/docs/sse{size}", (b"secret!" * size)[:size], x_amz_server_side_encryption="AES256")
    put_parts(source, "/docs/parts", LARGE, b"secret!", x_amz_server_side_encryption="aws:kms")
    source.do("PUT", "/vault")
    source.do("PUT", "/vault/earlier", b"secret!")
    source.faults["/vault.encryption"] = answer(200, (
        "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>aws:kms"
        "</SSEAlgorithm><KMSMasterKeyID>theirs</KMSMasterKeyID></ApplyServerSideEncryptionByDefault></Rule>"
        "</ServerSideEncryptionConfiguration>"
    ))
    follow_s3(mirror, source.url, source.access)
    assert mirror.sync() == 2 * sum(sizes) + len(LARGE) + 14
    assert "s3://vault (theirs)" in str(mirror.client.mirrors()[0].omitted)
    for bucket in ("docs", "vault"):
        assert mirror.versions(bucket) == source.versions(bucket)
    blocks = [it.read() for it in block_copies(mirror.node.data_dir)]
    assert blocks and not any(b"secret!" in it for it in blocks)
    assert mirror.s3("HEAD", "/vault/earlier").headers["x-amz-server-side-encryption"] == "aws:kms"


def test_bad_objects_are_named_and_hold_up_no_other(source: Site, mirror: Site) -> None:
    source.do("PUT", "/docs/rotten", b"old")
    follow_s3(mirror, source.url, source.access)
    for key in ("rotten", "moved", "tagged", "cut"):
        source.do("PUT", f"/docs/{key}", b"content")
    put_parts(source, "/docs/rotten-parts", LARGE, b"end")
    put_parts(source, "/docs/rotten-sse", LARGE, b"end", x_amz_server_side_encryption="AES256")
    sse_c = {"algorithm": "AES256", "key": base64.b64encode(bytes(32)).decode(),
             "key_md5": base64.b64encode(hashlib.md5(bytes(32)).digest()).decode()}
    source.do("PUT", "/docs/ssec", b"x", **{f"x_amz_server_side_encryption_customer_{k}": sse_c[k] for k in sse_c})
    source.faults |= {
        "GET /docs/rotten[^?]*$": lambda it: it._replace(body=it.body[:-1] + b"?"), "tagged.tagging": DENIED,
        "/moved": answer(307, "", Location=f"{source.url}/docs/cut"), "/cut$": lambda it: it._replace(body=it.body[:3]),
    }
    expected = {"rotten": "ETag", "rotten-parts": "ETag", "moved": "redirect", "tagged": "Denied", "ssec": "SSE-C"}
    expected["rotten-sse"] = "ETag"
    found = failures(mirror)
    assert len(found) == len(expected) and all(word in found[f"docs/{key}"] for key, word in expected.items()), found
    assert [mirror.do("GET", f"/docs/{it}") for it in ("cut", "rotten")] == [b"content", b"old"]
    source.faults.clear()
    source.do("DELETE", "/docs/ssec")
    assert not failures(mirror)
    assert mirror.versions("docs") == source.versions("docs")


@pytest.mark.trouble
def test_only_a_deletion_counts_as_one(source: Site, mirror: Site) -> None:
    source.do("PUT", "/docs/a", b"a")
    source.do("PUT", "/other")
    follow_s3(mirror, source.url, source.access)
    for number, (pattern, fault, failed) in enumerate([
        ("/docs.policy", DENIED, ["docs"]), ("/docs.prefix", DENIED, ["docs/"]), ("/docs/a", DENIED, ["docs/a"]),
        ("/docs.prefix", answer(200, "<html/>"), ["docs/"]), ("/docs.prefix=&", answer(200, "<ListBucketResult/>"), []),
        ("GET /$", lambda it: it._replace(body=it.body.replace(b"docs", b"DO S")), ["DO S", "docs"]),
    ]):
        source.faults[pattern] = fault
        source.do("PUT", f"/other/{number}")
        assert sorted(failures(mirror)) == failed
        assert not mirror.client.mirrors()[0].retained and len(mirror.versions("other")) == number + 1
        source.faults.clear()
        assert not failures(mirror)
    for path in ("/docs/a", "/docs", "/other/3"):
        source.do("DELETE", path)
    assert not failures(mirror)
    assert mirror.versions("other") == source.versions("other") and mirror.s3("HEAD", "/docs").status == 404


def test_plain_rounds_follow_a_selection_and_verify_repairs(source: Site, mirror: Site) -> None:
    for key in ("in/a", "out"):
        source.do("PUT", f"/docs/{key}", LARGE)
    follow_s3(mirror, source.url, source.access, only=["s3://docs/in/", "s3://docs/in/a"], interval_s=0.1)
    source.do("PUT", "/docs/in/b")
    wait_until(lambda: mirror.client.mirrors()[0].objects == 2, 30, "the next round")
    max(mirror.node.data_dir.glob("blocks/???/*"), key=lambda it: it.stat().st_size).unlink()
    assert mirror.client.verify_mirror(NAME).mirror.repaired == 1
    assert mirror.versions("docs") == source.versions("docs")[:2]


def test_a_key_that_the_listing_of_versions_skips_is_copied(source: Site, mirror: Site) -> None:
    source.do("PUT", "/docs", VERSIONING, "versioning")
    for content in (b"1", b"2"):
        source.do("PUT", "/docs/a", content)
    source.faults["prefix=&.*versions"] = answer(200, "<ListVersionsResult/>")
    follow_s3(mirror, source.url, source.access)
    assert mirror.versions("docs") == source.versions("docs")


def test_an_object_that_no_listing_shows_any_more_is_not_deleted(source: Site, mirror: Site) -> None:
    source.do("PUT", "/docs/a/b", b"hidden")
    follow_s3(mirror, source.url, source.access)
    source.faults["/docs.prefix"] = answer(200, "<ListBucketResult/>")  # as MinIO does once there is an object `a`
    assert "does not list" in failures(mirror)["docs/a/b"]
    source.faults["HEAD"] = DENIED
    assert "403" in failures(mirror)["docs/a/b"]
    assert mirror.do("GET", "/docs/a/b") == b"hidden"
    source.faults.clear()
    source.do("DELETE", "/docs/a/b")
    assert not failures(mirror) and not mirror.versions("docs")


@pytest.mark.parametrize("buckets", [answer(200, "<ListAllMyBucketsResult/>"), DENIED])
def test_a_named_bucket_need_not_be_listed(source: Site, mirror: Site, buckets) -> None:
    source.do("PUT", "/docs/in/a", b"a")
    source.faults |= {"GET /$": buckets, "/docs.*prefix=&": DENIED}
    if buckets is DENIED:
        with pytest.raises(errors.Refused, match="name them as s3://BUCKET"):
            follow_s3(mirror, source.url, source.access)
        with pytest.raises(errors.Refused, match=r"s3://docs.*AccessDenied"):
            follow_s3(mirror, source.url, source.access, only=["s3://docs"])
    follow_s3(mirror, source.url, source.access, only=["s3://docs/in/", "s3://typo"])
    assert not failures(mirror) and mirror.do("GET", "/docs/in/a") == b"a"
    state = mirror.client.mirrors()[0]
    assert not state.retained and state.omitted[0].endswith("(1): s3://typo")
    source.faults["/docs"] = DENIED
    assert list(failures(mirror)) == ["docs"] and mirror.do("GET", "/docs/in/a") == b"a"


def test_checksums_are_verified_where_the_etag_is_no_md5(source: Site, mirror: Site) -> None:
    def crc32(data: bytes) -> str:
        return base64.b64encode(zlib.crc32(data).to_bytes(4)).decode()

    source.do("PUT", "/docs/kms", b"kms", x_amz_server_side_encryption="aws:kms", x_amz_checksum_crc32=crc32(b"kms"))
    for key in ("composite", "full"):
        put_parts(source, f"/docs/{key}", LARGE, b"end", x_amz_server_side_encryption="aws:kms")
    of_parts = crc32(base64.b64decode(crc32(LARGE)) + base64.b64decode(crc32(b"end")))
    source.faults |= {
        "/composite$": with_headers(x_amz_checksum_crc32=f"{of_parts}-2"),
        "/full$": with_headers(x_amz_checksum_crc32=crc32(LARGE + b"end"), x_amz_checksum_type="FULL_OBJECT"),
        (damaged := "GET /docs/[a-z]+$"): lambda it: it._replace(body=it.body[:-1] + b"?"),
    }
    follow_s3(mirror, source.url, source.access)
    found = failures(mirror)
    assert len(found) == 3 and all("CRC32" in it for it in found.values()) and not mirror.versions("docs")
    del source.faults[damaged]
    assert not failures(mirror) and mirror.versions("docs") == source.versions("docs")


def test_responses_need_no_length(source: Site, mirror: Site) -> None:
    for key in ("chunked", "cut", "longer", "restarted"):
        source.do("PUT", f"/docs/{key}", b"content", x_amz_server_side_encryption="aws:kms")  # so there is no MD5
    source.do("PUT", "/docs/empty")
    put_parts(source, "/docs/parts", LARGE, b"end")
    source.faults |= {
        "GET /docs/cut$": lambda it: it._replace(body=it.body[:3]),
        "GET /docs/longer$": lambda it: it._replace(body=it.body + b"!"),
        "GET /docs/restarted$": lambda it: with_headers(content_range=None)(it._replace(status=200, body=b"con")),
        "GET ": chunked, "HEAD ": with_headers(content_length=None),
    }
    follow_s3(mirror, source.url, source.access)
    found = failures(mirror)
    assert len(found) == 2 and "more than" in found["docs/longer"] and "Range" in found["docs/restarted"], found
    assert mirror.versions("docs") == [it for it in source.versions("docs") if f"docs/{it[0]}" not in found]
    assert mirror.do("GET", "/docs/parts", query="partNumber=2") == b"end"


@pytest.mark.trouble
def test_a_source_that_throttles_is_copied_whole(source: Site, mirror: Site) -> None:
    for number in range(60):
        source.do("PUT", f"/docs/{number}", b"content")
    source.faults[""] = throttling = Throttling(30)
    follow_s3(mirror, source.url, source.access)
    assert not failures(mirror) and not mirror.client.mirrors()[0].omitted
    assert mirror.versions("docs") == source.versions("docs")
    assert 0 < throttling.refused < 120


def test_keys_that_minio_counts_and_does_not_list_are_a_failure(source: Site, mirror: Site) -> None:
    def count(objects: int, size: int) -> None:
        buckets = [{"name": "docs", "objects": objects, "size": size}]
        source.faults["accountinfo"] = answer(200, json.dumps({"Buckets": buckets}))

    def omitted() -> str:
        assert not failures(mirror)
        return "".join(mirror.client.mirrors()[0].omitted)

    source.do("PUT", "/docs/a", b"a")
    source.faults[""] = with_headers(server="nginx", x_amz_id_2="5e" * 32)
    count(2, 5)
    follow_s3(mirror, source.url, source.access, interval_s=0.1)
    with pytest.raises(errors.Refused, match="--incomplete"):
        mirror.client.promote_mirror(NAME)
    assert "counts 2 keys, but lists 1" in failures(mirror)["docs/"]
    for outdated in ((0, 0), (1, 4)):
        count(*outdated)
        assert "MinIO may hide" in omitted()
        with pytest.raises(errors.Refused, match=r"MinIO may hide.*--incomplete"):
            mirror.client.promote_mirror(NAME, force=True)
    source.faults["accountinfo"] = DENIED
    assert "AccessDenied" in omitted()
    with pytest.raises(errors.Refused, match="--incomplete"):
        mirror.client.promote_mirror(NAME)
    count(1, 1)
    assert not omitted()
    count(2, 5)
    wait_until(lambda: mirror.client.mirrors()[0].failed, 30, "rounds that nobody has asked for notice it")


def test_add_refuses_a_source_that_does_not_work(source: Site, mirror: Site) -> None:
    for url, access, words in (
        (source.url, "nobody", "InvalidAccessKeyId"), (f"{source.url}/docs", source.access, "HOST"),
        (f"http://127.0.0.1:{free_port()}", source.access, "does not answer"),
    ):
        with pytest.raises(errors.P2pfsError, match=words):
            follow_s3(mirror, url, access)
    assert not mirror.client.mirrors()


def test_foreign_version_ids_work_everywhere(source: Site, mirror: Site, tmp_path) -> None:
    ids = [str(uuid.UUID(int=it)) for it in (3, 9, 1, 5)]
    listed = ""
    for id in ids:
        etag = hashlib.md5(id.encode()).hexdigest()
        source.faults[f"{id}$"] = answer(200, id, ETag=etag, Server="MinIO")
        listed += (f"<Version><Key>a</Key><VersionId>{id}</VersionId><ETag>{etag}</ETag><Size>36</Size>"
                   "<LastModified>2020-01-01T00:00:00Z</LastModified></Version>")
    source.faults["&versions"] = answer(200, f"<ListVersionsResult>{listed}</ListVersionsResult>")
    source.do("PUT", "/docs", VERSIONING, "versioning")
    follow_s3(mirror, source.url, source.access)
    versions = mirror.versions("docs")
    assert [(it[1], it[-1]) for it in versions] == [(it, hashlib.sha256(it.encode()).hexdigest()) for it in ids]
    mirror.client.restore_from_mirror(NAME, "s3://docs", "s3://saved")
    assert mirror.versions("saved") == versions
    mirror.client.promote_mirror(NAME, incomplete=True)  # this MinIO has no count
    mirror.node.cli("s3", "export", str(tmp_path / "backup"))
    source.node.cli("s3", "import", str(tmp_path / "backup"), "s3://saved")
    assert source.versions("saved") == versions

    def listed_after(id: str) -> list[str]:
        page = mirror.s3("GET", "/docs", query={"versions": "", "key-marker": "a", "version-id-marker": id})
        return re.findall("<VersionId>(.*?)<", page.body.decode())

    assert listed_after(ids[1]) == ids[2:]
    copied = mirror.s3("PUT", "/saved/b", headers={"x-amz-copy-source": f"/docs/a?versionId={ids[2]}"}).headers
    assert copied["x-amz-copy-source-version-id"] == ids[2] and len(copied["x-amz-version-id"]) == 16
    mirror.do("PUT", "/docs", LOCKING, "object-lock")
    for name, body in (("tagging", TAGGING), ("legal-hold", HOLD)):
        assert mirror.s3("PUT", "/docs/a", body, {name: "", "versionId": ids[2]}).status == 200
    mirror.do("DELETE", "/docs/a", query=f"versionId={ids[0]}")
    batch = "".join(f"<Object><Key>a</Key><VersionId>{it}</VersionId></Object>" for it in ids[1:])
    assert mirror.do("POST", "/docs", f"<Delete>{batch}</Delete>".encode(), "delete").count(b"<Deleted>") == 2
    assert listed_after(ids[1]) == [mirror.s3("HEAD", "/docs/a").headers["x-amz-version-id"]] == [ids[2]]


@pytest.mark.parametrize("mirror", [{"storage__max_size": "4MiB"}], indirect=True)
def test_an_object_that_can_never_fit_stops_no_other(source: Site, mirror: Site) -> None:
    source.do("PUT", "/docs/large", LARGE)
    source.do("PUT", "/docs/small", b"small")
    follow_s3(mirror, source.url, source.access)
    assert failures(mirror) == {"docs/large": "it has 5.00 MiB, and this cluster can hold 4.00 MiB in all"}
    assert mirror.do("GET", "/docs/small") == b"small"
