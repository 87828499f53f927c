"""Supervises the HTTP gateways: the node opens the listening socket, and child processes serve the requests."""

import json
import logging
import select
import socket
import time
from typing import Literal

from p2pfs import errors, green
from p2pfs.config import Config
from p2pfs.disks.layout import TEMP
from p2pfs.formats.problems import Advice, Problem
from p2pfs.net.listen import has_lost_address, listen_tcp
from p2pfs.net.pacing.spool import SpoolLimits
from p2pfs.net.server import control_slots
from p2pfs.node.gateway_child import COUNTS_FD, STAMP_FD, TICK_S, GatewayChild
from p2pfs.node.listener_watcher import lost_address_text, options_with_host
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

BIND_RETRY_S = 1.0
"""Interval between attempts to bind an address that is in use, for example by the gateway of a killed node."""
STOP_TIMEOUT_S = 5.0
"""How long in-flight requests may continue once the processes have to exit."""
SILENT_S, HUNG_S = 10.0, 30.0
"""A process without a heartbeat is reported after the first of these, and killed after the second."""
Section = Literal["gateway", "s3", "website", "share"]
LISTEN_OPTIONS = {
    "gateway": "[gateway] listen", "s3": "[s3] listen", "website": "[s3] website_listen",
    "share": "[gateway] share_listen",
}
AUDIENCES = {"gateway": "browsers and programs", "s3": "S3 clients", "website": "websites", "share": "share links"}


