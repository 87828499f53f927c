"""Many real nodes on this machine, started together: do they agree, what do they cost, does a death get around?"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from devtools.harness.cluster import Cluster, Node
from devtools.scale.layout import make_folders
from devtools.scale.measure import MIB, Row, seconds_of
from p2pfs import errors
from p2pfs.store.datadir import FORMAT, FORMAT_FILE

LATEST_S = 300.0
QUIET_S = 10.0
FILE_BYTES = 16 * MIB


def nodes(folder: Path, size: int) -> Iterator[Row]:
    """Each has the first as its seed."""
    folder.mkdir(parents=True)
    cluster = Cluster(folder, 1, cluster__replicas="2", cluster__write_quorum="2")
    first = cluster[0]
    for number in range(1, size):
        common = {key: value for key, value in first.options.items() if not key.startswith("node.")}
        cluster.nodes.append(Node(folder, f"node-{number}", common | {"cluster.seeds": first.address}))
    for node in cluster:  # a quarter of a million folders would take longer than all the rest
        make_folders(node.data_dir)
        (node.data_dir / FORMAT_FILE).write_text(f"{FORMAT}\n")
    try:
        for node in cluster:
            node.start(wait=False)
        names = {node.name for node in cluster}
        took_s = _until(cluster, lambda node: _alive(node) >= names)
        yield Row("real nodes: all know all, started together", size, took_s, "s",
                  f"{_deaths(cluster)} times one was called dead")
        yield Row("real nodes: resident, each", size, sum(node.memory() for node in cluster) / size / MIB, "MiB")
        yield Row("real nodes: cores in use when idle, all together", size, _idle_cores(cluster), "cores")
        path = folder / "file"
        path.write_bytes(os.urandom(FILE_BYTES))
        took_s = seconds_of(lambda: cluster[size // 2].cli("store", str(path)))
        yield Row("real nodes: store of 16 MiB", size, took_s, "s")
        victim = cluster[size - 1]
        victim.kill()
        yield Row("real nodes: a killed one is dead for all", size,
                  _until(cluster, lambda node: victim.name not in _alive(node)), "s")
    finally:
        cluster.close()


def _idle_cores(cluster: Cluster) -> float:
    """After a common start there is work for a while: measured until it falls no more."""
    spans: list[float] = []
    while len(spans) < 4 or min(spans[-3:]) < 0.9 * min(spans[:-3]):
        begin = sum(node.cpu_s() for node in cluster)
        time.sleep(QUIET_S)
        spans.append((sum(node.cpu_s() for node in cluster) - begin) / QUIET_S)
    return min(spans)


def _alive(node: Node) -> set[str]:
    try:
        return node.sees_alive()
    except errors.P2pfsError:  # busy with its start
        return set()


def _until(cluster: Cluster, condition: Callable[[Node], bool]) -> float:
    """Seconds until it is true of every node that runs; one is asked after the other, so as not to keep them busy."""
    begin = time.monotonic()
    for node in cluster.running():
        while not condition(node):
            if time.monotonic() - begin > LATEST_S:
                raise TimeoutError(f"{node.name} is not so far after {LATEST_S:g} s")
            time.sleep(0.2)
    return time.monotonic() - begin


def _deaths(cluster: Cluster) -> int:
    return sum(node.log().count(" is dead") for node in cluster)
