"""Renaming and moving through the HTTP API, on a real node."""

import json
import os
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.webhook import rules_document
from p2pfs import errors
from p2pfs.buckets.mirror_write_guard import claim_key
from p2pfs.buckets.rows import Object
from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.files.move import FILES_PER_REQUEST
from p2pfs.pins.gateway_verbs import REPIN, RepinRequest
from p2pfs.s3_formats.access.public_access import public_policy
from tests.cluster import buckets
from tests.cluster.console.key_site import (  # noqa: F401 - a fixture and a mark
    Site,
    policy,
    pytestmark,
    s3,
    site,
)
from tests.cluster.http.files_client import tar_of, top  # noqa: F401 - a fixture

# ruff: noqa: F811 - the fixtures are imported


@pytest.fixture
def files(site: Site) -> Site:
    return site


def reasons(moved: dict[str, Any]) -> str:
    return "; ".join(it["reason"] for it in moved["skipped"])


def test_files_and_folders_move_and_nothing_is_overwritten(site: Site, top: str) -> None:
    for name in ("a", "b", "d/a", "d/e/f"):
        site.put(top + name, name.encode())
    assert "already exists" in reasons(site.post("move", f"{top}a", to=top, name="b"))
    assert "there already" in reasons(site.post("move", f"{top}a", to=top))
    assert "another selected" in reasons(site.post("move?dry_run=true", f"{top}a", f"{top}d/a", to=f"{top}x/"))
    assert "into itself" in site.post("move", f"{top}d/", to=f"{top}d/e/", status=409)["message"]
    assert site.listed(top) == ["a", "b", "d"]
    moved = site.post("move", f"{top}a", f"{top}b", to=f"{top}d/")
    assert (moved["files"], [it["path"] for it in moved["skipped"]]) == (1, [f"{top}a"])
    assert not site.post("move", f"{top}d/", to=f"{top}new/", name="ü ?")["skipped"]
    assert site.post("move", f"{top}d/", to=f"{top}new/", name="ü ?")["files"] == 0
    assert site.listed(top) == ["a", "new"]
    assert [site.get("content", f"{top}new/ü ?/{it}").body for it in ("a", "b", "e/f")] == [b"d/a", b"b", b"d/e/f"]


def test_what_cannot_move_is_refused(site: Site) -> None:
    bucket, cid = site.bucket("refusing"), site.put("loose", b"x")["cid"]
    site.put("tree/", tar_of({"a": b"a"}))
    site.put(f"{bucket}a/a/a/x", b"x")
    for path, to in (("loose", bucket), (f"{bucket}a/", ""), (bucket, bucket), (f"ipfs://{cid}", "")):
        site.post("move", path, to=to, status=409)
    for to, name in (("x", None), ("s3://", None), ("", ""), ("", ".."), ("", "a/b")):
        site.post("move", "loose", to=to, name=name, status=400)
    site.post("move", f"{bucket}a/", to="s3://missing/", status=404)
    site.post("move", f"{bucket}a/", to=bucket, name="\udc80", status=400)
    assert site.post("move", f"{bucket}a/", to=bucket, name="n" * 1024)["skipped"]
    assert "control character" in reasons(site.post("move", "loose", to="", name="a\nb"))
    assert "stored directory" in reasons(site.post("move", "loose", to="tree/"))
    assert "only within" in reasons(site.post("move", "tree/a", to=""))
    assert "being moved" in reasons(site.post("move", f"{bucket}a/a/", to=bucket))
    with pytest.raises(errors.Refused, match="another version"):
        site.client.transport.call(REPIN, RepinRequest("tree", "admin", changes=[("a", None)], base=CID.parse(cid)))
    assert site.post("move", "tree/", to="", name="wood")["files"] == 1 and site.listed("wood/") == ["a"]


def test_a_pin_keeps_its_versions_also_after_an_interruption(site: Site) -> None:
    def versions(name: str) -> list[tuple[str, float]]:
        return [(it["cid"], it["modified"]) for it in site.rows(name, "history") if not it["removed"]]

    for content in (b"1", b"2", b"3"):
        site.put("draft", content)
    before = versions("draft")
    site.post("move", "draft", to="", name="final")
    assert (versions("draft"), versions("final")) == ([], before)
    site.post("recover", "draft")  # as if the rename had ended before its last removal
    assert site.post("move", "draft", to="", name="final")["files"] == 1
    assert (versions("draft"), versions("final")) == ([], before)


