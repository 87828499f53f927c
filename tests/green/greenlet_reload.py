"""Tests reloading the configuration of a running node, whose disk I/O must stay off the event loop."""

import contextlib
import os
import socket
import threading
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from p2pfs import green
from p2pfs.base.systemd import Notifier
from p2pfs.catalog.pins import Pin
from p2pfs.config import Config, load
from p2pfs.daemon import Daemon
from p2pfs.formats.ipld.cid import CID
from p2pfs.node import gateway_supervisor
from p2pfs.node.node import Node


def test_reload_does_disk_io_off_the_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    secrets = tmp_path / "secret"
    secrets.touch(0o600)
    (tmp_path / "node.ini").write_text(
        f"[node]\ndata_dir = {tmp_path}/data\nlisten = 127.0.0.1:0\n[cluster]\nsecret_file = {secrets}\n"
    )

    def read() -> Config:
        threads.append(threading.get_ident())
        return load(str(tmp_path / "node.ini"), [])

    threads: list[int] = []
    sync = os.fsync

    def fsync(fd: int) -> None:
        threads.append(threading.get_ident())
        sync(fd)

    secrets.write_text("1" * 64)
    config = read()
    node = Node(config)
    node.start()
    try:
        before = node.identity.clusters
        monkeypatch.setattr(os, "fsync", fsync)
        threads.clear()
        secrets.write_text(f"{'2' * 64}\n{'1' * 64}")
        Daemon(node, config, read, Notifier()).reload()
        assert node.identity.clusters != before
        assert len(threads) > 4 and threading.get_ident() not in threads
    finally:
        node.stop()


def test_a_test_alert_waits_for_the_reload_that_is_under_way(tmp_path: Path) -> None:
    def configured(*more: str) -> Config:
        return load(None, [f"node.data_dir={tmp_path}", "node.listen=127.0.0.1:0", *more], {})

    node = Node(configured())
    node.start()
    try:
        daemon = Daemon(node, node.config, lambda: configured("alerts.command=true"), Notifier())
        green.Group("signal").spawn("reload", daemon.reload)
        green.sleep(0)
        assert node.subjects.alerts.test(None, None) == {"command": ""}
    finally:
        node.stop()


def test_reload_recounts_low_replica_pins(tmp_path: Path) -> None:
    def configured(replicas: int) -> Config:
        return load(None, [f"node.data_dir={tmp_path}", "node.listen=127.0.0.1:0", f"cluster.replicas={replicas}"], {})

    def counts(pins: int) -> bool:
        return audit.has_compared and audit.is_current and audit.live_set.low_replica_pins.count == pins

    node = Node(configured(2))
    node.start()
    try:
        audit, root = node.engine.audit, CID.parse("bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku")
        replicated_catalog = node.engine.catalog
        replicated_catalog.publish([Pin(root, "", 1, None, 2, 1, 1, replicated_catalog.stamp(), node.identity.id)])
        for replicas, pins in ((2, 0), (3, 1), (2, 0)):
            node.reload(configured(replicas))
            with green.deadline(20.0, f"{pins} pins want fewer copies than {replicas}"):
                while not counts(pins):
                    green.sleep(0.02)
    finally:
        node.stop()


def test_a_new_listener_lowers_the_request_limit_of_a_running_gateway(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def configured(*more: str) -> Config:
        listeners = [f"{section}.listen=127.0.0.1:0" for section in ("node", "gateway", "s3")]
        return load(None, [f"node.data_dir={tmp_path}", *listeners, *more], {})

    def start(request: str) -> socket.socket:
        sock = stack.enter_context(socket.create_connection(("127.0.0.1", urlsplit(node.gateways.http.url).port), 20))
        sock.sendall(f"{request}Host: localhost\r\n\r\n".encode())
        return sock

    def status() -> bytes:
        return start("GET /healthz HTTP/1.1\r\n").recv(12)[-3:]

    monkeypatch.setattr(gateway_supervisor, "control_slots", lambda _: 4)  # two requests each, or one with a third port
    node = Node(configured())
    node.start()
    with contextlib.ExitStack() as stack:
        stack.callback(node.stop)
        form = "Content-Type: application/x-www-form-urlencoded\r\nOrigin: http://localhost\r\n"
        held = start(f"POST /login HTTP/1.1\r\n{form}Content-Length: 9\r\nExpect: 100-continue\r\n")
        assert held.recv(12).endswith(b"100") and status() == b"200"
        node.reload(configured("gateway.share_listen=127.0.0.1:0"))
        with green.deadline(10.0, "a second request is refused"):
            while status() != b"503":
                green.sleep(0.05)
