"""End-to-end tests of the console's frame, its Files page and its share links, in Debian's Chromium."""

import base64
import io
import tarfile
import wave
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

pytest.importorskip("selenium")

from selenium.webdriver.common.keys import Keys

from devtools.harness import browser
from devtools.harness.browser import Browser
from devtools.harness.cluster import Cluster, free_port
from devtools.harness.s3 import S3Client
from p2pfs import Client
from tests.cluster.console.dashboard_page import DashboardPage

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (browser.CHROMIUM and browser.DRIVER), reason="apt-get install chromium chromium-driver"),
]
HOSTILE = "<img src=x onerror=\"document.title='run'\"> #1?&%41.html"
SCRIPT = "<script>top.document.title = 'run'</script>"
PIXEL = base64.b64decode(
    "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="
)
FIRST_PAGE_BYTES = 200_000


@pytest.fixture(scope="module")
def driver() -> Iterator[Browser]:
    with Browser() as started:
        yield started


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory, driver: Browser) -> Iterator[DashboardPage]:
    with Cluster(tmp_path_factory.mktemp("page"), 1, gateway__listen="127.0.0.1:0") as cluster:
        opened = DashboardPage(cluster, driver)
        opened.store("docs/notes.md", b"older")
        opened.store("docs/notes.md", b"newer!")
        opened.store(f"docs/{HOSTILE}", SCRIPT.encode())
        yield opened


def write(folder: Path, files: dict[str, bytes]) -> Path:
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    return folder


def test_first_page_is_small_local_and_fits_every_width(page: DashboardPage) -> None:
    page.driver.execute_cdp_cmd("Network.clearBrowserCache", {})
    page.errors()
    page.log_in("admin", "/files?path=docs/")
    page.wait_rows(HOSTILE, "notes.md")
    loaded = page.driver.execute_script(
        "return performance.getEntries().filter(one => 'transferSize' in one)"
        ".map(one => [one.name, one.decodedBodySize])"
    )
    assert all(name.startswith(f"{page.url}/") for name, _ in loaded)
    assert 50_000 < sum(size for _, size in loaded) < FIRST_PAGE_BYTES  # even without compression
    for width in (360, 820, 1400):
        page.driver.resize(width)
        assert page.driver.execute_script("return document.documentElement.scrollWidth") <= width
        assert page.element("#health").is_displayed()
    assert not page.errors()


def test_addresses_survive_login_back_and_reload(page: DashboardPage) -> None:
    page.log_in("read")
    page.element("#logout").click()
    page.wait_text("h1", "Log in to p2pfs")
    page.driver.get(f"{page.url}/files?path=docs/&search=notes")
    page.element("summary").click()
    page.element("#token").send_keys("mistyped", Keys.ENTER)
    page.wait_text(".error", "token")
    page.element("#token").send_keys(page.api.tokens["read"], Keys.ENTER)
    page.wait_rows("notes.md")
    page.press("notes.md")
    page.wait_text("#preview pre", "newer!")
    page.driver.refresh()
    page.wait_text("#preview pre", "newer!")
    page.driver.back()
    page.until(lambda: not page.texts("dialog"), "the preview closes")
    page.press("Files")
    page.wait_text("h1", "Files")
    page.element("body").send_keys("/")
    page.type("ONERROR")
    page.wait_rows(f"docs/{HOSTILE}")


def test_hidden_tabs_leave_connections_free(page: DashboardPage) -> None:
    first, limit = page.driver.current_window_handle, 6  # of connections to one host
    page.log_in("read")
    for _ in range(limit + 1):
        page.driver.switch_to.new_window("tab")
        page.driver.get(f"{page.url}/files?path=docs/")
        page.wait_rows(HOSTILE, "notes.md")
    for tab in set(page.driver.window_handles) - {first}:
        page.driver.switch_to.window(tab)
        page.driver.close()
    page.driver.switch_to.window(first)
    page.store("late.txt")
    page.wait_text("#files", "late.txt")  # the first tab listens again


def test_controls_follow_the_role(page: DashboardPage) -> None:
    offered = {}
    for role in ("read", "store", "admin"):
        page.log_in(role, "/files?path=docs/")
        page.wait_rows(HOSTILE, "notes.md")
        selectors = {"upload": "#pick-files", "share": '[title="Share"]', "delete": '[title="Delete"]'}
        offered[role] = {name for name, selector in selectors.items() if page.texts(selector)}
    assert offered == {"read": set(), "store": {"upload", "share"}, "admin": {"upload", "share", "delete"}}