def spool_limits(config: Config) -> SpoolLimits:
    """Return the limits of the spool of the node, and of each gateway's."""
    directory = str(config.node.data_dir / TEMP)
    return SpoolLimits(config.node.buffers // 2, directory, config.node.spool, config.storage.reserve_free)


def _addresses(config: Config) -> dict[Section, str]:
    return {
        "gateway": config.gateway.listen, "s3": config.s3.listen, "website": config.s3.website_listen,
        "share": config.gateway.share_listen,
    }


def _max_requests(config: Config) -> int:
    """The requests must run out before the control connections, which are not shared by the clients' addresses."""
    listening = sum(map(bool, _addresses(config).values()))
    return control_slots(config.node.max_connections) // max(2, listening)


class GatewaySupervisor(Worker):
    """One gateway: owns its listening socket, and starts and stops the processes that serve it."""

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
        self._processes = config.s3.processes if section == "s3" else 1
        self._children: dict[int, GatewayChild] = {}
        self._faults: dict[int, str] = {}
        """Why a process does not serve, by its number. Only a heartbeat, its own or a successor's, clears that."""
        self._pems = {"": ""}
        self._is_certificate_valid = True
        self._changing = green.Semaphore(1)
        """Each signal has its own greenlet, and ending the processes takes seconds."""

    def _address(self, config: Config) -> str:
        return _addresses(config)[self._section]

    def _tls_mode(self, config: Config) -> tuple[str, bool]:
        return config.scheme(self._address(config)), config.has_auto_https(self._address(config))

    @property
    def has_auto_https(self) -> bool:
        """Whether it serves certificates that the node makes, and plain HTTP to loopback."""
        return self._config.has_auto_https(self._address(self._config))

    @property
    def is_down(self) -> bool:
        """Whether it is configured, and a new client would not be served."""
        return bool(self._address(self._config)) and (
            bool(self._listener_fault()) or not self._is_certificate_valid or len(self._faults) == self._processes
            or self._group.is_failing
        )

    def problems(self) -> list[Problem]:
        """Return why clients are not served. The certificate and a process that keeps dying are reported elsewhere."""
        node, option = self._config.node.name, LISTEN_OPTIONS[self._section]
        faults = [self._listener_fault(), *(f"its process {it}; see its log" for it in self._faults.values())]
        return [
            Problem("degraded", f"{node} does not serve {AUDIENCES[self._section]} at {option}: {it}", (
                Advice("inspect", node),
            ))
            for it in faults if it
        ]

    def _listener_fault(self) -> str:
        if not (address := self._address(self._config)):
            return ""
        if self._listener is None:
            return self.closed_reason and f"{self.closed_reason}, or leave it empty if it is not needed, and reload"
        return lost_address_text(self._config, address) if has_lost_address(self._listener) else ""

    def start(self) -> None:
        """Start listening. A port that is in use does not stop the node: the bind is retried."""
        address = self._address(self._config)
        self.closed_reason = "" if address else f"{LISTEN_OPTIONS[self._section]} is empty"
        if address:
            if self._listener is None:
                self._listen()
            self._group.supervise("listen", self._serve)

    def _serve(self) -> None:
        """Start the processes with the first connection."""
        while self._listener is None:
            green.sleep(BIND_RETRY_S)
            self._listen()
        _await_connection(self._listener)
        for number in range(self._processes):
            self._group.supervise(f"{self._section}-{number + 1}" if number else self._section, self._run_child, number)

    def _run_child(self, number: int) -> None:
        """Raises when the process exits, so that a crash loop shows up as a repeatedly failing worker."""
        assert self._listener is not None
        self._end_children(number)
        # With more processes, another would take the connection first. After a fault, only a start shows that it ended.
        if self._processes == 1 and not self._faults and not self._group.is_failing:
            _await_connection(self._listener)
        self._children[number] = GatewayChild(self._listener, self._settings())
        self._watch(number)
        self._end_children(number)
        raise errors.Unready(f"the process that serves [{self._section}] has ended; another one replaces it")

    def _watch(self, number: int) -> None:
        """Follow a process until it exits or hangs."""
        has_started, silent_s = False, 0.0
        for accept_error in self._children[number].heartbeats():
            if accept_error is not None:
                has_started, silent_s = True, 0.0
                self._faults.pop(number, None)
                if accept_error:
                    self._faults[number] = f"cannot accept connections ({accept_error})"
                continue
            silent_s += TICK_S  # not by the clock, which runs on while the whole machine is paused
            if silent_s >= SILENT_S:
                self._faults[number] = "does not respond, and will be replaced"
            if silent_s + STOP_TIMEOUT_S >= HUNG_S:
                break
        if not has_started:
            self._faults[number] = "does not start"

    def _end_children(self, *numbers: int) -> None:
        deadline = time.monotonic() + STOP_TIMEOUT_S
        for number in self._children.keys() & numbers:
            self._children[number].terminate(deadline)
            del self._children[number]

    def _listen(self) -> None:
        option, address = LISTEN_OPTIONS[self._section], self._address(self._config)
        try:
            self._listener, address = listen_tcp(address, option, options_with_host(self._config, address))
        except errors.P2pfsError as error:
            if not self.closed_reason:
                log.warning("%s: not serving: %s", option, error)
            self.closed_reason = str(error)
            return
        self.closed_reason = ""
        self.url = f"{self._config.scheme(address)}://{address}/"
        log.info("%s are served", AUDIENCES[self._section], extra={"url": self.url})

    def _settings(self) -> bytes:
        config = self._config
        return json.dumps({
            "section": self._section, "control": str(config.control_path), "anonymous": config.gateway.anonymous,
            "names": config.gateway.names, "domains": config.s3.domains, "website_domains": config.s3.website_domains,
            "trusted_proxies": config.gateway.trusted_proxies, "key_login": config.gateway.key_login == "on",
            "oidc": {
                "providers": config.oidc.providers, "console_url": config.oidc.console_url,
                "rules": config.oidc.s3_rules if self._section == "s3" else config.oidc.console_rules,
            },
            "tls_cert": str(config.gateway.tls_cert or ""), "tls_key": str(config.gateway.tls_key or ""),
            "log_level": config.log.level, "log_format": config.log.format, "access_log": config.log.access,
            "spool": spool_limits(config)._asdict(), "tls_pem": self._pems[""],
            "auto_https": self._pems if self.has_auto_https else {},
            "requests": max(1, _max_requests(config) // self._processes), "siblings": [STAMP_FD, COUNTS_FD],
            "heartbeat": True,
        }).encode()

    def reload(self, config: Config) -> None:
        """Apply a new configuration. In-flight requests continue, unless the address changes or TLS is toggled."""
        with self._changing:
            old, self._config = self._config, config
            is_moved = self._address(old) != self._address(config)
            if is_moved or self._tls_mode(old) != self._tls_mode(config):
                self._stop()
                self.start()
            for child in self._children.values():
                child.send_settings(self._settings())

    def use_certificates(self, pems: dict[str, str], is_valid: bool = True) -> None:
        """Serve new connections with these chains and keys, by host name; with that of "" for all other names.

        `is_valid` says whether clients accept them now.
        """
        self._is_certificate_valid = is_valid
        if pems != self._pems:
            self._pems = pems
            for child in self._children.values():
                child.send_settings(self._settings())

    def drain(self) -> None:
        """Stop accepting requests. In-flight requests continue until `stop`."""
        self._group.close()
        for child in self._children.values():
            child.close_pipe()

    def is_busy(self) -> bool:
        """After `drain`, return whether a process is still finishing requests."""
        return any(child.is_running() for child in self._children.values())

    def stop(self) -> None:
        """Stop the processes and close the listening socket."""
        with self._changing:
            self._stop()

    def _stop(self) -> None:
        super().stop()
        self.drain()
        self._end_children(*self._children)
        self._faults.clear()
        if self._listener is not None:
            self._listener.close()
            self._listener, self.url = None, ""


def _await_connection(listener: socket.socket) -> None:
    poll = select.poll()
    poll.register(listener, select.POLLIN)
    poll.poll()
