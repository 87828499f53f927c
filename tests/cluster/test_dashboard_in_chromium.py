"""End-to-end tests of the dashboard in Debian's Chromium."""

from __future__ import annotations

import io
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("selenium")

from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.ui import WebDriverWait

from devtools.harness import browser
from devtools.harness.browser import Browser
from devtools.harness.cluster import Cluster, wait_until
from devtools.harness.s3 import make_key
from p2pfs import Client

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (browser.CHROMIUM and browser.DRIVER), reason="apt-get install chromium chromium-driver"),
]
HOSTILE = "<img src=x onerror=\"document.title='run'\">.html"


class DashboardPage:
    """The dashboard in a browser."""

    def __init__(self, cluster: Cluster, driver: Browser) -> None:
        self.cluster, self.driver = cluster, driver

    def log_in(self, role: str) -> None:
        with Client(self.cluster[0].control) as client:
            grant = client.token(role=role, expires_s=3600)
        self.driver.get(f"{grant.url}login?token={grant.token}")
        self.wait_text("#rows, #nothing:not([hidden])", "")

    def element(self, selector: str) -> WebElement:
        return self.driver.find_element(By.CSS_SELECTOR, selector)

    def text(self, selector: str) -> str:
        return " ".join(str(match.text) for match in self.driver.find_elements(By.CSS_SELECTOR, selector))

    def wait_text(self, selector: str, text: str, seconds: float = 60) -> None:
        WebDriverWait(self.driver, seconds).until(lambda _: text in self.text(selector), f"{text!r} in {selector}")

    def press(self, label: str) -> None:
        self.element(f'[aria-label="{label}"]').click()


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DashboardPage]:
    with Cluster(tmp_path_factory.mktemp("page"), 3, gateway__listen="127.0.0.1:0") as cluster:
        with Client(cluster[0].control) as client:
            client.store(io.BytesIO(b"older"), name="notes.md")
            client.store(io.BytesIO(b"newer!"), name="notes.md")
            client.store(io.BytesIO(b"text"), name=HOSTILE)
        with Browser() as driver:
            yield DashboardPage(cluster, driver)


def test_status_search_explain_and_share(page: DashboardPage) -> None:
    page.log_in("admin")
    page.wait_text("#headline", "Healthy")
    page.wait_text("#node-list", "node-c")
    page.wait_text("#legend", "fully replicated")
    page.wait_text("#rows", HOSTILE)  # as text
    assert "run" not in page.driver.title

    page.element("body").send_keys("/")
    page.driver.switch_to.active_element.send_keys("notes")
    page.wait_text("#pin-count", "1 match")
    page.press("Explain: notes.md")
    page.wait_text("#dialog", "node-b")
    page.wait_text("#dialog", "Versions")
    page.driver.switch_to.active_element.send_keys(Keys.ESCAPE)
    page.press("Share: notes.md")
    assert "/ipfs/baf" in str(page.element(".copyable input").get_attribute("value"))
    page.driver.switch_to.active_element.send_keys(Keys.ESCAPE)
    page.element("#search").clear()
    page.element("#search").send_keys(" ")


def test_a_file_and_a_folder_are_uploaded_and_a_file_is_removed(page: DashboardPage, tmp_path: Path) -> None:
    page.log_in("admin")
    (tmp_path / "trip" / "day 1").mkdir(parents=True)
    (tmp_path / "trip" / "day 1" / "Ä.jpg").write_bytes(b"\xff" * 300_000)
    (tmp_path / "trip" / "list.txt").write_text("tent")
    (tmp_path / "alone.txt").write_text("alone")
    page.element("#pick-folder").send_keys(str(tmp_path / "trip"))
    page.element("#pick-files").send_keys(str(tmp_path / "alone.txt"))
    page.wait_text("#rows", "trip")
    page.wait_text("#rows", "alone.txt")
    with Client(page.cluster[1].control) as client:
        assert b"".join(client.read("trip/day 1/Ä.jpg")) == b"\xff" * 300_000
        assert b"".join(client.read("trip/list.txt")) == b"tent"
        page.press("Remove: alone.txt")
        page.element("#dialog .danger").click()
        wait_until(lambda: "alone.txt" not in page.text("#rows"), 60, "it is gone from the list")
        assert "alone.txt" not in {pin.name for pin in client.pins()}


