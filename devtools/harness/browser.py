"""Headless Chromium and Firefox from Debian, for testing the console and taking screenshots."""

import os
import shutil
import tempfile
from collections.abc import Iterable
from pathlib import Path

from selenium import webdriver
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.firefox.service import Service as FirefoxService

CHROMIUM, DRIVER = shutil.which("chromium"), shutil.which("chromedriver")
OFFLINE_FLAGS = (
    "--headless=new", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-dev-shm-usage", "--hide-scrollbars",
)
"""Flags for a headless browser that contacts only the page's own host."""
FIREFOX, GECKODRIVER = shutil.which("firefox-esr") or shutil.which("firefox"), shutil.which("geckodriver")
OFFLINE_PREFERENCES: dict[str, str | int | bool] = {
    **dict.fromkeys((
        "app.normandy.enabled", "app.update.auto", "browser.region.update.enabled", "browser.search.update",
        "browser.safebrowsing.downloads.enabled", "browser.safebrowsing.malware.enabled",
        "browser.safebrowsing.phishing.enabled", "datareporting.healthreport.uploadEnabled",
        "datareporting.policy.dataSubmissionEnabled", "datareporting.usage.uploadEnabled",
        "extensions.getAddons.cache.enabled", "extensions.update.enabled", "media.gmp-manager.updateEnabled",
        "network.captive-portal-service.enabled", "network.connectivity-service.enabled", "toolkit.telemetry.enabled",
        "dom.push.connection.enabled",
    ), False),
    "network.dns.disabled": True, "network.proxy.type": 0, "network.trr.mode": 5,
}
"""The same for Firefox. It resolves no names, so what these miss reaches no host either."""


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
        self.downloads = Path(self._folder, "downloads")
        options.add_experimental_option("prefs", {"download.default_directory": str(self.downloads)})
        options.accept_insecure_certs = True  # of a test's own proxy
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


class Firefox(webdriver.Firefox):
    """Like `Browser`, for the tests that need none of Chromium's own commands."""

    def __init__(self, width: int = 1400, height: int = 1000) -> None:
        assert FIREFOX and GECKODRIVER, "apt-get install firefox-esr; geckodriver is in conda-forge"
        self._folder = tempfile.mkdtemp(prefix="p2pfs-browser-")
        self.downloads = Path(self._folder, "downloads")
        options = webdriver.FirefoxOptions()
        options.binary_location, options.accept_insecure_certs = FIREFOX, True
        options.add_argument("-headless")
        downloads = {"browser.download.folderList": 2, "browser.download.dir": str(self.downloads)}
        for name, value in (*OFFLINE_PREFERENCES.items(), *downloads.items()):
            options.preferences[name] = value
        super().__init__(options, FirefoxService(GECKODRIVER, env=os.environ | {"HOME": self._folder}))
        self.set_window_size(width, height)

    def quit(self) -> None:
        """Quit the browser and remove its files."""
        super().quit()
        shutil.rmtree(self._folder, ignore_errors=True)
