"""Tests the console's first page and its disk actions in Chromium, on one machine with four disks."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("selenium")

from devtools.harness import browser
from devtools.harness.block_copies import block_copies
from devtools.harness.browser import Browser
from devtools.harness.s3 import S3Client, send
from p2pfs.health.capacity_trend import ALL_INODES, DAY_S, SpaceSample
from p2pfs.health.recorders import CAPACITY
from tests.cluster import buckets
from tests.cluster.console.console_page import DIALOG, Page, s3_port
from tests.cluster.http.api_client import Api

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (browser.CHROMIUM and browser.DRIVER), reason="apt-get install chromium chromium-driver"),
]
MIB = 1024 * 1024


@pytest.fixture(scope="module")
def driver() -> Iterator[Browser]:
    with Browser() as started:
        yield started


@pytest.fixture
def disks(tmp_path: Path) -> list[Path]:
    paths = [tmp_path / name for name in ("a", "<i>b", "c", "d")]
    for path in paths:
        path.mkdir()
    return paths


@pytest.fixture
def page(driver: Browser, disks: list[Path], tmp_path: Path) -> Iterator[Page]:
    with buckets.serving(
        tmp_path, gateway__listen="127.0.0.1:0", storage__disks=",".join(map(str, disks)),
        storage__disk_timeout="60s", storage__max_size="90MiB",
    ) as cluster:
        yield Page(cluster[0], driver)


def fill(page: Page, objects: int, size: int) -> S3Client:
    s3 = S3Client([s3_port(page.node)])
    s3("PUT", "/backups")
    for number in range(objects):
        assert s3("PUT", f"/backups/{number}", os.urandom(size)).status == 200
    return s3


def test_objects_alone_fill_a_node(page: Page) -> None:
    page.node.stop()
    page.node.options["storage.max_size"] = "180MiB"  # on smaller disks, chance may fill three to the last 2 MiB
    page.node.start()
    page.open("", "read")
    page.wait_text("#headline", "some disks are on one device")
    assert page.element("#health").get_attribute("data-verdict") == "degraded"
    page.wait_text("#reasons", "3 replicas does not survive the loss of a disk")  # all are on one
    page.wait_text("#forecast", "No forecast yet")
    assert send(s3_port(page.node), "GET", "/minio/health/live").status == 200
    s3 = fill(page, 1, MIB)
    assert Api(page.node).json("GET", "usage")["fits_bytes"] == page.node.json("df")[0]["fits"]
    assert [s3("PUT", "/backups/large", os.urandom(54 * MIB)).status, s3("GET", "/backups/none").status] == [200, 404]
    page.wait_text("#headline", "nearly full")
    page.open("", "read")
    page.wait_text("#totals", "Objects 2 Buckets 1 In buckets 55 MiB Pins 0 Nodes 1 Disks 4")
    page.wait_text("#problems", "suggestion")
    assert page.text("#problems").count("nearly full") == 1
    page.wait_text("#errors", "0 server (5xx) 1 client (4xx)")
    assert page.text("#requests b") == "4"
    page.open("?path=s3://backups/", "read")
    page.wait_text("#files", "large")


def test_the_forecast_comes_from_the_saved_history(page: Page) -> None:
    page.node.stop()
    now = int(time.time())
    CAPACITY.save(page.node.data_dir, [SpaceSample(now - (9 - it) * DAY_S, it * MIB, 90 * MIB, 1) for it in range(10)])
    page.node.start()
    page.open("")
    page.wait_text("#forecast", "Full in about 3 months at 341 KiB a day")
    assert page.text("#fits") == "Room for 30 MiB more which takes 90 MiB with 3 replicas"
    assert page.text("#space .values") == "100 MiB 50 MiB 0"
    month = page.text("#space .times")
    page.press("Week")
    page.wait(lambda: page.text("#space .times") != month, "another axis")
    for width in (360, 700, 1020, 1220, 1400):
        page.driver.resize(width)
        assert page.driver.execute_script("return document.documentElement.scrollWidth") <= width


def test_the_forecast_warns_if_inodes_run_out_first(page: Page) -> None:
    page.node.stop()
    now, step = int(time.time()), ALL_INODES // 10
    samples = [SpaceSample(now - (9 - it) * DAY_S, it * MIB, 90 * MIB, 1, 1 + it * step) for it in range(10)]
    CAPACITY.save(page.node.data_dir, samples)
    page.node.start()
    page.open("")
    page.wait_text("#forecast.soon", "a disk runs out of inodes before space")


def test_a_disk_is_drained_and_used_again(page: Page, disks: list[Path]) -> None:
    fill(page, 5, 100)
    page.open("cluster", "store")
    page.wait_text(".disks", str(disks[1]))
    assert not page.all(".disks button")
    page.open("cluster")
    page.press(f"Drain: {disks[1]}")
    page.finish()
    page.wait_text(".disks .badge", "drained")
    page.press(f"Drain: {disks[2]}")
    page.submit()
    page.wait_text(f"{DIALOG} .error", "add a disk first")
    page.press("Cancel", DIALOG)
    page.press(f"Use again: {disks[1]}")
    page.wait(lambda: not page.all(".disks .badge"), "it is in use")
    api = Api(page.node)
    api.json("DELETE", f"disks/{page.node.status()['disks'][0]['id']}", status=409)
    api.json("POST", "disks/none/drain", status=404)


def test_a_dead_disk_stands_once_and_is_forgotten(page: Page, disks: list[Path]) -> None:
    fill(page, 5, 100)
    disks[1].rename(disks[1].with_name("away"))
    page.open("")
    page.wait_text("#problems", "p2pfs-cli disk replace")
    page.wait_text("#headline", "is missing")  # the check that finds it gone first calls it failed
    assert page.text("#headline").startswith(f"Disk {disks[1]} ")
    page.wait_text("#history", f"The disk {disks[1]} of")
    page.wait_text("#forecast", "a disk is away")
    page.wait_text("#problems", "suggestion")
    assert page.text("#safety").count("is missing") == 1 and "Disks 3 of 4" in page.text("#totals")
    page.press("Nodes and disks")
    page.press(f"Forget: {disks[1]}")
    page.confirm("No loss is to be expected")
    page.wait(lambda: "missing" not in page.text(".disks"), "it is forgotten")
    page.press("Overview", "nav")
    page.wait_text("#headline", f"the disk {disks[1]} of node-a is unused")
    page.wait_text("#history", "is unused")
    assert "Over after" not in page.text("#history")


def test_a_failing_disk_is_marked(page: Page, disks: list[Path]) -> None:
    fill(page, 30, 100)
    for copy in block_copies(disks[0]):
        copy.flip_bit(0)
    page.node.cli("scrub", "--wait", check=False)
    page.open("")
    page.wait_text("#problems", "p2pfs-cli disk accept")
    page.open("cluster")
    page.wait_text(".disks", "of its blocks were corrupt or unreadable")


def test_a_file_on_one_device_is_not_green(page: Page) -> None:
    fill(page, 1, 100)
    page.open("files?path=s3://backups/")
    page.press("Details and versions: 0")
    advice = page.element("dialog .advice")
    page.driver.execute_script("arguments[0].style.color = 'var(--whole)'", advice)  # to learn what green is
    assert advice.value_of_css_property("border-left-color") != advice.value_of_css_property("color")


def test_a_single_disk_is_healthy_without_redundancy(driver: Browser, tmp_path: Path) -> None:
    with buckets.serving(tmp_path, gateway__listen="127.0.0.1:0") as cluster:
        fill(page := Page(cluster[0], driver), 1, 100)
        page.open("")
        page.wait_text("#headline", "Healthy, but without redundancy")
        assert page.element("#health").get_attribute("data-verdict") == "degraded"


def test_fewer_replicas_after_a_forgotten_member_are_not_green(driver: Browser, tmp_path: Path) -> None:
    with buckets.serving(tmp_path, 3, gateway__listen="127.0.0.1:0") as cluster:
        fill(page := Page(cluster[0], driver), 1, 100)
        page.open("")
        page.wait_text("#headline", "all data has its full redundancy")
        cluster[2].kill()
        page.wait_text("#history", "node-c is dead")
        cluster[0].cli("forget", "node-c")
        page.wait_text("#history", "Given up after")
        page.wait_text("#headline", "2 of 3 replicas")
        assert page.element("#health").get_attribute("data-verdict") == "degraded"


def test_a_rebuild_between_disks_shows_progress(page: Page, disks: list[Path]) -> None:
    fill(page, 20, MIB)
    page.node.stop()
    page.node.options["repair.rate"] = "1MiB"
    page.node.start()
    page.open("cluster")
    disks[1].rename(disks[1].with_name("away"))
    page.wait_text("#repair", "MiB copied")


def test_forget_first_names_what_would_be_lost(page: Page, disks: list[Path]) -> None:
    fill(page, 60, 100)
    page.node.stop()
    for disk in disks[1:]:
        disk.rename(disk.with_suffix(".away"))
    page.node.start()
    for address in ("buckets", "buckets/backups"):
        page.open(address)
        page.wait_text("main", "1 of 3 replicas")
    page.open("cluster")
    page.press(f"Forget: {disks[1]}")
    page.wait_text(".loss li", "backups/")
    assert not page.all(f"{DIALOG} [type=submit]:enabled"), "its path must be typed"
    assert [it["state"] for it in page.node.status()["disks"]].count("missing") == 3
