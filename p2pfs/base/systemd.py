"""Sends systemd notifications: readiness, reload, stop, status and watchdog (sd_notify(3), sd_watchdog_enabled(3)).

Outside systemd, all calls do nothing. No library is used: a notification is one text datagram with a stable format, and
no library feeds the watchdog from the gevent hub.
"""

import logging
import os
import socket
import time
from collections.abc import Mapping

log = logging.getLogger(__name__)

SEND_TIMEOUT_S = 1.0
"""Send timeout, so that an unresponsive service manager cannot stall the node."""


class Notifier:
    """Notifies the service manager that started this process, if there is one."""

    def __init__(self, environ: Mapping[str, str] | None = None) -> None:
        environ = os.environ if environ is None else environ
        self._address = _address(environ.get("NOTIFY_SOCKET", ""))
        self.watchdog_s = _watchdog_s(environ) if self._address else None
        """The process is killed if `alive` is not called for this many seconds. None if there is no watchdog."""

    def ready(self, status: str) -> None:
        """Report that startup or a reload has finished."""
        self._send("READY=1", f"STATUS={status}")

    def reloading(self) -> None:
        """Report that the configuration is being reloaded. `ready` must follow."""
        self._send("RELOADING=1", f"MONOTONIC_USEC={time.clock_gettime_ns(time.CLOCK_MONOTONIC) // 1000}")

    def stopping(self, status: str) -> None:
        """Report that shutdown has begun."""
        self._send("STOPPING=1", f"STATUS={status}")

    def alive(self) -> None:
        """Feed the watchdog."""
        self._send("WATCHDOG=1")

    def _send(self, *lines: str) -> None:
        if self._address is None:
            return
        message = "\n".join(line.replace("\n", " ") for line in lines)
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
                channel.settimeout(SEND_TIMEOUT_S)
                channel.connect(self._address)
                channel.send(message.encode())
        except OSError as error:
            log.warning("cannot notify systemd of %s: %s", lines[0], error)


def _address(path: str) -> str | None:
    if path.startswith("@"):
        return "\0" + path[1:]  # the abstract namespace
    if path and not path.startswith("/"):
        log.warning("NOTIFY_SOCKET %s has an unsupported address type", path)
    return path if path.startswith("/") else None


def _watchdog_s(environ: Mapping[str, str]) -> float | None:
    """Return the watchdog interval, unless it is unset or was inherited from another process."""
    text = environ.get("WATCHDOG_USEC", "")
    if environ.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()) or not text.isascii() or not text.isdigit():
        return None
    return int(text[:18]) / 1e6 or None
