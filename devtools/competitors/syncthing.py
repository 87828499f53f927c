"""Syncthing: two devices that share a folder."""

from __future__ import annotations

import json
import re
import subprocess
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from devtools.competitors.base import Competitor, Features, first_line, installed, until
from devtools.harness.cluster import free_port, wait_until
from devtools.harness.processes import Cost

ISOLATED = {
    "globalAnnounceEnabled": "false", "localAnnounceEnabled": "false", "relaysEnabled": "false", "natEnabled": "false",
    "startBrowser": "false", "crashReportingEnabled": "false", "autoUpgradeIntervalH": "0", "urAccepted": "-1",
}
"""Options that disable discovery and all other outside contact."""
TIMEOUT_S = 600.0


class Device:
    """One `syncthing` process and its folder."""

    def __init__(self, home: Path, program: str) -> None:
        self.home, self.folder, self.program = home, home / "shared", program
        self.address, self.gui = f"tcp://127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        self.folder.mkdir(parents=True)
        subprocess.run([program, "generate", f"--home={home}", "--no-default-folder", "--skip-port-probing"],
                       check=True, capture_output=True)
        self._config = home / "config.xml"
        text = self._config.read_text()
        self.id, self._key = re.findall(r'<device id="([^"]+)"', text)[0], re.findall("<apikey>(.+)</apikey>", text)[0]

    def share_with(self, other: Device) -> None:
        """Configure the shared folder, both devices and the loopback addresses."""
        text = self._config.read_text()
        for option, value in ISOLATED.items():
            text = re.sub(f"<{option}>.*</{option}>", f"<{option}>{value}</{option}>", text)
        text = text.replace("127.0.0.1:8384", self.gui)
        text = text.replace("<listenAddress>default", f"<listenAddress>{self.address}")
        members = "".join(f'<device id="{it.id}"></device>' for it in (self, other))
        shared = f'<folder id="bench" label="bench" path="{self.folder}" type="sendreceive">{members}</folder>'
        known = f'<device id="{other.id}" name="other"><address>{other.address}</address></device>'
        self._config.write_text(re.sub("(<configuration[^>]*>)", rf"\1{shared}{known}", text, count=1))

    def rest(self, path: str, method: str = "GET") -> Any:
        """Make one call to the REST API."""
        request = urllib.request.Request(f"http://{self.gui}/rest/{path}", method=method,
                                         headers={"X-API-Key": self._key})
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
            return json.loads(response.read() or b"null")

    def is_connected(self) -> bool:
        """Return whether it is connected to the other device. False during startup."""
        try:
            return any(it["connected"] for it in self.rest("system/connections")["connections"].values())
        except (urllib.error.URLError, ConnectionError):
            return False

    def has_all(self, files: int) -> bool:
        """Return whether it knows of exactly `files` files and has all of them."""
        status = self.rest("db/status?folder=bench")
        return bool(status["globalFiles"] == files and not status["needTotalItems"] and status["state"] == "idle")


class Syncthing(Competitor):
    """There is no store job. A fetch lasts from the scan on one device until the other device has the file."""

    name = "Syncthing"
    does = Features("1", "TLS 1.3", "SHA-256", "yes", "within a folder's files")
    note = "scan at one and sync to the other, together"
    debian = "syncthing"

    @classmethod
    def version(cls) -> str:
        """Return syncthing's version."""
        return first_line([installed("syncthing", cls.debian), "--version"]).split()[1].lstrip("v")

    def start(self) -> None:
        """Start two paired devices."""
        program = installed("syncthing", self.debian)
        self._source, self._target = (Device(self.folder / name, program) for name in ("a", "b"))
        self._files = 0
        self._source.share_with(self._target)
        self._target.share_with(self._source)
        for device in (self._source, self._target):
            self.daemon(program, f"--home={device.home}", "--no-browser", "--no-upgrade")
        until(lambda: self._source.is_connected() and self._target.is_connected(), "the devices are connected")
        until(lambda: self._target.has_all(0), "the empty folder is in sync")

    def fetch(self, source: Path, target: Path) -> Cost:
        """Sync one file, which is hard-linked into the folder to avoid a copy."""
        return self._sync(source, target, 1)

    def get(self, source: Path, target: Path) -> Cost:
        """Sync all files of the directory."""
        return self._sync(source, target, sum(1 for _ in source.iterdir()))

    def _sync(self, source: Path, target: Path, files: int) -> Cost:
        subprocess.run(["cp", "-rl", str(source), str(self._source.folder)], check=True)
        self._files += files

        def sync() -> None:
            self._source.rest("db/scan?folder=bench", "POST")
            wait_until(lambda: self._target.has_all(self._files), TIMEOUT_S, "the other device has all")

        cost = self.call(sync)
        subprocess.run(["cp", "-rl", str(self._target.folder / source.name), str(target)], check=True)
        return cost
