"""The console's search inside stored folders, and the changes of one file, in Debian's Chromium."""

import shutil
from pathlib import Path

import pytest

pytest.importorskip("selenium")

from p2pfs import Client
from tests.cluster.console.console_page import DIALOG, MARKUP, Page, driver, node, page, pytestmark  # noqa: F401

# ruff: noqa: F811 - the fixtures are imported

NAME = "<img id=markup src=x> thesis.md"


def store(page: Page, name: str, folder: Path, *versions: dict[str, str]) -> None:
    with Client(page.node.control) as client:
        for files in versions:
            shutil.rmtree(folder, ignore_errors=True)
            for path, text in files.items():
                (folder / path).parent.mkdir(parents=True, exist_ok=True)
                (folder / path).write_text(text)
            client.store(folder, name=name, rehash=True)


def test_a_removed_file_is_found_and_restored_from_its_changes(page: Page, tmp_path: Path) -> None:
    kept = {"text/deep/plan.md": "plan"}
    drafts = (kept | {f"text/deep/{NAME}": text} for text in ("first", "second!"))
    store(page, "work", tmp_path / "work", *drafts, kept)
    page.open("files")
    page.element(".search input").send_keys("*.md")
    page.press("Search inside folders")
    page.wait_text("#files tbody", "work/text/deep/plan.md")
    assert "thesis" not in page.text("#files")

    page.press("All versions")
    page.wait_text("#row-count", "3 matches")
    assert page.text("#files tbody").count(f"work/text/deep/{NAME} earlier version") == 2
    page.all("#files tbody .file-name a")[-1].click()
    page.wait_text("#preview pre", "first")

    page.press("Details and versions", "#preview")
    page.wait_text(".versions", "added")
    assert [badge.text for badge in page.all(".versions .badge")] == ["removed", "changed", "added"]
    assert "7 bytes changed" in page.text(".versions") and not page.all("#markup")
    page.element(f"{DIALOG} [title='Restore this version']").click()
    page.wait_text(".versions", "7 bytes current added")
    with Client(page.node.control) as client:
        assert b"".join(client.read(f"work/text/deep/{NAME}")) == b"second!"


def test_matches_come_in_pages_and_the_pattern_stays_text(page: Page, tmp_path: Path) -> None:
    store(page, "many", tmp_path / "many", {f"d/{number:03}.log": "" for number in range(130)})
    page.open("files?path=many/&search=.log&scope=inside")
    page.wait_text("#row-count", "100 matches on this page")
    page.press("Next")
    page.wait_text("#row-count", "30 matches")
    assert page.text("#files tbody").startswith("d/100.log")
    page.open(f"files?search={MARKUP}&scope=versions")
    page.wait_text("#files", f"No results for “{MARKUP}”")
    assert not page.all("#markup")
