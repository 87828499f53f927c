"""Login with an access key in Debian's Chromium, and what the console offers each kind of key or limit."""

from pathlib import Path

import pytest

pytest.importorskip("selenium")

from devtools.harness.browser import Browser
from devtools.harness.s3 import ACCESS, SECRET
from p2pfs import Client
from tests.cluster.console.console_page import Page, driver, pytestmark  # noqa: F401 - a fixture and marks
from tests.cluster.console.key_site import Site, site  # noqa: F401 - a fixture

# ruff: noqa: F811 - the fixtures are imported


def test_each_key_is_offered_what_it_may_do(site: Site, driver: Browser, tmp_path: Path) -> None:
    page, top = Page(site.node, driver), site.bucket("design", versioning="Enabled")
    for content in (b"first draft", b"second draft"):
        site.put(f"{top}anna/notes.txt", content)

    def log_in(name: str, secret: str = SECRET) -> None:
        driver.get(f"{site.origin}/login")
        driver.get_log("browser")
        page.element("[autocomplete=username]").send_keys(name)
        page.element("[autocomplete=current-password]").send_keys(secret, "\n")

    log_in(ACCESS, "mistyped")
    page.wait_text(".error", "secret is wrong")
    for name, pages, actions in (
        (ACCESS, "Overview Files Share links Buckets Keys Cluster", ["Rename or move", "Share", "Delete"]),
        (site.key("admin", buckets=["design"]).name, "Files Buckets", ["Rename or move", "Delete"]),
        (site.key("read").name, "Files Buckets", []),
        (site.key("backup").name, "Files Buckets", []),
        (site.key("restic").name, "Files Buckets", []),
        (site.key("store", buckets=["design"], prefix="anna/").name, "Files", ["Rename or move", "Delete"]),
    ):
        is_owner = name == ACCESS
        log_in(name)
        page.wait_text("#user", name)
        assert page.text("#side nav") == pages and bool(page.all("#health")) == is_owner
        if "Buckets" in pages:
            page.press("Buckets", "#side")
            page.press("Settings: design")
            page.wait_text("#versioning", "Enabled")
            assert bool(page.all("#quota, #redundancy, main [href^='/keys']")) == is_owner
            page.press("Browse")
        page.press("anna" if "Buckets" in pages else "design")
        page.wait_text("#files", "2 versions")
        titles = [it.get_attribute("title") for it in page.all("td.actions > *")]
        titles.remove("Download")
        assert titles[1:] == actions
        page.press("notes.txt")
        page.wait_text("#preview", "second draft")
        page.press("Details and versions", "#preview")
        page.wait_text(".versions", "current")
        assert {it in page.text("dialog") for it in ("CID", "Where it is stored")} == {is_owner}
        assert driver.get_log("browser") == []  # a refused request or event stream would be there

    driver.get(f"{site.origin}/files?path={top}anna/")
    (tmp_path / "new.txt").write_text("new")
    page.element("#pick-files").send_keys(str(tmp_path / "new.txt"))
    page.press("Delete: new.txt")
    page.confirm("can be restored")
    driver.delete_all_cookies()  # as when it expires
    page.press("Removed")
    page.wait_text("h1", "Log in to p2pfs")


def test_a_limited_token_fills_its_empty_project(site: Site, driver: Browser, tmp_path: Path) -> None:
    page = Page(site.node, driver)
    site.bucket("elsewhere")
    with Client(site.node.control) as client:
        driver.get(f"{site.origin}/login?token={client.token(write='nlp', expires_s=600).token}")
    driver.get_log("browser")
    driver.get(f"{site.origin}/")
    page.wait_text("#files", "nlp")
    assert page.text("#side nav") == "Files Share links" and "elsewhere" not in page.text("#files")
    page.press("nlp")
    page.wait_text("#files", "This folder is empty")
    (tmp_path / "new.txt").write_text("a first file")
    page.element("#pick-files").send_keys(str(tmp_path / "new.txt"))
    page.press("new.txt", "#files")
    page.wait_text("#preview", "a first file")
    page.press("Details and versions", "#preview")
    page.wait_text(".versions", "current")
    assert "Where it is stored" not in page.text("dialog")
    assert driver.get_log("browser") == []  # a refused request or event stream would be there


def test_a_folder_shows_its_space(site: Site, driver: Browser) -> None:
    page = Page(site.node, driver)
    with Client(site.node.control) as client:
        for name, fill in (("vision/runs/a", b"1"), ("vision/runs/a", b"2"), ("vision/<b>", b"3")):
            client.store([fill * 2048], name=name)
        driver.get(f"{site.origin}/login?token={client.token(role='read', expires_s=600).token}")
    driver.get_log("browser")
    driver.get(f"{site.origin}/files?path=vision/")
    page.press("Show the space that this takes")
    page.wait_text("dialog", "6.0 KiB, with older versions")
    assert "<b>" in page.text("dialog table")
    page.press("runs/", "dialog")
    page.wait_text("h1", "runs")
    assert driver.get_log("browser") == []
