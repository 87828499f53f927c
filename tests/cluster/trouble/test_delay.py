"""A member behind a high-latency link: the measured round trip includes the delay, and more blocks are in flight."""

import os
import random
import shutil
from pathlib import Path

import pytest

from devtools.bench.__main__ import main
from devtools.bench.delay import PORT, delayed_network, namespaced_cluster
from devtools.harness.cluster import Node, wait_until
from devtools.harness.processes import MIB
from p2pfs.cluster.connection_pool import MIN_WINDOW
from p2pfs.cluster.peer_client import POOL_SIZES

ROUND_TRIP_S = 0.06
FILE_MIB = 48
ESTABLISHED = "01"

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ip") or not os.path.exists("/dev/net/tun"),
                       reason="network namespaces and their links take root, ip and /dev/net/tun"),
    pytest.mark.timeout(300),
]


def connections(node: Node, address: str) -> int:
    """Count the node's established connections to an address, from proc(5)."""
    host, port = address.split(":")
    other = bytes(map(int, host.split(".")))[::-1].hex().upper() + f":{int(port):04X}"
    assert node.process is not None
    rows = Path(f"/proc/{node.process.pid}/net/tcp").read_text().splitlines()[1:]
    return sum(row.split()[2:4] == [other, ESTABLISHED] for row in rows)


def round_trips_ms(node: Node) -> list[float]:
    """Return the round-trip time to each other member, or an empty list until all are known."""
    others = [row["rtt_ms"] for row in node.json("peers") if row["name"] != node.name]
    return [] if None in others else others


def test_high_latency_peer_gets_more_connections(tmp_path: Path) -> None:
    file = tmp_path / "data.bin"
    file.write_bytes(random.randbytes(FILE_MIB * MIB))
    with delayed_network(ROUND_TRIP_S) as links, namespaced_cluster(tmp_path, links) as cluster:
        delays_ms = wait_until(lambda: round_trips_ms(cluster[0]), 30, "each other member has answered a probe")
        assert min(delays_ms) >= 1000 * ROUND_TRIP_S
        cluster[0].cli("store", str(file))
        assert connections(cluster[0], f"{links.ip(1)}:{PORT}") > MIN_WINDOW + sum(POOL_SIZES.values())
        cluster[2].cli("get", file.name, "-o", str(tmp_path / "back"))
    assert (tmp_path / "back").read_bytes() == file.read_bytes()


@pytest.mark.slow
def test_delay_benchmark_runs(tmp_path: Path) -> None:
    assert main(["--runs=1", "--size=32", "delay"]) == 0
