"""This node's doors for HTTP, as the node sees them: it listens, and processes of their own serve whoever comes.

Such a process starts with the first visitor and is an ordinary client of the control socket (docs/RUNTIME.md). Its
standard input is its leash: each line is the orders that hold from then on, and when it closes the process ends,
however the node did.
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

log = logging.getLogger(__name__)

AGAIN_S = 10.0
"""Until the next attempt to listen where somebody else does."""
LOOK_S = 0.25
"""How often it is looked whether the process lives."""
STOP_S = 5.0
"""How long requests in work may go on when the process has to end."""
LISTENER_FD = 3
"""Where the process finds the listening socket, as with systemd (sd_listen_fds(3))."""
PROGRAM = (
    "import sys; sys.path.insert(0, sys.argv[1]); import p2pfs.patched; "
    "from p2pfs.gateway.main import main; main()"
)


class GatewayProcesses:
    """One of them: listens, and starts and ends the process that serves."""

    def __init__(self, config: Config, section: Literal["gateway", "s3"] = "gateway") -> None:
        """`section`: of the configuration. The one for S3 has the certificate of the other."""
        self._section = section
        self.url = ""
        """Where browsers find the door; empty while nobody can come in."""
        self.why_closed = ""
        """Why nobody can."""
        self._config = config
        self._listener: socket.socket | None = None
        self._child: _Child | None = None
        self._group = green.Group("http")
        self._is_told = False

    def _address(self, config: Config) -> str:
        return config.s3.listen if self._section == "s3" else config.gateway.listen

    def start(self) -> None:
        """Begin to listen. A port that somebody else has fails nobody: it is tried again."""
        address = self._address(self._config)
        self.why_closed = "" if address else f"[{self._section}] listen is empty"
        if address:
            if self._listener is None:
                self._listen()
            self._group.supervise(self._section, self._serve)

    def _serve(self) -> None:
        """Raises when the process has ended, so that one which keeps ending is a worker that keeps failing."""
        while self._listener is None:
            green.sleep(AGAIN_S)
            self._listen()
        poll = select.poll()
        poll.register(self._listener, select.POLLIN)
        poll.poll()
        self._child = _Child(self._listener, self._orders())
        while self._child.is_running():
            green.sleep(LOOK_S)
        raise errors.Unready(f"the process that serves [{self._section}] has ended; the next request starts another")

    def _listen(self) -> bool:
        option = f"[{self._section}] listen"
        try:
            self._listener, address = listen_tcp(self._address(self._config), option)
        except errors.P2pfsError as error:
            if not self._is_told:
                log.warning("%s: nobody is served: %s", option, error)
            self._is_told = True
            self.why_closed = str(error)
            return False
        self._is_told, self.why_closed = False, ""
        self.url = f"{'https' if self._config.gateway.tls_cert else 'http'}://{address}/"
        who = "S3 clients" if self._section == "s3" else "browsers and programs"
        log.info("%s are served", who, extra={"url": self.url})
        return True

    def _orders(self) -> bytes:
        config = self._config
        return json.dumps({
            "section": self._section, "control": str(config.control_path), "anonymous": config.gateway.anonymous,
            "names": config.gateway.names, "domains": config.s3.domains,
            "trusted_proxies": config.gateway.trusted_proxies,
            "tls_cert": str(config.gateway.tls_cert or ""), "tls_key": str(config.gateway.tls_key or ""),
            "log_level": config.log.level, "log_format": config.log.format,
        }).encode()

    def renew(self, config: Config) -> None:
        """Serve by another configuration. Requests in work go on, unless the door moves."""
        old, self._config = self._config, config
        is_moved = self._address(old) != self._address(config)
        if is_moved or (old.gateway.tls_cert is None) != (config.gateway.tls_cert is None):
            self.stop()
            self.start()
        elif self._child is not None:
            self._child.tell(self._orders())

    def drain(self) -> None:
        """Take no new request; those in work go on until `stop`."""
        self._group.close()
        if self._child is not None:
            self._child.let_go()

    def is_at_work(self) -> bool:
        """After `drain`: is there still a request in work?"""
        return self._child is not None and self._child.is_running()

    def stop(self) -> None:
        """Listen no longer, and end the process."""
        self._group.close()
        if self._child is not None:
            self._child.end()
            self._child = None
        if self._listener is not None:
            self._listener.close()
            self._listener, self.url = None, ""


class _Child:
    """The process that serves."""

    def __init__(self, listener: socket.socket, orders: bytes) -> None:
        theirs, leash = os.pipe()
        package = str(Path(__file__).resolve().parents[2])
        words = [sys.executable, "-P", "-X", "utf8", "-c", PROGRAM, package]
        try:
            # Not by fork: a copy of this process would have its threads' locks, and run Python before exec.
            self._pid: int | None = os.posix_spawn(sys.executable, words, os.environ, file_actions=[
                (os.POSIX_SPAWN_DUP2, theirs, 0), (os.POSIX_SPAWN_DUP2, listener.fileno(), LISTENER_FD),
            ])
        except OSError as error:
            os.close(leash)
            raise errors.Unready(f"the process of the HTTP door cannot start: {error.strerror}") from None
        finally:
            os.close(theirs)
        self._leash: int | None = leash
        self.tell(orders)

    def tell(self, orders: bytes) -> None:
        """From now on these hold."""
        if self._leash is not None:
            with contextlib.suppress(BrokenPipeError):  # it has just ended; the next one gets them
                os.write(self._leash, orders + b"\n")

    def is_running(self) -> bool:
        """Look after it; what it leaves behind goes with it."""
        if self._pid is not None and os.waitpid(self._pid, os.WNOHANG) != (0, 0):
            self._pid = None
            self.let_go()
        return self._pid is not None

    def let_go(self) -> None:
        """Have it take no new request, and end when it has finished those in work."""
        if self._leash is not None:
            os.close(self._leash)
            self._leash = None

    def end(self) -> None:
        """Let it go, and see to it that it ends."""
        self.let_go()
        end = time.monotonic() + STOP_S
        while self.is_running():
            if time.monotonic() > end and self._pid is not None:
                os.kill(self._pid, signal.SIGKILL)  # it is our child, and not waited for yet: the id is still its own
            green.sleep(0.02)