DROP = """
const transfer = new DataTransfer();
transfer.items.add(new File(["dropped"], "dropped #1?.txt"));
for (const kind of ["dragenter", "dragover", "drop"]) {
  document.body.dispatchEvent(new DragEvent(kind, {dataTransfer: transfer, bubbles: true, cancelable: true}));
}
"""


def test_drag_and_drop_upload_and_logout(page: DashboardPage) -> None:
    page.log_in("store")
    page.driver.execute_script(DROP)
    page.wait_text("#rows", "dropped #1?.txt")
    with Client(page.cluster[0].control) as client:
        assert b"".join(client.read("dropped #1?.txt")) == b"dropped"
    page.element("#logout").click()
    page.wait_text("h1", "requires a token")


def test_read_role_sees_no_write_buttons(page: DashboardPage) -> None:
    page.log_in("read")
    page.wait_text("#rows", "notes.md")
    assert not page.element("#add-files").is_displayed()
    assert not page.driver.find_elements(By.CSS_SELECTOR, '[aria-label^="Remove"]')


def test_page_is_responsive_without_console_errors(page: DashboardPage) -> None:
    page.driver.get_log("browser")  # discard the log entries of earlier tests
    page.log_in("admin")
    page.wait_text("#rows", "notes.md")
    for width in (360, 820, 1400):
        page.driver.resize(width)
        assert page.driver.execute_script("return document.documentElement.scrollWidth") <= width
    requested = page.driver.execute_script("return performance.getEntriesByType('resource').map(one => one.name)")
    origin = page.driver.execute_script("return location.origin")
    assert requested and all(name.startswith(f"{origin}/") for name in requested)
    assert not [entry for entry in page.driver.get_log("browser") if entry["level"] == "SEVERE"]


def test_leader_voters_and_lag_are_shown(page: DashboardPage) -> None:
    page.log_in("read")
    make_key(page.cluster[0].control)
    page.wait_text("#ledger", "voters node-a, node-b, node-c")
    page.wait_text("#node-list", "leader, lag 0")
    page.wait_text("#node-list", "voter, lag 0")


def test_frozen_node_is_marked_stale(page: DashboardPage) -> None:
    page.log_in("read")
    page.wait_text("#headline", "Healthy")
    page.cluster[0].signal(signal.SIGSTOP)
    try:
        page.wait_text("#reasons", "Last updated", 20)
        assert page.driver.find_elements(By.CSS_SELECTOR, "body[data-stale]")
    finally:
        page.cluster[0].signal(signal.SIGCONT)
    page.wait_text("#headline", "Healthy")
    assert not page.driver.find_elements(By.CSS_SELECTOR, "body[data-stale]")


def test_dead_node_is_shown(page: DashboardPage) -> None:
    page.log_in("read")
    page.wait_text("#headline", "Healthy")
    page.cluster[2].kill()
    page.wait_text("#headline", "Degraded: 2 of 3 replicas")
    page.wait_text("#node-list", "dead")
    page.wait_text("#legend", "2 of 3 replicas, no node for more")
    page.wait_text("#repair", "Not possible")
    page.cluster[0].kill()
    page.wait_text("#headline", "The node does not answer", 20)


def test_each_disk_is_shown(page: DashboardPage, tmp_path: Path) -> None:
    disks = [tmp_path / name for name in "abc"]
    for disk in disks:
        disk.mkdir()
    options = {"storage__disks": ",".join(map(str, disks)), "storage__disk_timeout": "60s", "cluster__replicas": "2"}
    with Cluster(tmp_path, 1, gateway__listen="127.0.0.1:0", **options) as cluster:
        single = DashboardPage(cluster, page.driver)
        with Client(cluster[0].control) as client:
            client.store(io.BytesIO(b"text"), name="notes.md")
        single.log_in("read")
        single.wait_text("#reasons", "1 node, 2 replicas of each block")
        single.wait_text(".disks", str(disks[2]))
        disks[1].rename(tmp_path / "away")
        single.wait_text(".disks", "missing")
        single.wait_text("#reasons", "p2pfs-cli disk forget")
