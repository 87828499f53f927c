"""Starts many real nodes together, and measures their convergence, idle cost and failure detection."""

import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.scale.measure import MIB, ScaleRow, seconds_of
from p2pfs import errors

TIMEOUT_S = 300.0
QUIET_S = 10.0
FILE_BYTES = 16 * MIB


def nodes(folder: Path, size: int) -> Iterator[ScaleRow]:
    """Start `size` nodes with the first as their seed."""
    folder.mkdir(parents=True)
    cluster = Cluster(folder, 1, cluster__replicas="2", cluster__write_quorum="2")
    first = cluster[0]
    for number in range(1, size):
        common = {key: value for key, value in first.options.items() if not key.startswith("node.")}
        cluster.nodes.append(Node(folder, f"node-{number}", common | {"cluster.seeds": first.address}))
    try:
        for node in cluster:
            node.start(wait=False)
        names = {node.name for node in cluster}
        took_s = _until(cluster, lambda node: _alive(node) >= names)
        yield ScaleRow("real nodes: all know all, started together", size, took_s, "s",
                  f"{_deaths(cluster)} times one was called dead")
        wait_until(lambda: first.status()["verdict"] == "healthy", TIMEOUT_S, "the cluster is healthy")
        yield ScaleRow("real nodes: resident, each", size, sum(node.memory() for node in cluster) / size / MIB, "MiB")
        yield ScaleRow("real nodes: cores in use when idle, all together", size, _idle_cores(cluster), "cores")
        path = folder / "file"
        path.write_bytes(os.urandom(FILE_BYTES))
        took_s = seconds_of(lambda: cluster[size // 2].cli("store", str(path)))
        yield ScaleRow("real nodes: store of 16 MiB", size, took_s, "s")
        victim = cluster[size - 1]
        victim.kill()
        yield ScaleRow("real nodes: a killed one is dead for all", size,
                  _until(cluster, lambda node: victim.name not in _alive(node)), "s")
    finally:
        cluster.close()


def _idle_cores(cluster: Cluster) -> float:
    """Return the idle CPU use in cores, sampling until startup work has ended and it stops falling."""
    spans: list[float] = []
    while len(spans) < 4 or min(spans[-3:]) < 0.9 * min(spans[:-3]):
        begin = sum(node.cpu_s() for node in cluster)
        time.sleep(QUIET_S)
        spans.append((sum(node.cpu_s() for node in cluster) - begin) / QUIET_S)
    return min(spans)


def _alive(node: Node) -> set[str]:
    try:
        return node.sees_alive()
    except errors.P2pfsError:  # still starting
        return set()


def _until(cluster: Cluster, condition: Callable[[Node], bool]) -> float:
    """Return the seconds until the condition holds on all running nodes, polling one at a time to limit load."""
    begin = time.monotonic()
    for node in cluster.running():
        while not condition(node):
            if time.monotonic() - begin > TIMEOUT_S:
                raise TimeoutError(f"{node.name} is not so far after {TIMEOUT_S:g} s")
            time.sleep(0.2)
    return time.monotonic() - begin


def _deaths(cluster: Cluster) -> int:
    return sum(node.log().count(" is dead") for node in cluster)
