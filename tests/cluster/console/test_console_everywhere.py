"""Work with files as it is deployed: in Chromium and Firefox, behind nginx with HTTPS, on three nodes with one down."""

import contextlib
import json
import shutil
import signal
import subprocess
import tarfile
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("selenium")

from selenium.webdriver.common.keys import Keys

from devtools.harness import browser
from devtools.harness.cluster import Node, free_port, wait_until
from p2pfs import Client
from tests.cluster import buckets
from tests.cluster.console.console_page import DIALOG, Page
from tests.cluster.http.files_client import Files, tar_of
from tests.cluster.http.proxy_servers import CONF, is_open, nginx

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("nginx"), reason="nginx is not installed")]
BROWSERS = [
    pytest.param(kind, id=name, marks=pytest.mark.skipif(not all(programs), reason=f"{name} is not installed"))
    for name, kind, programs in (
        ("chromium", browser.Browser, (browser.CHROMIUM, browser.DRIVER)),
        ("firefox", browser.Firefox, (browser.FIREFOX, browser.GECKODRIVER)),
    )
]
HOLD_CHANGES = """
const send = fetch;
window.held = [];
window.fetch = async (url, options) => {
  if (options?.method === "POST" && !url.includes("dry_run")) await new Promise((go) => held.push(go));
  return send(url, options);
};
"""
HOLD_UPLOADS = """
const { send } = XMLHttpRequest.prototype;
window.held = [];
XMLHttpRequest.prototype.send = function (body) {
  held.push((isBroken) => (isBroken ? this.dispatchEvent(new Event("loadend")) : send.call(this, body)));
};
"""


class ProxiedPage(Page):
    """The console at the proxy's address."""

    def __init__(self, node: Node, driver: Any, url: str) -> None:
        super().__init__(node, driver)
        self.url, self.files = url, Files(node)

    def open(self, path: str, role: str = "admin") -> None:
        self.driver.get(f"{self.url}login?token={self.files.tokens[role]}")
        self.driver.get(self.url + path)

    def bucket(self, name: str, *keys: str, versioning: bool = True) -> str:
        path = f"s3://{name}-{self.driver.name}/"
        self.files.json("POST", "buckets", json.dumps({"name": path[5:-1], "versioning": versioning}).encode(), 201)
        self.files.put(path, tar_of({key: key.encode() for key in keys}))
        return path

    def wait_rows(self, *names: str) -> None:
        self.wait(lambda: self.text("tbody .file-name bdi, main .loading") == " ".join(names), f"the rows {names}")

    def pick_folder(self, folder: Path) -> None:
        """Choose a folder without subfolders. Firefox's driver can choose only files, so they get its name here."""
        picker = self.element("#pick-folder")
        if self.driver.name != "firefox":
            picker.send_keys(str(folder))
            return
        self.driver.execute_script("""
            const [picker, folder] = arguments;
            Object.assign(picker, { webkitdirectory: false, multiple: true });
            Object.defineProperty(File.prototype, "webkitRelativePath", { get() { return `${folder}/${this.name}`; } });
        """, picker, folder.name)
        picker.send_keys("\n".join(map(str, folder.iterdir())))

    def release(self) -> None:
        """Let the next request pass that a script has put into `held`."""
        self.wait(lambda: self.driver.execute_script("return held.length"), "a request")
        self.driver.execute_script("held.shift()()")

    def is_guarded(self) -> bool:
        """Return whether the page would neither be left without a question, nor give way to the login page."""
        return not self.driver.execute_script('return dispatchEvent(new Event("beforeunload", { cancelable: true }))')

    def download(self) -> list[str]:
        """Download the selection, and return the files in the archive."""
        self.press("Download", ".selection")
        folder = self.driver.downloads

        def finished() -> bool:
            with contextlib.suppress(FileNotFoundError):  # Firefox renames its files while it starts
                return [(it.suffix, it.stat().st_size > 0) for it in folder.glob("*")] == [(".tar", True)]
            return False

        self.wait(finished, "a tar")
        (path,) = folder.iterdir()
        with tarfile.open(path) as archive:
            names = [it.name for it in archive if it.isfile()]
        path.unlink()
        return names


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    options = {"gateway__listen": "127.0.0.1:0", "gateway__trusted_proxies": "127.0.0.1"}
    with buckets.serving(tmp_path_factory.mktemp("three"), 3, **options) as cluster:
        wait_until(lambda: len(cluster[0].status()["ledger"]["voters"]) == 3, 120, "three voters")
        cluster[2].kill()
        wait_until(lambda: cluster[0].status()["members"].get("dead") and cluster[0].status()["ledger"]["leader"], 120,
                   "the others go on")
        yield cluster[0]


