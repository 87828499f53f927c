"""Headless Chromium from Debian, for testing the console and taking screenshots."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterable
from pathlib import Path

from selenium import webdriver
from selenium.webdriver.chrome.service import Service

CHROMIUM, DRIVER = shutil.which("chromium"), shutil.which("chromedriver")
OFFLINE_FLAGS = (
    "--headless=new", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-dev-shm-usage", "--hide-scrollbars",
)
"""Flags for a headless browser that contacts only the page's own host."""


class Browser(webdriver.Chrome):
    """A browser with a temporary profile. Leaving the `with` block quits it and removes its files."""

    def __init__(self, width: int = 1400, height: int = 1000, is_dark: bool = False, flags: Iterable[str] = ()) -> None:
        assert CHROMIUM and DRIVER, "apt-get install chromium chromium-driver"
        self._folder = tempfile.mkdtemp(prefix="p2pfs-browser-")
        options = webdriver.ChromeOptions()
        options.binary_location = CHROMIUM
        for flag in (*OFFLINE_FLAGS, *flags, f"--user-data-dir={self._folder}", f"--window-size={width},{height}"):
            options.add_argument(flag)
        if os.geteuid() == 0:
            options.add_argument("--no-sandbox")  # required when running as root
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        super().__init__(options, Service(DRIVER))
        self.resize(width, height)
        self.set_dark_mode(is_dark)

    def resize(self, width: int, height: int = 1000) -> None:
        """Set the viewport size directly, because a window cannot be narrower than about 500 pixels."""
        self.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {
            "width": width, "height": height, "deviceScaleFactor": 1, "mobile": False,
        })

    def set_dark_mode(self, is_dark: bool) -> None:
        """Emulate the user's preference for a dark or light colour scheme."""
        self.execute_cdp_cmd("Emulation.setEmulatedMedia", {
            "features": [{"name": "prefers-color-scheme", "value": "dark" if is_dark else "light"}],
        })

    def save_page_png(self, path: Path) -> None:
        """Save the whole page, up to a height of 1600 pixels, as a PNG."""
        height = self.execute_script("return document.documentElement.scrollHeight")
        width = self.execute_script("return innerWidth")
        self.resize(width, min(1600, max(600, height)))
        self.save_screenshot(str(path))

    def quit(self) -> None:
        """Quit the browser and remove its profile."""
        super().quit()
        shutil.rmtree(self._folder, ignore_errors=True)