def test_a_pin_does_not_replace_its_twin_of_the_same_second(site: Site) -> None:
    for number in range(20):
        kept, weak = f"kept{number}", f"weak{number}"
        site.json("PUT", f"files/{kept}?replicas=3", b"twin", 201)
        site.json("PUT", f"files/{weak}?replicas=1", b"twin", 201)
        if len({site.rows(it, "history")[0]["modified"] for it in (kept, weak)}) == 1:
            break
    assert "already exists" in reasons(site.post("move", weak, to="", name=kept))


def test_a_large_folder_moves_in_pages_within_a_full_bucket(site: Site) -> None:
    number = FILES_PER_REQUEST + 5
    bucket = site.bucket("paged", quota=number)
    site.put(f"{bucket}a/", tar_of({str(it): b"x" for it in range(number)}))
    first = site.post("move", f"{bucket}a/", to=bucket, name="b")
    last = site.post("move", f"{bucket}a/", to=bucket, name="b", after=first["next"])
    assert (last["files"], last["next"], site.listed(bucket)) == (5, None, ["b"])
    assert len(site.listed(f"{bucket}b/")) == number


def test_a_full_or_mirrored_bucket_changes_neither_side(site: Site) -> None:
    source, small, other = site.bucket("staying"), site.bucket("small", quota=1), site.bucket("other")
    site.put(f"{source}a", b"content")
    site.post("move", f"{source}a", to=small, status=507)
    for mirrored in ("staying", "other"):
        buckets.change(site.node, (claim_key(mirrored), {"mirror": "m"}))
        assert site.post("move", f"{source}a", to=other, status=403)["error"] == "READONLY"
        buckets.change(site.node, (claim_key(mirrored), None))
    assert [site.listed(it) for it in (source, small, other)] == [["a"], [], []]


def test_what_moves_along_and_what_stays(site: Site, s3: Any) -> None:
    source = site.bucket("held", versioning="Enabled", lock={"is_on": True})
    target = site.bucket("open", versioning="Enabled", lock={"is_on": True, "mode": "GOVERNANCE", "days": 1},
                         policy=public_policy("open"))
    put = s3.put_object(Bucket="held", Key="d/", Body=b"a", ContentType="a/b", Metadata={"m": "1"}, Tagging="t=2",
                        ACL="public-read", ObjectLockLegalHoldStatus="ON")
    for name in ("held", "open"):
        site.s3()("PUT", f"/{name}", rules_document("main"), {"notification": ""})
    lost = " ".join(site.post("move", f"{source}d/", to=target)["lost"])
    assert all(it in lost for it in ("versions stay", "ACLs", "will be locked", "anyone"))
    new = Backend(site.client).object("open", "d/")
    assert (new.headers, new.meta, new.tags, new.acl) == ({"Content-Type": "a/b"}, {"m": "1"}, {"t": "2"}, "")
    assert set(new.lock) == {"mode", "until"} and buckets.read(s3, "held", "d/", VersionId=put["VersionId"]) == b"a"
    for name, event in (("held", "DeleteMarkerCreated"), ("open", "ObjectCreated:Copy")):
        assert site.receiver.wait(name, 1)[0]["Records"][0]["eventName"].endswith(event)


@pytest.mark.parametrize(("name", "rule", "when"), [
    ("aging", {"expire_days": 30}, "in 30 days"), ("dated", {"expire_at": 1}, "within a day"),
    ("disabled", {"expire_days": 1, "is_enabled": False}, None), ("aborting", {"abort_days": 1}, None),
])
def test_whoever_moves_is_told_of_an_expiry(site: Site, name: str, rule: dict[str, Any], when: str | None) -> None:
    bucket = site.bucket(name, lifecycle=[{"id": "1", "prefix": "tmp/", "is_enabled": True} | rule],
                         policy=policy(name, ("Deny", "GetLifecycleConfiguration", "", {})))
    site.put(f"{bucket}a", b"a")
    plan = site.key("store")("POST", "move", {"paths": [f"{bucket}a"], "to": f"{bucket}tmp/"}, dry_run="true")
    assert [it.endswith(f"delete moved objects {when}.") for it in json.loads(plan.body)["lost"]] == [True] * bool(when)


