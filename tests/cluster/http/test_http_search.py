"""Tests `GET find`, and the `history` of an entry."""

import json
from urllib.parse import urlencode

import pytest

from p2pfs import Client
from tests.cluster.http.files_client import Files, files, tar_of  # noqa: F401
from tests.cluster.http.http_client import http_request

# ruff: noqa: F811 - the fixture is imported


@pytest.fixture(scope="module", autouse=True)
def _versions(files: Files) -> None:
    files.put("lab/work/", tar_of({"text/thesis.md": b"first", "text/plan.md": b"plan"}))
    files.put("lab/work/text/thesis.md", b"second")
    files.post("delete", "lab/work/text/thesis.md")
    files.put("other/secret.md", b"secret")


@pytest.mark.parametrize("limit", [1, 100])
def test_each_match_opens_its_version(files: Files, limit: int) -> None:
    rows = files.rows("lab/", "find", pattern="*.md", versions="true", limit=limit)
    contents = [files.get("content", row["path"], version=row["version"] or "").body for row in rows]
    assert [(row["name"], row["version"] is None) for row in rows] == [
        ("work/text/plan.md", True), ("work/text/thesis.md", False), ("work/text/thesis.md", False),
    ]
    assert contents == [b"plan", b"second", b"first"]


def test_folders_of_each_kind_are_found_and_searched(files: Files) -> None:
    rows = files.rows("", "find", pattern="*/")
    assert [(row["path"], row["kind"]) for row in rows] == [
        ("lab/", "prefix"), ("lab/work/", "pin"), ("lab/work/text/", "entry"), ("other/", "prefix"),
    ]
    for folder in ("lab/work/text/", f"ipfs://{rows[2]['cid']}/"):
        assert [(row["name"], row["path"]) for row in files.rows(folder, "find", pattern="*")] == [
            ("plan.md", f"{folder}plan.md")
        ]


@pytest.mark.parametrize("limit", [1, 100])
def test_the_history_of_an_entry_names_each_change(files: Files, limit: int) -> None:
    rows = files.rows("lab/work/text/thesis.md", "history", limit=limit)
    assert [(row["change"], row["size"], row["removed"]) for row in rows] == [
        ("removed", None, True), ("changed", len(b"second"), False), ("added", len(b"first"), False),
    ]
    assert files.get("history", "lab/work/never").status == 404


def test_bad_requests_are_refused(files: Files) -> None:
    for path, after in (("lab", ""), ("s3://bucket/", ""), ("", "?"), ("", "ZmluZCB7fQ==")):
        assert files.get("find", path, pattern="a", after=after).status == 400
    assert files.get("find", "nowhere/", pattern="a").status == 404


def test_a_search_needs_a_token_and_keeps_to_its_limit(files: Files) -> None:
    with Client(files.node.control) as client:
        token = client.token(read="lab", expires_s=600).token

    def get(route: str, **query: str) -> tuple[int, bytes]:
        response = http_request(f"{files.url}{route}?{urlencode(query)}", Authorization=f"Bearer {token}")
        return response.status, response.body

    rows = json.loads(get("find", pattern="*.md", versions="true")[1])["rows"]
    assert {row["path"] for row in rows} == {"lab/work/text/plan.md", "lab/work/text/thesis.md"}
    assert get("content", path=rows[-1]["path"], version=rows[-1]["version"]) == (200, b"first")
    assert get("find", pattern="*", path="other/")[0] == 404
    assert http_request(f"{files.url}find?pattern=a").status in (401, 403)
