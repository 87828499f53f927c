"""The console's frame and its Files page in Chromium."""

import io
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

pytest.importorskip("selenium")

from selenium.common import exceptions
from selenium.webdriver.common.by import By
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.ui import WebDriverWait

from devtools.harness.browser import Browser
from devtools.harness.cluster import Cluster
from p2pfs import Client
from tests.cluster.http.api_client import Api

NOT_YET = (
    exceptions.NoSuchElementException, exceptions.StaleElementReferenceException,
    exceptions.ElementClickInterceptedException, exceptions.ElementNotInteractableException,
)


class DashboardPage:
    """The console in a browser. Every method waits for what it needs."""

    def __init__(self, cluster: Cluster, driver: Browser) -> None:
        self.cluster, self.driver = cluster, driver
        self.api = Api(cluster[0])
        self.url = self.api.url.removesuffix("/api/v1/")

    def log_in(self, role: str, address: str = "/files") -> None:
        self.driver.get(f"{self.url}/login?{urlencode({'token': self.api.tokens[role], 'next': address})}")
        self.element("main .card")

    def until(self, condition: Callable[[], Any], what: str, seconds: float = 60) -> Any:
        return WebDriverWait(self.driver, seconds, 0.1, NOT_YET).until(lambda _: condition(), what)

    def element(self, selector: str) -> WebElement:
        found: WebElement = self.until(lambda: self.driver.find_element(By.CSS_SELECTOR, selector), selector)
        return found

    def texts(self, selector: str) -> list[str]:
        script = "return [...document.querySelectorAll(arguments[0])].map(one => one.innerText)"
        return list(self.driver.execute_script(script, selector))

    def wait_text(self, selector: str, text: str, seconds: float = 60) -> None:
        self.until(lambda: text in " ".join(self.texts(selector)), f"{text!r} in {selector}", seconds)

    def wait_rows(self, *names: str) -> None:
        self.until(lambda: self.texts("tbody .file-name bdi, main .loading") == list(names), f"the rows {names}")

    def press(self, label: str) -> None:
        """Click the enabled control whose text or label starts so, preferring an exact match, in the top dialog."""
        script = """
            const scope = [...document.querySelectorAll("dialog[open]")].at(-1) ?? document;
            const controls = [...scope.querySelectorAll("a, button:enabled, input")];
            const name = (one) => one.ariaLabel ?? one.innerText.trim();
            return controls.find((one) => name(one) === arguments[0])
                ?? controls.find((one) => name(one).startsWith(`${arguments[0]}:`));
        """
        self.until(lambda: (found := self.driver.execute_script(script, label)) and not found.click(), label)

    def type(self, *keys: str) -> None:
        self.driver.switch_to.active_element.send_keys(*keys)

    def value(self, label: str) -> str:
        return str(self.element(f'input[aria-label="{label}"]').get_attribute("value"))

    def upload(self, *paths: Path) -> None:
        self.element("#pick-folder" if paths[0].is_dir() else "#pick-files").send_keys("\n".join(map(str, paths)))

    def drop(self, *paths: Path) -> None:
        data = {"items": [], "files": list(map(str, paths)), "dragOperationsMask": 1}
        for kind in ("dragEnter", "dragOver", "drop"):
            self.driver.execute_cdp_cmd("Input.dispatchDragEvent", {"type": kind, "x": 300, "y": 300, "data": data})

    def store(self, name: str, data: bytes = b"text") -> None:
        with Client(self.cluster[0].control) as client:
            client.store(io.BytesIO(data), name=name)

    def read(self, ref: str) -> bytes:
        with Client(self.cluster[0].control) as client:
            return b"".join(client.read(ref))

    def errors(self) -> list[str]:
        """Return the errors that the browser has logged since the last call."""
        return [entry["message"] for entry in self.driver.get_log("browser") if entry["level"] == "SEVERE"]