def test_a_move_encrypts_and_never_decrypts(site: Site, s3: Any) -> None:
    plain, sealed = site.bucket("plain"), site.bucket("sealed", encryption={"sse": "aws:kms"})
    content, parted = os.urandom(100_000), {"Bucket": "plain", "Key": "d/parted"}
    site.put(f"{plain}d/whole", content)
    parted["UploadId"] = s3.create_multipart_upload(**parted, ServerSideEncryption="AES256")["UploadId"]
    etag = s3.upload_part(**parted, PartNumber=1, Body=content)["ETag"]
    s3.complete_multipart_upload(**parted, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    cid = site.put("ciphertext", b"x")["cid"]
    Backend(site.client).put("plain", Object("d/own", 0, 1, 0, cid, 1, 1, encryption={"salt": "00", "size": 1}), None)
    assert "SSE-C" in reasons(site.post("move", f"{plain}d/", to=sealed))
    assert site.post("move", f"{sealed}d/", to=plain)["files"] == 2
    for key in ("d/whole", "d/parted"):
        got = s3.get_object(Bucket="plain", Key=key)
        assert (got["ServerSideEncryption"], got["Body"].read()) == ("aws:kms", content)


@pytest.mark.parametrize("denied", ["GetObject", "GetObjectTagging", "DeleteObject", "PutObject", "PutObjectTagging"])
def test_a_key_needs_each_right_of_copying_and_deleting(site: Site, denied: str) -> None:
    name, key = denied.lower(), site.key("store")
    bucket = site.bucket(name, policy=policy(name, ("Deny", denied, "/to/a" if "Put" in denied else "/a", {})))
    for file, status in (("a", 403), ("b", 200)):
        site.put(bucket + file, b"x")
        Backend(site.client).update_metadata(name, file, "", lambda it: it.replace(tags={"t": "1"}))
        assert key("POST", "move", {"paths": [bucket + file], "to": f"{bucket}to/"}).status == status
    assert (site.listed(bucket), site.listed(f"{bucket}to/")) == (["a", "to"], ["b"])


def test_a_key_moves_only_within_its_limits(site: Site) -> None:
    bucket, key = site.bucket("limits"), site.key("store", buckets=["limits"], prefix="in/")
    site.put(f"{bucket}in/a", b"a")
    site.put("pinned", b"a")
    assert key("POST", "move", {"paths": ["pinned"], "to": "x/"}).status == 403
    inner = f"{bucket}in/x/"
    for caller, to, status in (
        (site.key("backup"), inner, 403), (site.key("restic"), inner, 403), (key, bucket, 403),
        (key, f"{site.bucket('beyond')}in/", 403), (key, inner, 200),
    ):
        assert caller("POST", "move", {"paths": [f"{bucket}in/a"], "to": to}).status == status


def test_moved_content_keeps_its_stripes(tmp_path: Path) -> None:
    with buckets.serving(tmp_path, 3, gateway__listen="127.0.0.1:0") as cluster:
        api, other, content = Site(cluster[0]), Site(cluster[1]), os.urandom(5_000_000)
        with NodeClient(str(cluster[0].control)) as api.client:
            coded, copied, backend = api.bucket("coded"), api.bucket("copied"), Backend(api.client)
            api.client.bucket_parity("coded", "2+1")
            api.put(f"{coded}a", content)
            api.json("PUT", "files/pin?parity=2%2B1", content[::-1], 201)
            of_object, of_pin = backend.object("coded", "a").coding, api.json("GET", "stat/pin")["coding"]
            other.post("move", f"{coded}a", to=coded, name="b")
            api.post("move", "pin", to="moved/")
            assert of_object and backend.object("coded", "b").coding == of_object
            assert of_pin and api.json("GET", "stat/moved/pin")["coding"] == of_pin
            assert not other.post("move", f"{coded}b", to=copied)["lost"]
            assert "fewer losses" in other.post("move?dry_run=true", f"{copied}b", to=coded)["lost"][0]
            assert backend.object("copied", "b").replicas == 3 and api.get("content", f"{copied}b").body == content