def test_previews_decode_and_run_nothing(page: DashboardPage) -> None:
    sound = io.BytesIO()
    with wave.open(sound, "wb") as file:
        file.setparams((1, 1, 8000, 0, "NONE", ""))
        file.writeframes(bytes(8000))
    files = {
        "1.html": SCRIPT.encode(), "2.txt": "Grüße".encode("utf-16"), "3.txt": "café".encode("latin-1"),
        "4.bin": bytes(100), "5.wav": sound.getvalue(), "6.mp4": bytes(100), "7.pdf": b"%PDF-1.4\n",
    }
    for name, data in files.items():
        page.store(f"media/{name}", data)
    page.log_in("read", "/files?path=media/")
    page.press("1.html")
    for text in (SCRIPT, "Grüße", "café", "No preview"):
        page.wait_text(".stage", text)
        page.type(Keys.ARROW_RIGHT)
    page.until(lambda: page.element("audio").get_property("duration") == 1, "the sound is decoded")
    page.press("Next file")
    page.wait_text(".stage", "could not load or decode")
    page.press("Next file")
    source = urlsplit(str(page.element(".stage iframe").get_attribute("src")))
    assert page.api.request("GET", f"content?{source.query}").headers["Content-Security-Policy"].startswith("sandbox")
    assert "run" not in page.driver.title


def test_an_old_version_is_restored(page: DashboardPage) -> None:
    page.store("plans/plan.txt", b"first")
    page.store("plans/plan.txt", b"second")
    page.log_in("store", "/files?path=plans/")
    page.press("Details and versions: plan.txt")
    page.wait_text(".holders", "node-a")
    page.press("Restore this version")
    page.wait_text(".versions li:first-child", "5 bytes")
    assert page.read("plans/plan.txt") == b"first"


def test_a_folder_becomes_a_pin_and_takes_what_is_dropped(page: DashboardPage, tmp_path: Path) -> None:
    page.log_in("store")
    page.upload(write(tmp_path / "trip", {"day 1/Ä.jpg": b"\xff" * 300_000, "list.txt": b"tent"}))
    page.press("trip")
    page.wait_rows("day 1", "list.txt")
    write(tmp_path, {"dropped #1?.txt": b"dropped", "maps/north/a.txt": b"map"})
    page.drop(tmp_path / "dropped #1?.txt", tmp_path / "maps")
    page.wait_rows("day 1", "maps", "dropped #1?.txt", "list.txt")
    assert page.read("trip/maps/north/a.txt") == b"map"
    assert page.read("trip/day 1/Ä.jpg") == b"\xff" * 300_000
    assert page.read("trip/dropped #1?.txt") == b"dropped"

    page.log_in("admin")
    page.press("Details and versions: trip")
    page.element(".versions li:nth-child(2) a").click()
    page.wait_rows("day 1", "list.txt")  # the drop made one version
    assert not page.texts('[title="Delete"]')
    page.log_in("admin", "/files?path=trip/")
    page.press("Delete: list.txt")
    page.wait_text(".loss", "earlier versions")
    page.press("Delete")
    page.wait_rows("day 1", "maps", "dropped #1?.txt")


def test_deleting_a_pin_is_undone(page: DashboardPage) -> None:
    page.store("drafts/letter.txt")
    page.log_in("admin", "/files?path=drafts/")
    page.press("Delete: letter.txt")
    page.wait_text(".loss", "can be restored under Removed until")
    page.press("Delete")
    page.wait_rows()
    page.press("Undo")
    page.wait_rows("letter.txt")


def test_an_upload_asks_before_it_overwrites_and_can_be_retried(page: DashboardPage, tmp_path: Path) -> None:
    page.api.json("POST", "buckets", b'{"name": "plain"}', 201, **{"Content-Type": "application/json"})
    page.store("s3://plain/a.txt", b"kept")
    page.log_in("store", "/files?path=s3://plain/")
    page.upload(write(tmp_path, {"a.txt": b"new"}) / "a.txt")
    page.wait_text("#uploads", "exists already")
    assert page.read("s3://plain/a.txt") == b"kept"
    page.press("Replace")
    page.wait_text("#uploads", "Stored")
    assert page.read("s3://plain/a.txt") == b"new"

    page.api.json("PUT", "buckets/plain/quota", b'{"bytes": 10}', **{"Content-Type": "application/json"})
    page.upload(write(tmp_path, {"b.txt": bytes(20_000_000)}) / "b.txt")
    page.wait_text("#uploads .failed", "quota")
    page.api.json("PUT", "buckets/plain/quota", b'{"bytes": 0}', **{"Content-Type": "application/json"})
    page.press("Retry")
    page.wait_rows("a.txt", "b.txt")


