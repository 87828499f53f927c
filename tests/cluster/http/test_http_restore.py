"""What the console relies on to lose nothing: restores, merges and conflicts, decided by the server."""

import json
import time
import unicodedata
from typing import Any

import pytest

from tests.cluster.console.key_site import Site, policy, pytestmark, s3, site  # noqa: F401 - fixtures and a mark
from tests.cluster.http.files_client import top  # noqa: F401 - a fixture

# ruff: noqa: F811 - the fixtures are imported

DAY_S = 86400


@pytest.fixture
def files(site: Site) -> Site:
    return site


def send(site: Site, method: str, route: str, status: int = 200, **fields: Any) -> Any:
    return site.json(method, route, json.dumps(fields).encode() if fields else None, status)


def contents(site: Site, path: str) -> list[bytes]:
    versions = (it["version"] for it in site.rows(path, "history") if it["cid"])
    return [site.get("content", path, version=it).body for it in versions]


def test_a_restore_destroys_nothing_while_versioning_is_suspended(site: Site) -> None:
    path = site.bucket("paused", versioning="Enabled") + "a"
    site.put(path, b"first")
    site.json("PUT", "buckets/paused/versioning", b'{"status": "suspended"}')
    site.put(path, b"second")
    first = site.rows(path, "history")[1]["version"]
    for route in ("recover?dry_run=true", "recover"):
        assert "enable versioning" in site.post(route, path, version=first, status=409)["message"]
    site.json("PUT", "buckets/paused/versioning", b'{"status": "enabled"}')
    site.post("recover", path, version=first)
    assert contents(site, path) == [b"first", b"second", b"first"]

    warning = site.json("PUT", "buckets/paused/versioning", b'{"status": "suspended"}')["lost"]
    assert "when versioning was off or suspended" in " ".join(warning)
    site.post("recover", path, version=first, status=409)  # `second` is not current, and would go all the same
    site.post("recover", path, version="null")
    assert contents(site, path) == [b"second", b"first", b"first"]


def test_a_deletion_says_when_a_lifecycle_rule_makes_it_final(site: Site) -> None:
    top = site.bucket("expiring", versioning="Enabled")
    for rule in (
        {"id": "logs/", "noncurrent_days": 3}, {"id": "logs/tmp/", "noncurrent_days": 1},
        {"id": "kept/", "noncurrent_days": 1, "noncurrent_kept": 1},
    ):
        send(site, "POST", "buckets/expiring/lifecycle", prefix=rule["id"], **rule)
    for key, days in (("logs/a", 3), ("logs/tmp/a", 1), ("kept/a", None), ("other", None)):
        site.put(top + key, b"x")
        before = time.time()
        until = site.post("delete?dry_run=true", top + key)["until"]
        if days is None:
            assert until is None
        else:  # days end at midnight
            assert until and before + days * DAY_S < until <= time.time() + (days + 1) * DAY_S


def test_an_upload_that_must_not_replace_spares_a_removed_version(site: Site) -> None:
    path = site.bucket("spared") + "a"
    site.put(path, b"only")
    site.json("PUT", "buckets/spared/versioning", b'{"status": "enabled"}')
    site.post("delete", path)
    site.json("PUT", "buckets/spared/versioning", b'{"status": "suspended"}')
    site.put(path, b"new", 412, "&replace=false")
    assert contents(site, path) == [b"only"]


@pytest.mark.parametrize("kind", ["pins", "bucket"])
def test_a_move_tells_of_a_merge_and_of_a_shared_folder(site: Site, kind: str) -> None:
    top = site.bucket("merged") if kind == "bucket" else "merged/"
    for name in ("private/a", "public/b", "public/c"):
        site.put(top + name, b"x")
    send(site, "POST", "shares", 201, ref=f"{top}public/")
    plan = site.post("move?dry_run=true", f"{top}private/", to=top, name="public")
    assert plan["merges"] == [f"{top}public/"] and f"{top}public/ is shared" in plan["lost"][0]
    site.post("move", f"{top}private/", to=top, name="public", merge=False, status=412)
    assert site.listed(f"{top}private/") == ["a"]
    assert site.post("move?dry_run=true", f"{top}private/a", to=f"{top}public/new/")["lost"]
    assert not site.post("move", f"{top}public/c", to=f"{top}public/", name="d")["lost"]
    done = site.post("move", f"{top}private/", to=top, name="pub", merge=False)
    assert (done["files"], done["merges"], done["lost"]) == (1, [], [])


