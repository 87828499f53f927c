"""The entry point of a gateway process. `p2pfs/node/gateway_supervisor.py` starts, configures and stops it."""

import functools
import gc
import json
import logging
import os
import signal
import socket
import ssl
import sys

from p2pfs import green
from p2pfs.base import logs, out_of_memory
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.settings import GatewaySettings
from p2pfs.gateway.common.sibling_processes import SIBLINGS
from p2pfs.gateway.http.access_log import ACCESS_LOG
from p2pfs.gateway.http.proxies import Proxies
from p2pfs.gateway.http.server import MAX_REQUESTS, HttpServer, tls_context
from p2pfs.gateway.http.threads_and_buffers import BODY_THREADS, SPOOL
from p2pfs.gateway.web.event_stream import FEED
from p2pfs.net.pacing.spool import SpoolLimits
from p2pfs.net.pem import load_chain
from p2pfs.net.tls import load_pem
lazy from p2pfs.gateway.router import MOUNTS, SHARE_MOUNT, Router
lazy from p2pfs.gateway.s3.application import S3Application
lazy from p2pfs.gateway.website import WebsiteApplication

log = logging.getLogger(__name__)

LISTENER_FD = 3
REPORT_S, IDLE_REPORT_S = 1.0, 4.0
"""The intervals of counts and heartbeats, with and without clients."""


def main() -> None:
    """Serve until the node closes our standard input, then finish the in-flight requests."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the node handles Ctrl-C and then stops this process
    out_of_memory.exit_on_memory_error()
    parent_pipe = os.fdopen(0, "rb")
    config = _parse_config(parent_pipe.readline())
    if config is None:
        sys.exit(0)  # the node exited before sending the configuration
    SIBLINGS.join(*config["siblings"])
    tls = tls_context() if config["tls_cert"] or config["auto_https"] else None
    node = NodeClient(config["control"], BODY_THREADS)
    app = _create_app(config["section"], node)
    server = HttpServer(socket.socket(fileno=LISTENER_FD), app, tls)

    def configure(config: GatewaySettings) -> None:
        logs.set_up(config["log_level"], config["log_format"])
        ACCESS_LOG.configure(config["access_log"])
        app.configure(config)
        SPOOL.limits = SpoolLimits(**config["spool"])
        server.requests.resize(min(MAX_REQUESTS, config["requests"]))
        server.proxies = Proxies(config["trusted_proxies"])
        server.is_plain_on_loopback = bool(config["auto_https"])
        if tls is not None:
            try:
                server.tls = _load_certificates(config) or server.tls  # it applies to new handshakes
            except OSError as error:
                log.error("[gateway] tls_cert and tls_key cannot be used: %s", error)

    def drain() -> None:
        FEED.close()  # open dashboard streams would use up the whole grace period
        server.drain()
        SIBLINGS.report_counts()
        ACCESS_LOG.close()

    def terminate() -> None:
        drain()
        os._exit(0)  # stdin is still open, so the process would otherwise stay alive without accepting connections

    def report() -> green.Pause:
        if any(worker.name == "http/accept" for worker in green.failing_workers()):
            terminate()
        SIBLINGS.send_heartbeat(server.accept_error)
        SIBLINGS.report_counts()
        return REPORT_S if server.has_connections else green.Idle(REPORT_S, IDLE_REPORT_S)

    configure(config)
    gc.freeze()  # these objects live forever, and scanning them would block all requests for 20 ms
    report()
    server.start()
    green.Group("process").loop("report", report, wakes_on=[server.changes])
    green.on_signal(signal.SIGTERM, terminate)
    while (changed := _parse_config(green.run_once("parent-pipe", parent_pipe.readline))) is not None:
        configure(changed)
    drain()
    sys.exit(0)


def _load_certificates(config: GatewaySettings) -> ssl.SSLContext | None:
    """Return a new context, since the old one would go on serving a certificate with another type of key."""
    context = tls_context()
    if pem := config["tls_pem"]:  # the last pair that worked
        load_pem(context, pem.encode())
    elif config["tls_cert"]:
        load_chain(context, config["tls_cert"], config["tls_key"])
    else:
        return None  # HTTPS is being turned off, and this process is about to end
    if by_name := {name: tls_context() for name in config["auto_https"] if name}:
        for name, named in by_name.items():
            load_pem(named, config["auto_https"][name].encode())
        context.sni_callback = functools.partial(_select_by_name, by_name)
    return context


def _select_by_name(by_name: dict[str, ssl.SSLContext], sock: ssl.SSLObject, name: str | None, _: object) -> None:
    name = (name or "").lower().rstrip(".")
    if chosen := by_name.get(name) or by_name.get(f"*.{name.partition('.')[2]}"):
        sock.context = chosen


def _create_app(section: str, node: NodeClient) -> Router | S3Application | WebsiteApplication:
    """Create the WSGI application for a configuration section, importing only that application."""
    if section == "s3":
        return S3Application(node)
    if section == "website":
        return WebsiteApplication(node)
    return Router(node, (SHARE_MOUNT,) if section == "share" else MOUNTS)


def _parse_config(line: bytes) -> GatewaySettings | None:
    """Parse a line of configuration from the node. Return None if the node closed the pipe."""
    return json.loads(line) if line.endswith(b"\n") else None
