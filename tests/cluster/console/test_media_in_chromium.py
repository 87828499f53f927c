"""Tests in Debian's Chromium that audio and video play in a tab of their own, and that pages stay sandboxed."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("selenium")

from devtools.harness import browser
from p2pfs import Client
from tests.cluster import buckets
from tests.cluster.console.dashboard_page import DashboardPage

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not (browser.CHROMIUM and browser.DRIVER and shutil.which("ffmpeg")),
        reason="apt-get install chromium chromium-driver ffmpeg",
    ),
]


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DashboardPage]:
    folder = tmp_path_factory.mktemp("media")
    with (
        buckets.serving(folder, gateway__listen="127.0.0.1:0", gateway__share_listen="127.0.0.1:0") as cluster,
        browser.Browser(flags=["--autoplay-policy=no-user-gesture-required", "--mute-audio"]) as driver,
    ):
        yield DashboardPage(cluster, driver)


def play_and_seek(page: DashboardPage, url: str) -> None:
    def run(script: str) -> object:
        return page.driver.execute_script(f"const player = document.querySelector('video'); {script}")

    page.driver.get(url)
    page.until(lambda: run("player.play(); return player.currentTime > 0"), f"{url} plays", 15)
    run("player.currentTime = 50")
    page.until(lambda: run("return player.currentTime > 50.1 && !player.error"), f"{url} plays after a seek", 15)


@pytest.mark.parametrize(("name", "source"), [
    ("film.mp4", "testsrc=d=60:r=5,noise=alls=60:allf=t -pix_fmt yuv420p -preset ultrafast"), ("song.mp3", "sine=d=60"),
], ids=["video", "audio"])
def test_media_plays_and_seeks(page: DashboardPage, tmp_path: Path, name: str, source: str) -> None:
    subprocess.run(["ffmpeg", "-f", "lavfi", "-i", *source.split(), tmp_path / name], check=True, timeout=60)
    with Client(page.cluster[0].control) as client:
        cid = client.store(tmp_path / name).cid
        play_and_seek(page, client.share(name).url)
    page.log_in("read")
    for path in (f"ipfs/{cid}", f"pins/{name}", f"api/v1/content?path={name}") * 2:  # the second time from the cache
        play_and_seek(page, f"{page.url}/{path}")


def test_pages_that_claim_to_be_media_have_no_origin(page: DashboardPage) -> None:
    s3 = buckets.boto(page.cluster[0])
    s3.create_bucket(Bucket="pages")
    page.log_in("admin")
    for number, kind in enumerate(("text/html", "image/svg+xml", "text/xml", "video/mp4,text/html")):
        s3.put_object(Bucket="pages", Key=str(number), Body=b"<p>text</p>", ContentType=kind)
        for _ in ("200", "304"):
            page.driver.get(f"{page.url}/api/v1/content?path=s3://pages/{number}")
            assert page.driver.execute_script("return window.origin") == "null", kind


def test_the_dialog_uses_the_port_for_links_and_says_who_reaches_it(page: DashboardPage) -> None:
    page.store("note.txt")
    page.log_in("admin")
    page.press("Share: note.txt")
    page.press("Create link")
    page.wait_text("dialog .advice", "For others, set [gateway] share_listen")
    with Client(page.cluster[0].control) as client:
        assert page.value("Link") == client.shares()[0].url
