"""Tests the routes that present pins, stored directories and buckets as one tree, on a real node."""

import hashlib
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlencode

import pytest

from devtools.harness.cluster import Cluster
from p2pfs import Client
from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.pins.gateway_verbs import FILES_STAMP
from tests.cluster.http.api_client import MIB
from tests.cluster.http.files_client import (
    Files,
    files,  # noqa: F401
    tar_of,
    top,  # noqa: F401
    unpacked,
)
from tests.cluster.http.http_client import HttpResponse, http_request

# ruff: noqa: F811 - fixtures are imported


def test_every_kind_of_folder_is_listed_and_downloaded_alike(files: Files, top: str) -> None:
    large = bytes(range(256)) * 9000
    for name, data in {"a.html": b"<html>", "sub/Räume 1": large, "z": b""}.items():
        files.put(top + name, data)
    files.put(f"{top}dropped/", tar_of({"x/1": b"1", "y": b"22"}))
    files.put(f"{top}dropped/", tar_of({"x/2": b"2"}))
    assert [(it["name"], it["type"]) for it in files.rows(top, limit=1)] == [
        ("a.html", "file"), ("dropped", "folder"), ("sub", "folder"), ("z", "file"),
    ]
    assert files.listed(f"{top}dropped/x/") == ["1", "2"] and files.listed(top, begins="s") == ["sub"]
    assert [it["size"] for it in files.rows(f"{top}sub/", search="1 RÄUME")] == [len(large)]
    page = files.get("content", f"{top}a.html")
    assert page.body == b"<html>" and page.headers["Content-Type"].startswith("text/html")
    assert page.headers["Content-Security-Policy"].startswith("sandbox")
    assert "allow-same-origin" not in page.headers["Content-Security-Policy"]
    part = files.request("GET", f"content?{urlencode({'path': f'{top}sub/Räume 1'})}", Range="bytes=257-258")
    assert (part.status, part.body) == (206, b"\1\2")
    selected = {"dropped/x/1": b"1", "dropped/x/2": b"2", "dropped/y": b"22", "z": b""}
    assert unpacked(files.get("archive", top, select='["dropped/", "z"]')) == selected
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    posted = files.request("POST", f"archive?path={top}", urlencode({"select": '["z"]'}).encode(), "read", **form)
    assert unpacked(posted) == {"z": b""}
    assert unpacked(files.get("archive", top))[f"{top.split('/')[-2]}/sub/Räume 1"] == large
    assert files.get("archive", top, select='["z", "missing"]').status == 404
    files.put(f"{top}z", b"new", 412, "&replace=false")


def test_versions_are_restored_and_deletions_undone(files: Files, top: str) -> None:
    path = f"{top}d/f"
    for data in (b"one", b"two!", b"three"):
        files.put(path, data)
    files.put(f"{top}d2", b"stays")
    versions = files.rows(path, "history", limit=2)
    assert [it["size"] for it in versions if not it["removed"]][-3:] == [5, 4, 3]
    first = next(it["version"] for it in versions if it["size"] == 3)
    assert files.get("content", path, version=first).body == b"one"
    files.post("recover", path, version=first)
    assert files.get("content", path).body == b"one"
    planned = files.post("delete?dry_run=true", f"{top}d/", path)
    assert (planned["files"], planned["restorable"], planned["lost"]) == (1, 1, 0)
    assert files.listed(top) == ["d", "d2"]
    assert files.post("delete", f"{top}d/")["files"] == 1
    assert files.listed(top) == ["d2"] and files.get("content", path).status == 404
    if top.startswith("directory"):
        files.post("recover", path, version=first)
    else:
        assert files.listed(top, removed="true") == ["d/f"]
        assert files.post("recover", top)["files"] == 1
        files.post("recover", top, status=404)
    assert files.get("content", path).body == b"one"


def test_parallel_uploads_into_a_stored_directory_all_arrive(files: Files) -> None:
    files.put("shared/", tar_of({"sub/old": b"old"}))
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(lambda number: files.put(f"shared/sub/{number}", b"%d" % number), range(6)))
    assert files.listed("shared/sub/") == [*"012345", "old"]
    (pin,) = files.rows("", begins="shared")
    assert (pin["versions"], pin["size"]) == (7, 9)
    files.put("shared/sub", b"a file", 409)
    files.put("shared/../x", b"", 400)
    assert files.listed(f"ipfs://{files.rows('shared/', 'history')[-1]['cid']}/sub/") == ["old"]


def test_objects_are_sorted_counted_and_updated_as_pins_are(files: Files) -> None:
    for folder in ("counted/", files.bucket("counted", versioning="Enabled")):
        files.put(f"{folder}a", b"1")
        time.sleep(1)  # a pin's date is in seconds
        for data in (b"2", b"33", b"444"):
            files.put(f"{folder}b", data)
        for order in ("size", "modified"):
            assert [(it["name"], it["versions"]) for it in files.rows(folder, order=order, limit=1)] == [
                ("b", 3), ("a", 1),
            ]
        stamp = files.client.transport.call(FILES_STAMP, None)
        unchanged = {"If-None-Match": files.get("folder", folder).headers["ETag"]}
        assert files.request("GET", f"folder?path={folder}", None, "read", **unchanged).status == 304
        files.put(f"{folder}needle", b"")
        assert files.request("GET", f"folder?path={folder}", None, "read", **unchanged).status == 200
        assert files.client.transport.call(FILES_STAMP, None) != stamp
    assert files.listed("", search="NEEDLE") == ["counted/needle", "s3://counted/needle"]


