"""Tests the HTTP gateway process: startup, shutdown, HTTPS, and reloads during a download."""

import contextlib
import hashlib
import http.client
import os
import signal
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.certificates import self_signed
from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.processes import MIB, process_tree
from p2pfs import Client

BIG = bytes(range(256)) * 4096 * 24

pytestmark = pytest.mark.trouble


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("gateway")


@pytest.fixture(scope="module")
def node(folder: Path) -> Iterator[Node]:
    self_signed(folder, "first")
    options = {"gateway__tls_cert": str(folder / "cert.pem"), "gateway__tls_key": str(folder / "key.pem")}
    cluster = Cluster(folder, 1, gateway__listen="127.0.0.1:0", gateway__anonymous="read", **options)
    cluster[0].is_warm = False
    with cluster:
        yield cluster[0]


def address(node: Node) -> tuple[str, int]:
    with Client(str(node.control)) as client:
        url = client.token(role="read", expires_s=60).url
    assert url.startswith("https://")
    host, _, port = url.removeprefix("https://").rstrip("/").rpartition(":")
    return host, int(port)


def connect(node: Node, folder: Path) -> http.client.HTTPSConnection:
    """Connect over HTTPS, trusting only the certificate that is currently in `folder`."""
    context = ssl.create_default_context(cafile=str(folder / "cert.pem"))
    connection = http.client.HTTPSConnection(*address(node), timeout=30, context=context)
    connection.connect()
    return connection


def gateway_pid(node: Node) -> int | None:
    """Return the PID of the gateway process, or None if it is not running."""
    assert node.process is not None
    return next((pid for pid in process_tree(node.process.pid) if pid != node.process.pid), None)


def has_ended(pid: int | None) -> bool:
    """Return whether the process is gone or a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError:
        return True


def test_process_starts_lazily_restarts_and_exits_with_node(
    node: Node, folder: Path
) -> None:
    assert gateway_pid(node) is None
    for _ in range(2):
        connection = connect(node, folder)
        connection.request("GET", "/healthz")
        assert connection.getresponse().read() == b"ok\n"
        pid = gateway_pid(node)
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: gateway_pid(node) is None, 10, "the node waits for the process that died")
    connect(node, folder)
    pid = gateway_pid(node)
    node.kill()
    wait_until(lambda: has_ended(pid), 15, "without a node the process ends")
    node.start()


def test_a_reload_renews_the_certificate_and_breaks_no_download(node: Node, folder: Path) -> None:
    file = folder / "big.bin"
    file.write_bytes(BIG)
    cid = node.json("store", str(file))[0]["cid"]
    running = connect(node, folder)
    running.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, MIB)
    running.request("GET", f"/ipfs/{cid}")
    response = running.getresponse()
    head = response.read(MIB)
    self_signed(folder, "second")
    node.signal(signal.SIGHUP)

    def has_second() -> bool:
        with contextlib.suppress(ssl.SSLError):  # the old certificate is no longer trusted
            connect(node, folder).close()
            return True
        return False

    wait_until(has_second, 20, "new connections get the new certificate")
    assert hashlib.sha256(head + response.read()).digest() == hashlib.sha256(BIG).digest()


def test_stop_waits_for_downloads(node: Node, folder: Path) -> None:
    file = folder / "big.bin"
    file.write_bytes(BIG)
    cid = node.json("store", str(file))[0]["cid"]
    running = connect(node, folder)
    running.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, MIB)
    running.request("GET", f"/ipfs/{cid}")
    response = running.getresponse()
    head = response.read(MIB)
    log_offset = len(node.log())
    node.signal(signal.SIGTERM)
    wait_until(lambda: "stopping" in node.log()[log_offset:], 10, "the node begins to stop")
    assert hashlib.sha256(head + response.read()).digest() == hashlib.sha256(BIG).digest()
    assert node.process is not None and node.process.wait(30) == 0
    node.start()


def test_stalled_handshakes_do_not_block_others(node: Node, folder: Path) -> None:
    with contextlib.ExitStack() as stack:
        for _ in range(50):
            stack.enter_context(socket.create_connection(address(node), 10))
        connection = connect(node, folder)
        connection.request("GET", "/readyz")
        assert connection.getresponse().status == 200


def test_certificate_without_key_is_rejected(folder: Path) -> None:
    cluster = Cluster(folder / "half", 1, gateway__tls_cert=str(folder / "cert.pem"))
    with pytest.raises(RuntimeError, match="tls_key is missing"):
        cluster[0].start()