@contextlib.contextmanager
def proxied(node: Node, folder: Path) -> Iterator[str]:
    subprocess.run([
        "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=127.0.0.1", "-keyout", "privkey.pem",
        "-out", "fullchain.pem",
    ], cwd=folder, check=True, capture_output=True)
    ports = [free_port() for _ in range(4)]
    text = (CONF / "nginx.conf").read_text().replace("127.0.0.1:4880", Files(node).url.split("/")[2])
    with subprocess.Popen(nginx(text, folder, *ports)) as process:
        try:
            wait_until(lambda: is_open(ports[2]), 60, "the proxy listens")
            yield f"https://127.0.0.1:{ports[2]}/"
        finally:
            process.kill()


@pytest.fixture(scope="module")
def url(node: Node, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with proxied(node, tmp_path_factory.mktemp("nginx")) as address:
        yield address


@pytest.fixture(scope="module", params=BROWSERS)
def driver(request: pytest.FixtureRequest) -> Iterator[Any]:
    with request.param() as started:
        yield started


@pytest.fixture
def page(node: Node, driver: Any, url: str) -> ProxiedPage:
    return ProxiedPage(node, driver, url)


@contextlib.contextmanager
def paused(node: Node) -> Iterator[None]:
    node.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.signal(signal.SIGCONT)


def test_a_folder_is_uploaded_deleted_and_restored_and_the_bucket_emptied(page: ProxiedPage, tmp_path: Path) -> None:
    top = page.bucket("trip", "other")
    (tmp_path / "day").mkdir()
    for name in ("a.txt", "b.txt"):
        (tmp_path / "day" / name).write_text("Grüße")
    page.open(f"files?path={top}")
    page.wait_text("#notice", "node-c is dead")
    page.pick_folder(tmp_path / "day")
    page.wait_text("#uploads", "Stored")
    page.press("Delete: day")
    page.confirm("2 files")
    page.wait_rows("other")
    page.press("Removed")
    page.press("Restore: day")
    page.confirm("This restores 2 files")
    page.wait_text("#files", "Nothing to restore")
    page.driver.get(f"{page.url}api/v1/content?path={top}day/a.txt")
    assert page.element("body").text == "Grüße"

    page.files.post("delete", f"{top}other")
    page.open(f"buckets/{top[5:-1]}")
    page.press("Empty bucket")
    page.wait_text(".loss", "cannot be restored")
    assert not page.all(f"{DIALOG} [type=submit]:enabled")
    page.element(f"{DIALOG} input").send_keys(top[5:-1])
    page.finish()
    page.press("Delete bucket")
    page.confirm("The empty bucket")


def test_a_folder_of_a_stored_directory_is_restored(page: ProxiedPage) -> None:
    top = f"stored-{page.driver.name}/"
    page.files.put(top, tar_of({"gone/a": b"a", "kept": b"b"}))
    page.files.post("delete", f"{top}gone/")
    page.open(f"files?path={top}&removed=true")
    page.press("Restore: gone")
    page.wait_text("#files", "Nothing to restore")
    assert page.files.get("content", f"{top}gone/a").body == b"a"


def test_undo_brings_back_all_versions_of_a_pin(page: ProxiedPage) -> None:
    top = f"versions-{page.driver.name}/"
    for content in (b"1", b"2", b"3", b"4", b"5"):
        page.files.put(f"{top}a", content)
    page.open(f"files?path={top}")
    page.press("Delete: a")
    page.confirm("5 versions")
    page.press("Undo", "body")
    page.press("Details and versions: a")
    rows = page.files.rows(f"{top}a", "history")
    assert [row["removed"] for row in rows] == [False] * 5
    page.wait_text(".versions", f"by {rows[0]['author']}")


def test_a_deletion_promises_nothing_for_the_files_that_it_has_not_checked(page: ProxiedPage) -> None:
    page.open(f"files?path={page.bucket('unchecked', 'many/a', 'many/b')}")
    page.driver.execute_script("""
        const send = fetch;
        window.fetch = async (url, options) => (url.includes("dry_run")
          ? Response.json({ ...await (await send(url, options)).json(), next: "more" }) : send(url, options));
    """)  # as after 10,000 files
    page.press("Delete: many")
    page.wait_text(".loss", "at least 2 files")
    assert "2 of them can be restored" in page.text(".loss") and "may be lost for good" in page.text(".loss")


def test_a_deletion_cannot_be_left(page: ProxiedPage) -> None:
    top = f"many-{page.driver.name}/"
    page.files.put(top, tar_of({"a": b""}))
    page.open(f"files?path={top}")
    page.press("Delete: a")
    page.driver.execute_script(HOLD_CHANGES)
    page.submit()
    page.wait(lambda: not page.all("dialog button:enabled:not([type=submit])"), "Cancel and Close are off")
    for _ in range(3):
        page.element("dialog").send_keys(Keys.ESCAPE)
    assert page.all("dialog[open]")
    page.release()
    page.wait_text(".toast", "Deleted a")


def begin_long_move(page: ProxiedPage, name: str) -> str:
    """Rename the folder `old` of a new bucket, and hold the second of the three requests. Return the bucket's path."""
    top = page.bucket(name, *(f"old/{number}" for number in range(201)))
    page.open(f"files?path={top}")
    page.press("Rename or move: old")
    page.driver.execute_script(HOLD_CHANGES)
    page.fill(name="new")
    page.submit()
    page.wait_text(".loss", "201 files")
    page.submit()
    page.release()
    page.wait_text(DIALOG, "100 files so far")
    return top


def test_a_long_move_can_be_stopped(page: ProxiedPage) -> None:
    top = begin_long_move(page, "stopped")
    page.press("Stop", DIALOG)
    page.release()
    page.wait_text(".toast", "Stopped after 200 files")
    assert len(page.files.listed(f"{top}old/")) == 1


def test_a_long_move_that_outlasts_the_login_says_how_far_it_came(page: ProxiedPage) -> None:
    begin_long_move(page, "halfway")
    assert page.is_guarded()
    page.driver.delete_all_cookies()
    page.release()
    page.wait_text("#notice", "Your login has ended")
    page.wait_text("dialog .error", "Stopped after at least 100 files")
    assert page.is_guarded()


def test_a_merge_into_a_shared_folder_is_a_question(page: ProxiedPage) -> None:
    top = page.bucket("merge", "private/a", "public/b", versioning=False)
    page.files.json("POST", "shares", json.dumps({"ref": f"{top}public/"}).encode(), 201)
    page.open(f"files?path={top}")
    page.press("Rename or move: private")
    page.fill(name="public")
    page.submit()
    page.wait_text(".loss", "exists already")
    assert page.files.listed(top) == ["private", "public"]
    page.confirm("anyone who has its link")
    page.wait_rows("public")


def test_a_rule_that_another_has_changed_is_not_overwritten(page: ProxiedPage) -> None:
    route = f"buckets/{page.bucket('rules')[5:-1]}"
    page.files.json("POST", f"{route}/lifecycle", b'{"id": "r", "expire_days": 30}')
    page.open(route)
    page.press("Edit: r")
    page.fill(expire_days="1")
    page.files.json("POST", f"{route}/lifecycle", b'{"id": "r", "expire_days": 365}')
    page.submit()
    page.wait_text("dialog .error", "changed in the meantime")
    page.press("Cancel", DIALOG)
    page.wait_text("#lifecycle", "365 days")


def test_typing_goes_on_while_a_search_arrives(page: ProxiedPage) -> None:
    name = unicodedata.normalize("NFD", "résumé")
    page.open(f"files?path={page.bucket('search', name, 'other')}")
    page.wait_rows("other", name)
    page.driver.execute_script("""
        const push = history.pushState.bind(history);
        history.pushState = (...given) => { push(...given); document.querySelector("#search").value += "s"; };
    """)  # a key that is pressed just as the first letters are sent
    page.element("#search").send_keys("ré")
    page.wait_rows(name)
    page.element("#search").send_keys("umé")
    page.wait(lambda: page.driver.current_url.endswith("search=r%C3%A9sum%C3%A9"), "all letters are searched")
    page.driver.back()
    page.wait(lambda: page.element("#search").get_property("value") == "", "the box follows the address")


def test_all_that_is_selected_is_downloaded(page: ProxiedPage) -> None:
    keys = [f"{number:03} {'long name ' * 9}.txt" for number in range(101)]
    top = page.bucket("select", *keys)
    for path, expected in ((top, keys[:100]), (page.bucket("few", "a", "b/c"), None), ("", None)):
        page.open(f"files?path={path}")
        page.element("thead [type=checkbox]").click()
        names = page.download()
        assert names == expected if expected else f"few-{page.driver.name}/b/c" in names


@pytest.mark.parametrize("kind", ["bucket", "pin"])
@pytest.mark.parametrize("text", ["shorter", "longer-than-before"])
def test_a_file_that_changes_is_named_and_the_others_arrive(
    page: ProxiedPage, tmp_path: Path, kind: str, text: str
) -> None:
    top = page.bucket(text) if kind == "bucket" else f"{text}-{page.driver.name}/"
    (folder := tmp_path / "work").mkdir()
    for name in "abcdefgh":
        (folder / name).write_text("first text")
    page.open(f"files?path={top}")
    page.wait(lambda: not page.all(".loading") and page.all("#pick-folder"), "the folder")
    page.driver.execute_script("""
        addEventListener("change", ({ target }) => { window.sizes = [...target.files].map((it) => it.size); }, true);
    """)  # a browser may look at a file only when it is asked
    with paused(page.node):
        page.pick_folder(folder)
        page.wait(lambda: page.driver.execute_script("return window.sizes"), "the folder is chosen")
        (folder / "b").write_text(text)
    page.wait_text("#uploads [role=alert]", f"1 file not stored. {top}work/b It has changed")
    assert page.files.listed(f"{top}work/") == list("acdefgh")
    page.element("#uploads input").send_keys(str(folder / "b"))
    page.wait_text("#uploads", "Stored")
    assert page.files.get("content", f"{top}work/b").body == text.encode()


def test_files_that_change_one_after_another_are_not_blamed_on_the_node(page: ProxiedPage, tmp_path: Path) -> None:
    top = f"busy-{page.driver.name}/"
    (folder := tmp_path / "work").mkdir()
    for name in "abcdef":
        (folder / name).write_text("first text")
    page.open(f"files?path={top}")
    page.wait_text("#files", "This folder is empty")
    page.driver.execute_script(HOLD_UPLOADS)
    page.pick_folder(folder)
    for name in "abcd":  # more often than a request is repeated
        page.wait(lambda: page.driver.execute_script("return held.length"), "a request")
        (folder / name).unlink()
        page.driver.execute_script("held.shift()(true)")  # as a browser ends it, Firefox only after a timeout
    page.release()
    page.wait_text("#uploads [role=alert]", "4 files not stored")
    assert page.files.listed(f"{top}work/") == ["e", "f"]


def test_a_file_that_vanishes_from_a_dropped_folder_is_named(page: ProxiedPage) -> None:
    top = page.bucket("dropped")
    page.open(f"files?path={top}")
    page.wait_text("#files", "This folder is empty")
    page.driver.execute_async_script("""
        const files = [
          { name: "gone", file: (_, fail) => fail(new DOMException("not found", "NotFoundError")) },
          { name: "kept", file: (give) => give(new File(["text"], "kept")) },
        ];
        const reader = { readEntries: (give) => give(files.splice(0)) };
        const folder = { name: "work", isDirectory: true, createReader: () => reader };
        const dataTransfer = { types: ["Files"], items: [{ webkitGetAsEntry: () => folder }] };
        const drop = () => (dispatchEvent(Object.assign(new Event("drop", { cancelable: true }), { dataTransfer }))
          ? requestAnimationFrame(drop) : arguments[0]());
        drop();
    """)  # a driver cannot drop a folder; the page listens once it has been painted
    page.wait_text("#uploads [role=alert], .toast", f"1 file not stored. {top}work/gone It has changed")
    assert page.files.listed(f"{top}work/") == ["kept"]


def test_an_unanswered_question_about_an_upload_outlasts_the_login(page: ProxiedPage, tmp_path: Path) -> None:
    top = page.bucket("asked", "a", versioning=False)
    (tmp_path / "a").write_text("new")
    page.open(f"files?path={top}")
    page.wait_rows("a")
    assert not page.is_guarded()
    page.element("#pick-files").send_keys(str(tmp_path / "a"))
    page.wait_text("#uploads", "It exists already")
    assert page.is_guarded()
    page.driver.delete_all_cookies()
    page.press("Removed")
    page.wait_text("#notice", "Your login has ended")
    page.press("Replace", "#uploads")
    page.driver.execute_script("fetch(`/login?token=${arguments[0]}`)", page.files.tokens["store"])  # as in another tab
    page.wait_text("#uploads", "Stored")
    assert page.files.get("content", f"{top}a").body == b"new"


def test_a_cancelled_upload_says_what_was_stored(page: ProxiedPage, tmp_path: Path) -> None:
    top = page.bucket("cancelled")
    for name in "abcdefgh":
        (tmp_path / name).write_text(name)
    page.open(f"files?path={top}")
    page.wait_text("#files", "This folder is empty")
    page.driver.execute_script(HOLD_UPLOADS)
    page.pick_folder(tmp_path)
    page.wait(lambda: page.driver.execute_script("return held.length") == 3, "three requests are under way")
    page.press(f"Cancel: {tmp_path.name}", "#uploads")
    for _ in range(3):
        page.release()
    page.wait_text("#uploads", "Cancelled. 3 of 8 files had been stored.")
    assert len(page.files.listed(f"{top}{tmp_path.name}/")) == 3


def test_an_upload_outlasts_the_login(page: ProxiedPage, tmp_path: Path) -> None:
    top = page.bucket("login")
    (tmp_path / "a").write_bytes(bytes(5_000_000))
    page.open(f"files?path={top}")
    page.wait_text("#files", "This folder is empty")
    page.driver.execute_script("""
        const { send } = XMLHttpRequest.prototype;
        XMLHttpRequest.prototype.send = function (body) {
          XMLHttpRequest.prototype.send = send;
          window.go = () => send.call(this, body);
        };
    """)
    page.element("#pick-files").send_keys(str(tmp_path / "a"))
    page.wait(lambda: page.driver.execute_script("return Boolean(window.go)"), "the upload begins")
    page.driver.delete_all_cookies()
    page.driver.execute_script("go()")
    page.wait_text("#uploads", "Your login has ended")
    page.driver.execute_script("fetch(`/login?token=${arguments[0]}`)", page.files.tokens["store"])  # as in another tab
    page.wait_text("#uploads", "Stored")
    assert page.files.listed(top) == ["a"]


def test_errors_last_as_long_as_the_node_is_down(driver: Any, tmp_path: Path) -> None:
    with (
        buckets.serving(tmp_path, gateway__listen=f"127.0.0.1:{free_port()}") as (node,),
        proxied(node, tmp_path) as url,
    ):
        page = ProxiedPage(node, driver, url)
        with Client(node.control) as client:
            client.store(Path(__file__), name="a")
        page.open("files")
        page.wait_rows("a")
        node.stop()
        page.press("Removed")
        page.wait_text("#files .error", "The node does not answer")
        page.element("#logout").click()
        page.wait_text(".toast", "You are still logged in")
        node.start()
        page.wait(lambda: "Nothing to restore" in page.text("#files") and not page.all("#files .error"), "it recovers")
        page.press("Try again", ".toast")
        page.wait_text("h1", "Log in to p2pfs")
