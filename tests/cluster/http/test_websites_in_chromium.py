"""A site's scripts and the console's session, in Debian's Chromium."""

from collections.abc import Iterator
from typing import Any

import pytest

pytest.importorskip("selenium")

from selenium.webdriver.support.ui import WebDriverWait

from devtools.harness import browser
from devtools.harness.browser import Browser
from tests.cluster.http.sites import INDEX, Sites, sites  # noqa: F401

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (browser.CHROMIUM and browser.DRIVER), reason="apt-get install chromium chromium-driver"),
]
PRIVATE = ("/api/v1/content?path=s3://vault/a.js", "/pins/vault/a.js")
LOAD = """
const [url, done] = arguments;
document.head.append(Object.assign(document.createElement("script"), {
  src: url, onload: () => done(true), onerror: () => done(false),
}));
"""
FETCH = "const [url, options, done] = arguments; fetch(url, options).then((it) => done(it.status), () => done(null));"


@pytest.fixture(scope="module")
def driver(sites: Sites) -> Iterator[Browser]:  # noqa: F811
    sites.make("blog", INDEX, "index.html")
    sites.s3.create_bucket(Bucket="vault")
    sites.s3.put_object(Bucket="vault", Key="a.js", Body=b"window.secret = 1", ContentType="text/javascript")
    with Browser(flags=("--no-proxy-server", "--host-resolver-rules=MAP *.sites.test 127.0.0.1")) as driver:
        yield driver


# Browsers send Sec-Fetch-Site to localhost, but not to other names without HTTPS.
@pytest.mark.parametrize(("site_host", "console_host"), [
    ("blog.localhost", "blog.localhost"), ("blog.sites.test", "blog.sites.test"),
    ("blog.sites.test", "console.sites.test"),
])
def test_a_site_cannot_use_the_session(
    sites: Sites, driver: Browser, site_host: str, console_host: str  # noqa: F811
) -> None:
    def fetch(url: str, **options: Any) -> int | None:
        return driver.execute_async_script(FETCH, url, {"credentials": "include", **options})

    site, console = f"http://{site_host}:{sites.port}", f"http://{console_host}:{sites.http_port}"
    admin, other = (sites.node.cli("token", f"--role={role}").stdout.strip() for role in ("admin", "store"))
    driver.execute_cdp_cmd("Network.clearBrowserCookies", {})
    driver.get(site)  # before the login, while the host is not known to be the console's
    assert "index.html" in driver.page_source
    site_tab = driver.current_window_handle

    driver.switch_to.new_window()
    console_tab = driver.current_window_handle
    driver.get(f"{console}/login?token={admin}")
    driver.get(f"{console}/buckets/blog")
    WebDriverWait(driver, 60, 0.05).until(lambda _: "Index index.html" in driver.page_source)
    cid = sites.node.json("stat", "s3://vault/a.js")[0]["cid"]
    private = [console + path for path in (*PRIVATE, f"/ipfs/{cid}?filename=a.js")]
    assert [fetch(url) for url in private] == [200] * 3  # this also fills the browser's cache

    driver.switch_to.window(site_tab)
    assert driver.execute_script("return document.cookie") == ""
    for url in private:
        assert not driver.execute_async_script(LOAD, url), url
        assert {fetch(url), fetch(url, credentials="omit", cache="force-cache")} <= {None, 401}, url
    fetch(f"{console}/logout", method="POST", mode="no-cors")
    fetch(f"{console}/api/v1/buckets/vault", method="DELETE")
    if site_host.endswith("localhost"):
        fetch(f"{console}/login?token={other}", mode="no-cors")
    driver.switch_to.window(console_tab)
    assert fetch("/api/v1/keys") == 200, "still the admin's session"

    driver.switch_to.window(site_tab)
    domain = "" if site_host == console_host else "domain=sites.test"
    driver.execute_script(f"document.cookie = 'p2pfs-{sites.http_port}={other}; path=/api; {domain}'")
    driver.refresh()
    assert ("The console uses this host name" in driver.page_source) == (site_host == console_host)
    driver.switch_to.window(console_tab)
    assert fetch("/api/v1/buckets") == 401, "not the site's session"
