"""Tests the simulated network: links can be delayed, lossy or cut under open connections, and then recover."""

import contextlib
import ctypes
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from devtools.chaos.faults import Faults, FaultStep
from devtools.chaos.world import ChaosCluster
from devtools.harness.cluster import wait_until
from devtools.harness.disk_census import DiskCensus
from devtools.harness.network import Network

CLONE_NEWNET = 0x40000000
DELAY_S = 0.15
PACKETS = 200
QUIET_S = 1.0
"""A packet that is later than this counts as lost."""
CONNECT = """
import socket, sys, time
def connect_s():
    begin = time.monotonic()
    socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=60).close()
    return time.monotonic() - begin
print(min(connect_s() for _ in range(3)))
"""

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ip") or not os.path.exists("/dev/net/tun"),
                       reason="network namespaces and their links take root, ip and /dev/net/tun"),
    pytest.mark.timeout(300),
]


@pytest.fixture
def network() -> Iterator[Network]:
    with Network(2) as network:
        yield network


def socket_in(netns: str, kind: socket.SocketKind) -> socket.socket:
    """Create a socket in a network namespace, from a thread that has entered it with setns(2)."""

    def make() -> socket.socket:
        descriptor = os.open(f"/run/netns/{netns}", os.O_RDONLY)
        with open(descriptor, "rb"):
            if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), "setns")
            sock = socket.socket(socket.AF_INET, kind)
            sock.settimeout(60)
            return sock

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(make).result()


@contextlib.contextmanager
def connection(network: Network) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield both ends of a TCP connection between the first and the second namespace."""
    with socket_in(network.names[0], socket.SOCK_STREAM) as listener, \
            socket_in(network.names[1], socket.SOCK_STREAM) as far:
        listener.bind((network.ip(0), 0))
        listener.listen()
        far.connect(listener.getsockname())
        near, _ = listener.accept()
        with near:
            yield near, far


def round_trip_s(near: socket.socket, far: socket.socket) -> float:
    """Return the fastest of five round trips."""
    times = []
    for _ in range(5):
        begin = time.monotonic()
        for sender, receiver in ((near, far), (far, near)):
            sender.sendall(b"?")
            assert receiver.recv(1) == b"?"
        times.append(time.monotonic() - begin)
    return min(times)


def delivered(network: Network, sender: int, receiver: int) -> int:
    """Send PACKETS datagrams, and return how many arrive."""
    with socket_in(network.names[receiver], socket.SOCK_DGRAM) as into, \
            socket_in(network.names[sender], socket.SOCK_DGRAM) as out:
        into.bind((network.ip(receiver), 0))
        into.settimeout(QUIET_S)
        for _ in range(PACKETS):
            out.sendto(b"!", into.getsockname())
        count = 0
        with contextlib.suppress(TimeoutError):
            while count < PACKETS:
                count += len(into.recv(1))
        return count


def test_connection_survives_latency_changes(network: Network) -> None:
    with connection(network) as (near, far):
        assert round_trip_s(near, far) < DELAY_S
        with network.slow(0, DELAY_S):
            assert DELAY_S <= round_trip_s(near, far) < 2 * DELAY_S
            with network.slow(1, DELAY_S):
                assert round_trip_s(near, far) >= 2 * DELAY_S
            assert round_trip_s(near, far) < 2 * DELAY_S
        assert round_trip_s(near, far) < DELAY_S


def test_packet_loss_is_one_way(network: Network) -> None:
    assert delivered(network, 0, 1) == PACKETS
    with network.slow(0, 0.01, loss=0.25):
        assert PACKETS // 2 < delivered(network, 0, 1) < PACKETS
        assert delivered(network, 1, 0) == PACKETS
    assert delivered(network, 0, 1) == PACKETS


def test_tcp_is_intact_over_a_lossy_link(network: Network) -> None:
    sent = os.urandom(4 << 20)
    with connection(network) as (near, far), network.slow(0, 0.005, loss=0.05), network.slow(1, 0.005, loss=0.05):
        sender = threading.Thread(target=near.sendall, args=(sent,))
        sender.start()
        received = bytearray()
        while len(received) < len(sent):
            received += far.recv(1 << 20)
        sender.join()
    assert received == sent


def test_slow_link_can_be_cut(network: Network) -> None:
    with network.slow(0, 0.001), network.cut(0, 1):
        assert delivered(network, 0, 1) == 0
        assert delivered(network, 1, 0) == PACKETS
    assert delivered(network, 0, 1) == PACKETS


def test_chaos_slow_fault_starts_and_ends(tmp_path: Path) -> None:
    with ChaosCluster(tmp_path, 3, use_netns=True) as world:
        slow, other = world.nodes[:2]
        truth, leave = DiskCensus(), threading.Event()
        faults = Faults(world, leave, lambda node: truth.disk(node.data_dir, node.name))
        assert "slow" in faults.supported(["slow"])

        def connect_s() -> float:
            command = [*other.prefix, sys.executable, "-c", CONNECT, *slow.address.split(":")]
            return float(subprocess.run(command, capture_output=True, check=True, text=True, timeout=120).stdout)

        assert connect_s() < DELAY_S
        fault = threading.Thread(target=faults.inject, args=(FaultStep("slow", (0,), 60.0, 0.0, 1.0),))
        fault.start()
        try:
            wait_until(lambda: connect_s() >= DELAY_S, 30, "the way to the node is slow")
            assert connect_s() >= DELAY_S
        finally:
            leave.set()
            fault.join()
        assert connect_s() < DELAY_S
