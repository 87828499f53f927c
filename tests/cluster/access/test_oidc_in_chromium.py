"""Chromium logs in through npm's oidc-provider, at two nodes behind a proxy. Only `npm install` leaves loopback."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("selenium")

from selenium.webdriver.common.by import By

from devtools.harness import browser
from devtools.harness.browser import Browser
from devtools.harness.cluster import Cluster, free_port, wait_until
from tests.cluster.http.npm_packages import install
from tests.identity_provider import CLIENT, CLIENT_SECRET

pytestmark = [
    pytest.mark.slow, pytest.mark.timeout(600),
    pytest.mark.skipif(not (browser.CHROMIUM and browser.DRIVER), reason="apt-get install chromium chromium-driver"),
]
FLAGS = ("--no-proxy-server", "--host-resolver-rules=MAP console.* 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> str:
    install(folder := tmp_path_factory.mktemp("provider"), "--no-update-notifier", "oidc-provider@9")
    return str(shutil.copy(Path(__file__).with_name("oidc_provider.mjs"), folder))


# Browsers send Sec-Fetch-Site to localhost, but not to other names without HTTPS.
@pytest.fixture(params=["console.localhost", "console.example.test"])
def console(program: str, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[str]:
    issuer, url = f"http://127.0.0.1:{free_port()}", f"http://{request.param}:{free_port()}"
    (secret := tmp_path / "secret").touch(0o600)
    secret.write_text(CLIENT_SECRET)
    cluster = Cluster(
        tmp_path, 2, oidc__providers=f"corp issuer={issuer} client_id={CLIENT} secret_file={secret}",
        oidc__console_rules="corp group=ops role=admin", oidc__console_url="" if "localhost" in url else url,
    )
    ports, log = [str(free_port()) for _ in cluster], tmp_path / "provider.log"
    for node, port in zip(cluster, ports, strict=True):
        node.options["gateway.listen"] = f"127.0.0.1:{port}"
    command = ["node", program, issuer, url, CLIENT_SECRET, *ports]
    with cluster, log.open("w") as output, subprocess.Popen(command, stdout=output) as process:
        try:
            wait_until(lambda: "both are listening" in log.read_text(), 60, "the provider has started")
            yield url
        finally:
            process.kill()


def log_in(driver: Browser, name: str) -> None:
    driver.find_element(By.LINK_TEXT, "Log in with corp").click()
    driver.find_element(By.NAME, "login").send_keys(name)
    driver.find_element(By.NAME, "password").send_keys("any\n")
    driver.find_element(By.XPATH, "//button[text()='Continue']").click()


def test_login(console: str) -> None:
    with Browser(flags=FLAGS) as driver:
        driver.implicitly_wait(30)
        driver.get(f"{console}/keys")
        log_in(driver, "bob")
        assert driver.find_element(By.XPATH, "//*[@role='alert'][contains(., 'groups: guests')]").is_displayed()
        driver.execute_cdp_cmd("Network.clearBrowserCookies", {})
        log_in(driver, "ann")
        driver.find_element(By.CSS_SELECTOR, "body[data-user='corp/ann'][data-role=admin]")
        assert driver.current_url == f"{console}/keys" and len(driver.get_cookies()) == 1
        statuses = "return Promise.all([1, 2, 3, 4].map((n) => fetch(`/keys?${n}`).then((it) => it.status)))"
        assert driver.execute_script(statuses) == [200] * 4
