"""Mirrors in the HTTP API, and in the console in Debian's Chromium."""

import json
import os
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("selenium")

from devtools.harness import browser
from devtools.harness.browser import Browser
from devtools.harness.cluster import wait_until
from devtools.harness.mirror import NAME, Site
from tests.cluster.console.console_page import MARKUP, WAIT_S, Page
from tests.cluster.http.http_client import http_request

READ_ONLY = "bucket photos belongs to a mirror, and is read-only"
OBJECTS = [f"/photos/{number}" for number in range(12)]
RENDER = """
const [status, done] = arguments;
const base = document.querySelector("script[type=module]").src;
Promise.all(["lib.js", "cluster_mirrors.js"].map((name) => import(new URL(name, base)))).then(([lib, { Mirrors }]) => {
  const box = document.createElement("div");
  lib.render(lib.html`<${Mirrors} status=${status} />`, box);
  done(box.textContent);
});
"""

pytestmark = pytest.mark.slow


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[tuple[Site, Site]]:
    source, mirror = (Site(tmp_path / name, gateway__listen="127.0.0.1:0") for name in ("source", "mirror"))
    with source, mirror:
        source.do("PUT", "/photos")
        for path in OBJECTS:
            source.do("PUT", path, b"content")
        mirror.follow(source)
        mirror.sync()
        wait_until(lambda: source.client.status().mirrored_by, WAIT_S, "the mirror's report")
        yield source, mirror


def api(site: Site, path: str, method: str = "GET", body: object = None, status: int = 200) -> Any:
    grant = site.client.token(role="admin", expires_s=600)
    headers = {"Authorization": f"Bearer {grant.token}", "Content-Type": "application/json"}
    response = http_request(f"{grant.url}api/v1/{path}", method, json.dumps(body).encode() if body else None, **headers)
    assert response.status == status, response.body
    return json.loads(response.body)


def test_the_api_describes_mirrors_and_refuses_writes(sites: tuple[Site, Site]) -> None:
    source, mirror = sites
    schemas = api(mirror, "openapi.json")["components"]["schemas"]
    for site, field, schema in ((mirror, "mirrors", "MirrorState"), (source, "mirrored_by", "MirroredBy")):
        (shown,) = api(site, "status")[field]
        assert shown["complete"] and list(shown) == schemas[schema]["required"]
    assert schemas["MirrorState"]["properties"]["only"]["items"] == {"type": "string"}
    for request in (
        ("content?path=s3://photos/new", "PUT", "text"),
        ("delete", "POST", {"paths": ["s3://photos/1"]}), ("delete", "POST", {"paths": ["s3://photos/"]}),
        ("buckets/photos/versioning", "PUT", {"status": "enabled"}),
    ):
        error = api(mirror, *request, status=403)
        assert error["error"] == "READONLY" and READ_ONLY in error["message"]


@pytest.mark.skipif(not (browser.CHROMIUM and browser.DRIVER), reason="apt-get install chromium chromium-driver")
def test_the_console_follows_a_mirror(sites: tuple[Site, Site]) -> None:
    source, mirror = sites
    with Browser() as driver:
        for site, field, text in ((source, "mirrored_by", "Complete up to"), (mirror, "mirrors", "Complete up to")):
            page = Page(site.node, driver)
            page.open("cluster", "read")
            page.wait_text("#mirrors", text)
            (state,) = api(site, "status")[field]
            shown = datetime.fromisoformat(str(page.element("#mirrors time").get_attribute("datetime")))
            assert shown.timestamp() == pytest.approx(state["complete"], abs=0.01) and not page.all("#mirrors .badge")

        marked = state | dict.fromkeys(("name", "source", "error"), MARKUP) | {"complete": None, "failed": 2}
        status = {"mirrors": [marked], "mirrored_by": [{"name": MARKUP, "complete": 0}]}
        text = driver.execute_async_script(RENDER, status)
        assert text.count(MARKUP) == 5 and "No complete copy yet" in text and "2 not copied" in text
        assert not driver.execute_async_script(RENDER, {})
        promoted = {"mirrored_by": [{"name": "a", "complete": 1, "condition": "promoted"}]}
        text = driver.execute_async_script(RENDER, promoted)
        assert "no longer mirrors" in text and "omplete" not in text

        for changes, text in (
            ({"only": ["s3://a"]}, "copies only s3://a of"), ({"objects": 0}, "Empty"), ({"omitted": ["ACLs"]}, "ACLs"),
            ({"error": "this cluster is full"}, "Last complete on"), ({"state": "removing"}, "being deleted"),
        ):
            shown = driver.execute_async_script(RENDER, {"mirrors": [state | changes]})
            assert text in shown and ("Complete up to" in shown) == bool(changes.keys() & {"only", "omitted"})

        page.open("files")
        page.press("photos")
        page.wait(lambda: len(page.all('[title="Delete"]')) >= len(OBJECTS), "the objects")
        page.element("#pick-files").send_keys(__file__)
        page.wait_text("#uploads [role=alert]", READ_ONLY)
        page.element('[title="Delete"]').click()
        page.submit()
        page.wait_text("[role=alert]:not(#uploads *)", READ_ONLY)

        page.open("cluster")
        for path in OBJECTS:
            source.do("DELETE", path)
        mirror.sync()
        page.wait_text("#mirrors .badge", "Mass deletion")
        source.node.stop()
        mirror.client.sync_mirror(NAME)
        page.wait_text("#mirrors .badge", "Stopped")


@pytest.mark.skipif(not (browser.CHROMIUM and browser.DRIVER), reason="apt-get install chromium chromium-driver")
def test_the_source_says_what_its_mirror_lacks(tmp_path: Path) -> None:
    source = Site(tmp_path / "source", gateway__listen="127.0.0.1:0")
    with source, Site(tmp_path / "mirror", storage__max_size="20MiB") as mirror, Browser() as driver:
        for bucket in ("photos", "other"):
            source.do("PUT", f"/{bucket}")
        source.do("PUT", "/other/a", b"content")
        mirror.follow(source, only=["s3://photos"])
        (page := Page(source.node, driver)).open("cluster")
        page.wait_text("#mirrors", "mirrors only s3://photos Empty")
        source.do("PUT", "/photos/a", b"content")
        mirror.sync()
        page.wait_text("#mirrors", "mirrors only s3://photos Complete up to")
        source.do("PUT", "/photos/large", os.urandom(30 * 1024 * 1024))
        mirror.client.sync_mirror(NAME)
        page.wait_text("#mirrors", "Incomplete")
        for number in range(4):
            source.do("PUT", f"/photos/{number}", os.urandom(8 * 1024 * 1024))
        mirror.client.sync_mirror(NAME)
        page.wait_text("#mirrors", "Full It has no space left")
        assert "Complete up to" not in page.text("#mirrors") and "full" in source.node.cli("status").stdout
        mirror.node.cli("mirror", "rm", "--discard-copy", NAME)
        page.wait_text("#mirrors", "no longer mirrors only s3://photos Removed")
