"""A node and its console in Chromium."""

from collections.abc import Iterator
from typing import Any

import pytest

pytest.importorskip("selenium")

from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.ui import Select, WebDriverWait

from devtools.harness import browser
from devtools.harness.browser import Browser
from devtools.harness.cluster import Node
from p2pfs import Client
from tests.cluster import buckets

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (browser.CHROMIUM and browser.DRIVER), reason="apt-get install chromium chromium-driver"),
]
MARKUP = "<b id=markup>x</b>"
DIALOG = "dialog:last-of-type"
"""The dialog on top."""
WAIT_S = 60


class Page:
    """The console of one node, used by what it displays."""

    def __init__(self, node: Node, driver: Browser) -> None:
        self.node, self.driver = node, driver

    def open(self, path: str, role: str = "admin") -> None:
        with Client(self.node.control) as client:
            grant = client.token(role=role, expires_s=3600)
        self.driver.get(f"{grant.url}login?token={grant.token}")
        self.driver.get(f"{grant.url}{path}")

    def text(self, selector: str) -> str:
        script = "return [...document.querySelectorAll(arguments[0])].map((one) => one.innerText).join(' ')"
        return " ".join(self.driver.execute_script(script, selector).split())

    def wait(self, condition: Any, what: str) -> Any:
        return WebDriverWait(self.driver, WAIT_S, 0.05).until(lambda _: condition(), what)

    def wait_text(self, selector: str, text: str) -> None:
        self.wait(lambda: text in self.text(selector), f"{text!r} in {selector}")

    def all(self, selector: str) -> list[WebElement]:
        return self.driver.find_elements(By.CSS_SELECTOR, selector)

    def element(self, selector: str) -> WebElement:
        return self.wait(lambda: self.all(selector), selector)[0]

    def press(self, label: str, within: str = "main") -> None:
        script = """return [...document.querySelectorAll(`${arguments[0]} :is(button:enabled, a)`)]
            .find((one) => (one.ariaLabel ?? one.innerText.trim()) === arguments[1])"""
        self.wait(lambda: self.driver.execute_script(script, within, label), label).click()

    def fill(self, **values: str) -> None:
        for name, value in values.items():
            field = self.element(f"{DIALOG} [name={name}]")
            if field.tag_name == "select":
                Select(field).select_by_value(value)
            elif field.get_attribute("type") == "radio":
                self.element(f'{DIALOG} [name={name}][value="{value}"]').click()
            else:
                field.send_keys(Keys.CONTROL + "a")
                field.send_keys(Keys.DELETE, value)

    def submit(self) -> None:
        self.element(f"{DIALOG} [type=submit]:enabled").click()

    def finish(self) -> None:
        self.submit()
        self.wait(lambda: not self.all("dialog"), "no dialog")

    def confirm(self, warning: str) -> None:
        self.wait_text(".loss", warning)
        self.finish()

    def copyable(self, label: str) -> str:
        field = self.element(f'.copyable [aria-label^="{label}"]')
        return str(field.get_attribute("value") or field.text)


@pytest.fixture(scope="module")
def driver() -> Iterator[Browser]:
    with Browser() as started:
        yield started


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with buckets.serving(tmp_path_factory.mktemp("one"), gateway__listen="127.0.0.1:0") as cluster:
        yield cluster[0]


@pytest.fixture
def page(node: Node, driver: Browser) -> Page:
    return Page(node, driver)


@pytest.fixture
def s3(node: Node) -> Any:
    return buckets.boto(node)


def s3_port(node: Node) -> int:
    return int(node.options["s3.listen"].rpartition(":")[2])