def test_bucket_rules_hold(files: Files) -> None:
    plain = files.bucket("plain", quota=10)
    files.put(f"{plain}a", b"12345", 201, "", **{"Content-Type": "text/csv"})
    obj = Backend(files.client).object("plain", "a")
    assert (obj.etag, obj.headers) == (hashlib.md5(b"12345").hexdigest(), {"Content-Type": "text/csv"})
    files.put(f"{plain}b", b"123456", 507)
    files.put("s3://missing/b", b"", 404)
    planned = files.post("delete?dry_run=true", plain)
    assert (planned["lost"], planned["lost_bytes"], planned["restorable"]) == (1, 5, 0)
    locked = files.bucket("locked", versioning="Enabled", lock={"is_on": True, "mode": "GOVERNANCE", "days": 1})
    files.put(f"{locked}a", b"1")
    (version,) = files.rows(f"{locked}a", "history")
    assert version["locked"]
    assert files.post("delete", f"{locked}a", version=version["version"])["locked"] == 1
    assert files.post("delete", locked, permanent=True)["locked"] == 1 and files.listed(locked) == ["a"]
    versioned = files.bucket("emptied", versioning="Enabled")
    for key in "aab":
        files.put(versioned + key, b"1")
    files.post("delete", f"{versioned}b")
    assert files.post("delete", versioned, permanent=True)["lost_bytes"] == 3
    Backend(files.client).delete_bucket("emptied")


def test_odd_names_affect_only_themselves(files: Files) -> None:
    odd, backend = files.bucket("odd"), Backend(files.client)
    cid = files.put(f"{odd}d/good", b"good")["cid"]
    for key, metadata in (("d/", {}), ("d/../../up", {}), ("d/sealed", {"size": 1})):
        backend.put("odd", Object(key, 0, 1000, 0, cid, 4, encryption=metadata), None)
    contents = unpacked(files.get("archive", f"{odd}d/"))
    assert contents.keys() == {"d/good", "NOT-INCLUDED.txt"} and contents["NOT-INCLUDED.txt"].count(b"\n") == 3
    assert files.get("content", f"{odd}d/sealed").status == 409
    assert files.post("delete", files.rows(f"{odd}d/")[0]["path"])["files"] == 1
    assert files.listed(f"{odd}d/") == ["..", "good", "sealed"]
    files.put("named", b"good")
    files.json("PUT", "files/", b"good", 201)
    assert [it["path"] for it in files.rows("", search=cid)] == [f"ipfs://{cid}"]
    files.post("delete", f"ipfs://{cid}", "odd/d/good")
    assert not files.rows("", search=cid) and files.get("content", "named").status == 200
    assert files.get("content", f"{odd}d/good").status == 200
    files.post("recover", f"ipfs://{cid}")
    assert files.rows("", search=cid)
    files.json("PUT", "files/slashes//x", b"1", 201)
    files.json("DELETE", "files/slashes//x")
    files.put("slashes/", tar_of({"a": b"1"}))
    files.json("POST", "restore/slashes//x")
    assert files.post("delete", "slashes//")["examples"] == ["slashes//x"]
    files.post("delete", "", status=400)
    assert files.get("folder", "", after="!").status == 400


def test_anonymous_readers_see_no_restricted_bucket_and_no_old_version(files: Files) -> None:
    hidden, public = files.bucket("hidden", block={"BlockPublicPolicy": True}), files.bucket("public")
    for folder in (hidden, public):
        files.put(f"{folder}secret", b"1")

    def get(target: str) -> HttpResponse:
        return http_request(files.url + target)

    for target in ("folder", "folder?path=s3://", "folder?search=secret"):
        body = get(target).body
        assert b"public" in body and b"hidden" not in body
    for route in ("folder?path=%s", "archive?path=%s", "content?path=%ssecret", "file?path=%ssecret"):
        assert (get(route % hidden).status, get(route % public).status) == (403, 200)
    for route in ("history?path=%ssecret", "content?path=%ssecret&version=null", "folder?removed=true&path=%s"):
        assert get(route % public).status == 403
    assert files.request("POST", "delete", b'{"paths":["x"]}', "store").status == 403
    assert files.request("PUT", "content?path=x", b"", "read").status == 403


@pytest.mark.slow
def test_a_changed_directory_keeps_its_parity_and_attributes(tmp_path: Path) -> None:
    source, old, new = tmp_path / "tree", os.urandom(3 * MIB), os.urandom(3 * MIB)
    (source / "sub").mkdir(parents=True, mode=0o750)
    (source / "sub" / "old").write_bytes(old)
    with Cluster(tmp_path / "cluster", 3, gateway__listen="127.0.0.1:0") as cluster, \
            Client(cluster[0].control) as client:
        first = client.store(source, parity="2+1", preserve=True)
        api = Files(cluster[0])
        api.put("tree/sub/new", new)
        assert str(client.stat("tree").coding).startswith("2+1,b") and client.stat("tree/sub").mode == 0o750
        api.post("delete", "tree/")
        api.post("recover", "tree/")
        cluster[2].kill()
        assert unpacked(api.get("archive", "tree/sub/")) == {"sub/old": old, "sub/new": new}
        assert [(it["cid"] == str(first.cid), it["removed"]) for it in api.rows("tree/", "history")] == [
            (False, False), (True, False),
        ]


def test_a_path_that_a_restore_has_given_two_contents_is_refused(files: Files, tmp_path: Path) -> None:
    (tmp_path / "x").write_bytes(b"entry")
    with Client(files.node.control) as client:
        client.remove(client.store([b"name"], name="twofold/x").name)
        client.store(tmp_path, name="twofold")
        client.restore("twofold/x")
    assert b"two contents" in files.get("content", "twofold/x").body
