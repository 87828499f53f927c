"""Supervises the HTTP gateways: the node opens the listening socket, and a child process serves the requests.

The process starts with the first connection and is an ordinary client of the control socket (docs/RUNTIME.md). Each
line on its standard input is a new configuration. It exits when that pipe closes, however the node ended.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import select
import signal
import socket
import sys
import time
from pathlib import Path
from typing import Literal

from p2pfs import errors, green
from p2pfs.config import Config
from p2pfs.net.listen import listen_tcp
from p2pfs.net.server import control_slots
from p2pfs.node.worker import Worker
from p2pfs.pacing.spool import SpoolLimits
from p2pfs.store.layout import TEMP

log = logging.getLogger(__name__)

BIND_RETRY_S = 10.0
"""Interval between attempts to bind an address that is in use."""
POLL_INTERVAL_S = 0.25
"""How often to check that the process is still running."""
STOP_TIMEOUT_S = 5.0
"""How long in-flight requests may continue once the process has to exit."""
LISTENER_FD = 3
"""The descriptor on which the process inherits the listening socket, as with systemd (sd_listen_fds(3))."""
PROGRAM = (
    "import sys; sys.path.insert(0, sys.argv[1]); import p2pfs.patched; "
    "from p2pfs.gateway.main import main; main()"
)
Section = Literal["gateway", "s3", "website"]
LISTEN_OPTIONS = {"gateway": "[gateway] listen", "s3": "[s3] listen", "website": "[s3] website_listen"}
AUDIENCES = {"gateway": "browsers and programs", "s3": "S3 clients", "website": "websites"}


def spool_limits(config: Config) -> SpoolLimits:
    """Return the limits of the spool of the node, and of each gateway's."""
    directory = str(config.node.data_dir / TEMP)
    return SpoolLimits(config.node.buffers // 2, directory, config.node.spool, config.storage.reserve_free)


def _max_requests(config: Config) -> int:
    """The requests must run out before the control connections, which are not shared by the clients' addresses."""
    listening = sum(map(bool, (config.gateway.listen, config.s3.listen, config.s3.website_listen)))
    return control_slots(config.node.max_connections) // max(2, listening)


class GatewaySupervisor(Worker):
    """One gateway: owns its listening socket, and starts and stops the process that serves it."""

    def __init__(self, config: Config, section: Section = "gateway") -> None:
        """`section` names the gateway. All of them use the certificate from `[gateway]`."""
        super().__init__(section, green.Group("http"))
        self._section = section
        self.url = ""
        """The gateway's URL, or empty while it is not listening."""
        self.closed_reason = ""
        """Why it is not listening."""
        self._config = config
        self._listener: socket.socket | None = None
        self._child: _Child | None = None
        self._has_warned = False

    def _address(self, config: Config) -> str:
        addresses = {"gateway": config.gateway.listen, "s3": config.s3.listen, "website": config.s3.website_listen}
        return addresses[self._section]

    def start(self) -> None:
        """Start listening. A port that is in use is not an error: the bind is retried."""
        address = self._address(self._config)
        self.closed_reason = "" if address else f"{LISTEN_OPTIONS[self._section]} is empty"
        if address:
            if self._listener is None:
                self._listen()
            self._group.supervise(self._section, self._serve)

    def _serve(self) -> None:
        """Run the process. Raises when it exits, so that a crash loop shows up as a repeatedly failing worker."""
        while self._listener is None:
            green.sleep(BIND_RETRY_S)
            self._listen()
        poll = select.poll()
        poll.register(self._listener, select.POLLIN)
        poll.poll()
        self._child = _Child(self._listener, self._settings())
        while self._child.is_running():
            green.sleep(POLL_INTERVAL_S)
        raise errors.Unready(f"the process that serves [{self._section}] has ended; the next request starts another")

    def _listen(self) -> bool:
        option = LISTEN_OPTIONS[self._section]
        try:
            self._listener, address = listen_tcp(self._address(self._config), option)
        except errors.P2pfsError as error:
            if not self._has_warned:
                log.warning("%s: not serving: %s", option, error)
            self._has_warned = True
            self.closed_reason = str(error)
            return False
        self._has_warned, self.closed_reason = False, ""
        self.url = f"{'https' if self._config.gateway.tls_cert else 'http'}://{address}/"
        log.info("%s are served", AUDIENCES[self._section], extra={"url": self.url})
        return True

    def _settings(self) -> bytes:
        config = self._config
        return json.dumps({
            "section": self._section, "control": str(config.control_path), "anonymous": config.gateway.anonymous,
            "names": config.gateway.names, "domains": config.s3.domains, "website_domains": config.s3.website_domains,
            "trusted_proxies": config.gateway.trusted_proxies,
            "tls_cert": str(config.gateway.tls_cert or ""), "tls_key": str(config.gateway.tls_key or ""),
            "log_level": config.log.level, "log_format": config.log.format, "access_log": config.log.access,
            "spool": spool_limits(config)._asdict(),
            "requests": _max_requests(config),
        }).encode()

    def reload(self, config: Config) -> None:
        """Apply a new configuration. In-flight requests continue, unless the address changes or TLS is toggled."""
        old, self._config = self._config, config
        is_moved = self._address(old) != self._address(config)
        if is_moved or (old.gateway.tls_cert is None) != (config.gateway.tls_cert is None):
            self.stop()
            self.start()
        elif self._child is not None:
            self._child.send_settings(self._settings())

    def drain(self) -> None:
        """Stop accepting requests. In-flight requests continue until `stop`."""
        self._group.close()
        if self._child is not None:
            self._child.close_pipe()

    def is_busy(self) -> bool:
        """After `drain`, return whether the process is still finishing requests."""
        return self._child is not None and self._child.is_running()

    def stop(self) -> None:
        """Stop the process and close the listening socket."""
        super().stop()
        if self._child is not None:
            self._child.terminate()
            self._child = None
        if self._listener is not None:
            self._listener.close()
            self._listener, self.url = None, ""


class _Child:
    """A running gateway process."""

    def __init__(self, listener: socket.socket, settings: bytes) -> None:
        read_fd, write_fd = os.pipe()
        package = str(Path(__file__).resolve().parents[2])
        argv = [sys.executable, "-P", "-X", "utf8", "-c", PROGRAM, package]
        green.watch_children()
        try:
            # Avoid fork: the child would inherit locks held by other threads, and run Python before exec.
            self._pid: int | None = os.posix_spawn(sys.executable, argv, os.environ, file_actions=[
                (os.POSIX_SPAWN_DUP2, read_fd, 0), (os.POSIX_SPAWN_DUP2, listener.fileno(), LISTENER_FD),
            ])
        except OSError as error:
            os.close(write_fd)
            raise errors.Unready(f"the HTTP gateway process cannot start: {error.strerror}") from None
        finally:
            os.close(read_fd)
        self._pipe_fd: int | None = write_fd
        self.send_settings(settings)

    def send_settings(self, settings: bytes) -> None:
        """Send a new configuration to the process."""
        if self._pipe_fd is not None:
            with contextlib.suppress(BrokenPipeError):  # it has just exited; its successor gets the configuration
                os.write(self._pipe_fd, settings + b"\n")

    def is_running(self) -> bool:
        """Return whether the process is running. If it has exited, reap it and close its pipe."""
        if self._pid is not None and _has_exited(self._pid):
            self._pid = None
            self.close_pipe()
        return self._pid is not None

    def close_pipe(self) -> None:
        """Close the pipe, so that the process accepts no new requests and exits after the in-flight ones."""
        if self._pipe_fd is not None:
            os.close(self._pipe_fd)
            self._pipe_fd = None

    def terminate(self) -> None:
        """Ask the process to exit and wait for it, killing it after STOP_TIMEOUT_S."""
        self.close_pipe()
        deadline = time.monotonic() + STOP_TIMEOUT_S
        while self.is_running():
            if time.monotonic() > deadline and self._pid is not None:
                os.kill(self._pid, signal.SIGKILL)  # the child is not reaped yet, so its PID cannot have been reused
            green.sleep(0.02)


def _has_exited(pid: int) -> bool:
    try:
        return os.waitpid(pid, os.WNOHANG) != (0, 0)
    except ChildProcessError:  # the event loop has reaped it
        return True