def test_pages_selection_archive_and_final_deletion(page: DashboardPage, tmp_path: Path) -> None:
    page.api.json("POST", "buckets", b'{"name": "many"}', 201, **{"Content-Type": "application/json"})
    names = [f"{number:03}.txt" for number in range(102)]
    page.log_in("admin", "/files?path=s3://many/")
    page.upload(write(tmp_path / "logs", dict.fromkeys(names, b"line")))
    page.wait_text("#uploads", "Stored")
    page.press("logs")
    page.wait_rows(*names[:100])
    page.press("Next")
    page.wait_rows(*names[100:])
    page.store("s3://many/logs/new.txt")
    page.wait_rows(*names[100:], "new.txt")  # without a reload

    page.press("Select: 101.txt")
    page.press("Select: new.txt")
    page.wait_text(".selection", "2 selected")
    link = urlsplit(str(page.element(".selection a[download]").get_attribute("href")))
    with tarfile.open(fileobj=io.BytesIO(page.api.request("GET", f"archive?{link.query}").body)) as archive:
        assert [Path(entry.name).name for entry in archive if entry.isfile()] == ["101.txt", "new.txt"]

    page.press("many")
    page.press("Delete: logs")
    page.wait_text(".loss", "103 files")
    page.wait_text(".loss", "cannot be restored")
    assert not page.element("dialog .danger").is_enabled()
    page.element("dialog input").send_keys("delete", Keys.ENTER)
    page.wait_rows()


def test_a_first_day_without_a_terminal(driver: Browser, tmp_path: Path) -> None:
    (tmp_path / "nodes").mkdir()
    cluster, s3_port = Cluster(tmp_path / "nodes", 3, gateway__listen="127.0.0.1:0"), free_port()
    cluster[0].options["s3.listen"] = f"127.0.0.1:{s3_port}"
    with cluster:
        page = DashboardPage(cluster, driver)
        page.log_in("admin")
        page.wait_text("#health", "Healthy")
        page.wait_text("#files", "Nothing is stored yet")

        page.press("Buckets")
        page.press("Create bucket")
        page.element('dialog [name="name"]').send_keys("photos", Keys.ENTER)
        page.press("photos")
        page.press("Enable")
        page.wait_text("main", "Suspend")

        page.press("Keys")
        page.press("Create key")
        page.element('dialog [name="name"]').send_keys("laptop", Keys.ENTER)
        s3 = S3Client([s3_port], page.value("Secret key"), page.value("Access key"))
        page.press("Done")

        page.press("Files")
        page.press("photos")
        page.wait_text("#files", "This folder is empty")
        page.upload(write(tmp_path / "trip", {"beach.png": PIXEL, "list.txt": b"tent and stove"}))
        page.press("trip")
        page.wait_rows("beach.png", "list.txt")
        assert s3("GET", "/photos/trip/beach.png").body == PIXEL

        page.press("beach.png")
        page.until(lambda: page.element(".stage img").get_property("naturalWidth") == 1, "the image is decoded")
        page.press("Next file")
        page.wait_text(".stage", "tent and stove")
        page.press("Share")
        page.press("Create link")
        link = page.value("Link")
        page.press("All links")
        page.wait_rows("s3://photos/trip/list.txt")
        with Browser() as guest:
            guest.get(link)
            assert "tent and stove" in guest.page_source
            guest.get(f"{page.url}/files?path=s3://photos/")
            assert "Log in to p2pfs" in guest.page_source
            page.press("Revoke")
            page.wait_text(".loss", "loses access")
            page.press("Revoke")
            page.wait_text("#shares", "Nothing is shared")
            page.until(lambda: guest.get(link) or "tent and stove" not in guest.page_source, "the link stops working")

        page.driver.get(f"{page.url}/files?path=s3://photos/trip/")
        page.press("Delete: list.txt")
        page.wait_text(".loss", "can be restored")
        page.press("Delete")
        page.wait_rows("beach.png")
        assert s3("GET", "/photos/trip/list.txt").status == 404
        page.press("Removed")
        page.press("Restore: list.txt")
        page.wait_text("#files", "Nothing to restore")
        page.press("Current")
        page.wait_rows("beach.png", "list.txt")

        cluster[2].kill()
        page.wait_text("#health", "Degraded")
        page.press("list.txt")
        page.wait_text(".stage", "tent and stove")
        page.type(Keys.ESCAPE)
        page.press("Details")
        page.wait_text("#headline", "node-c is dead")
        cluster[0].kill()
        page.wait_text("#health", "No answer")


def test_a_pin_is_shared_although_an_object_has_its_name(tmp_path: Path, driver: Browser) -> None:
    with Cluster(tmp_path, 1, gateway__listen="127.0.0.1:0") as cluster, Client(cluster[0].control) as client:
        client.create_bucket("twin")
        for name in ("twin/a#1", "s3://twin/a#1"):
            client.store([name.encode()], name=name)
        page = DashboardPage(cluster, driver)
        page.log_in("admin", "/files?path=twin/")
        page.press("Share: a#1")
        page.press("Create link")
        assert b"".join(client.read(page.value("Link"))) == b"twin/a#1"