def test_a_setting_that_was_changed_meanwhile_is_not_overwritten(site: Site) -> None:
    site.bucket("edited", versioning="Enabled")
    rules = "buckets/edited/lifecycle"
    seen = send(site, "POST", f"{rules}?revision=none", id="r", expire_days=30)["bucket"]["revisions"]
    send(site, "POST", f"{rules}?revision=none", 412, id="r", expire_days=1)
    send(site, "POST", rules, id="other", expire_days=5)
    send(site, "POST", f"{rules}?revision={seen['lifecycle/r']}", id="r", expire_days=365)
    send(site, "POST", f"{rules}?revision={seen['lifecycle/r']}", 412, id="r", expire_days=2)
    send(site, "DELETE", f"{rules}?id=r&revision={seen['lifecycle/r']}", 412)
    for name, body in (
        ("quota", {"bytes": 5}), ("lock", {"mode": "GOVERNANCE", "days": 1}), ("access", {"access": "public"}),
        ("encryption", {"algorithm": "AES256"}),
    ):
        for status in (200, 412):
            send(site, "PUT", f"buckets/edited/{name}?revision={seen[name]}", status, **body)
    assert site.json("GET", "buckets/edited")["lifecycle"][0]["expire_days"] == 365
    assert json.loads(site.request("GET", "buckets/edited", role="read").body)["revisions"] == {}


def test_a_policy_that_would_lock_out_its_author_is_told(site: Site) -> None:
    site.bucket("secure")
    route, revision = "buckets/secure/policy?dry_run=true", site.json("GET", "buckets/secure/policy")["revision"]

    def lost(condition: dict[str, Any], **headers: str) -> str:
        text = policy("secure", ("Deny", "*", "/*", condition))
        body = json.dumps({"text": text, "revision": revision}).encode()
        return " ".join(site.json("PUT", route, body, **headers)["lost"])

    proxy = {"X_Forwarded_For": "192.0.2.1", "X_Forwarded_Proto": "https"}
    https_only, office = {"Bool": {"aws:SecureTransport": "false"}}, {"NotIpAddress": {"aws:SourceIp": "127.0.0.0/8"}}
    assert "over plain HTTP" in lost(https_only, X_Forwarded_For="127.0.0.1") and not lost(https_only, **proxy)
    assert "from 192.0.2.1" in lost(office, **proxy) and not lost(office, X_Forwarded_For="127.0.0.1")


def test_a_search_ignores_how_accents_are_encoded(site: Site, top: str) -> None:
    names = sorted(unicodedata.normalize(form, f"Café {form}") for form in ("NFC", "NFD"))
    for name in (*names, "cafe"):
        site.put(top + name, b"x")
    for form in ("NFC", "NFD"):
        assert site.listed(top, search=unicodedata.normalize(form, "CAFÉ")) == names


@pytest.mark.parametrize(("stored", "text", "served"), [
    ("text/plain", "Grüße".encode(), "text/plain; charset=utf-8"), ("text/csv", b"1", "text/csv; charset=utf-8"),
    ("text/plain", "Grüße".encode("latin-1"), "text/plain"), ("text/html", b"<meta charset=koi8-r>", "text/html"),
    ("text/plain; charset=koi8-r", b"a", "text/plain; charset=koi8-r"),
    ("text/csv", "ID3,Größe".encode(), "text/csv; charset=utf-8"),
    ("text/plain; format=flowed", "Grüße".encode(), "text/plain; format=flowed; charset=utf-8"),
])
def test_utf8_text_is_served_with_its_charset(site: Site, stored: str, text: bytes, served: str) -> None:
    if "texts" not in site.listed(""):
        site.bucket("texts")
    site.put("s3://texts/a", text, Content_Type=stored)
    assert site.get("content", "s3://texts/a").headers["Content-Type"] == served


def test_a_deleted_folder_is_one_row_and_comes_back(site: Site, top: str) -> None:
    for name in ("a/1", "a/2", "a/deep/3", "b", "c/4", "kept/5", "kept/5"):
        site.put(top + name, name.encode())
    site.post("delete", f"{top}a/", f"{top}b", f"{top}c/")
    for limit in (1, 2, 100):
        rows = site.rows(top, removed="true", grouped="true", limit=limit)
        assert [(it["name"], it["type"], it["removed"]) for it in rows] == [
            ("a", "folder", True), ("b", "file", True), ("c", "folder", True),
        ]
    site.post("recover", rows[0]["path"], version=rows[0]["version"] or "")
    assert site.get("content", f"{top}a/deep/3").body == b"a/deep/3"
    assert site.listed(top, removed="true", grouped="true") == ["b", "c"]
