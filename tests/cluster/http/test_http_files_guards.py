"""Tests that the routes of files reveal, lose and promise no more than they should."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from devtools.harness.cluster import Cluster
from p2pfs import Client
from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.files.entry_sources import decode_cursor
from p2pfs.gateway.files.file_entries import pin_row
from p2pfs.pins.verbs import ListedPin
from tests.cluster.http.files_client import Files, files, tar_of, unpacked  # noqa: F401 - files is a fixture
from tests.cluster.http.http_client import HttpResponse, http_request

# ruff: noqa: F811 - the fixture is imported


def anonymous(files: Files, route: str, **query: Any) -> HttpResponse:
    return http_request(f"{files.url}{route}?{urlencode(query)}")


@pytest.mark.parametrize(("query", "visible"), [
    ({}, ["a1", "sub", "z1"]), ({"search": "1"}, ["a1", "sub/1", "z1"]), ({"begins": "secret"}, []),
])
def test_cursors_name_no_key_that_a_policy_hides(files: Files, query: dict[str, str], visible: list[str]) -> None:
    name = f"denied-{len(visible)}-{len(query)}"
    deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{name}/secret*"}
    top = files.bucket(name, policy=json.dumps({"Statement": [deny]}))
    files.put(top, tar_of(dict.fromkeys(("a1", "secret/1", "secret1", "secret11", "sub/1", "z1"), b"x")))
    names, after = [], ""
    while after is not None:
        page = json.loads(anonymous(files, "folder", path=top, limit=1, after=after, **query).body)
        names += [it["name"] for it in page["rows"]]
        after = page["next"]
        assert "secret" not in decode_cursor(after)[1] and (visible or after is None)
    assert names == visible
    assert unpacked(anonymous(files, "archive", path=top)).keys() == {f"{name}/{it}" for it in ("a1", "sub/1", "z1")}


def test_anonymous_readers_see_no_removed_pin_and_cannot_run_doctor(files: Files) -> None:
    gone = files.put("mistake/a", b"published by mistake")["cid"]
    files.post("delete", "mistake/a")
    assert files.listed("mistake/", removed="true") == ["a"]
    for path in ("", "mistake/"):
        assert anonymous(files, "folder", path=path, removed="true").status == 403
    assert anonymous(files, "history", path="mistake/a").status == 404
    assert anonymous(files, "content", path="mistake/a", version=gone).status == 404
    kept = files.put("mistake/a", b"corrected")["cid"]
    assert [it["cid"] for it in json.loads(anonymous(files, "history", path="mistake/a").body)["rows"]] == [kept]
    assert [it["cid"] for it in files.rows("mistake/a", "history")] == [kept, gone]
    assert anonymous(files, "doctor").status == 403


def test_a_dry_run_names_the_null_version_that_a_delete_marker_replaces(files: Files) -> None:
    top, backend = files.bucket("suspended"), Backend(files.client)
    files.put(f"{top}a", b"before versioning")
    backend.update_bucket(backend.bucket("suspended"), versioning="Enabled")
    files.put(top, tar_of({"a": b"new", "b": b"new"}))
    backend.update_bucket(backend.bucket("suspended"), versioning="Suspended")
    planned = files.post("delete?dry_run=true", top)
    assert (planned["files"], planned["restorable"], planned["lost"], planned["lost_bytes"]) == (2, 1, 1, 17)
    assert files.post("delete", top) == planned
    assert [it["size"] for it in files.rows(f"{top}a", "history") if it["cid"]] == [3]


def test_deleting_by_cid_counts_only_an_unnamed_pin(files: Files) -> None:
    cid = files.put("named-only/", tar_of({"a": b"named only"}))["cid"]
    for route in ("delete?dry_run=true", "delete"):
        assert files.post(route, f"ipfs://{cid}/")["files"] == 0
    assert files.listed("named-only/") == ["a"]


def test_the_note_in_an_archive_replaces_no_file(files: Files) -> None:
    files.put("noted/NOT-INCLUDED.txt", b"mine")
    files.put("noted/../up", b"")
    contents = unpacked(files.get("archive", "noted/", select='["NOT-INCLUDED.txt", "../up"]'))
    assert contents["NOT-INCLUDED.txt"] == b"mine" and contents["_NOT-INCLUDED.txt"].startswith(b"../up")


def test_a_directory_is_a_folder_on_a_node_that_lacks_its_root(files: Files) -> None:
    pin = ListedPin(CID.parse(files.put("elsewhere/", tar_of({"a": b"1"}))["cid"]), "elsewhere", 1, None, 1, 2, 1)
    assert pin_row(files.client, "elsewhere", pin).path == "elsewhere/"


@pytest.mark.slow
def test_simultaneous_uploads_through_two_nodes_lose_nothing_silently(tmp_path: Path) -> None:
    (source := tmp_path / "tree").mkdir()
    (source / "old").write_text("old")
    with Cluster(tmp_path / "cluster", 2, gateway__listen="127.0.0.1:0") as cluster, \
            Client(cluster[0].control) as client:
        apis = [Files(node) for node in cluster]

        def put(name: str, number: int) -> int:
            return apis[number].request("PUT", f"content?path={name}/{number}", b"%d" % number).status

        for name in (f"both-{it}" for it in range(8)):
            client.store(source, name=name, replicas=2)
            with ThreadPoolExecutor(2) as pool:
                statuses = set(pool.map(put, [name] * 2, range(2)))
            assert statuses <= {201, 409}
            assert 409 in statuses or apis[0].listed(f"{name}/") == ["0", "1", "old"]
