"""Benchmarks store and get over high-latency links between three nodes, compared with plain TCP on the same links.

Both replicas of each block are on the first two nodes. A store on the first therefore sends the file over one link, and
a get on the last fetches it over two.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from devtools.bench.bench import Bench, cli, far_cluster
from devtools.bench.machine import random_file
from devtools.bench.raw_tcp import plain_s
from devtools.bench.table import BenchRow, Series, bytes_of_work
from devtools.harness.cluster import Cluster
from devtools.harness.network import Network
from devtools.harness.processes import MIB
from p2pfs.cluster.connection_pool import MAX_WINDOW, MIN_WINDOW

FILE_MIB = 256
ROUND_TRIPS_MS = (0, 10, 50, 100)
PLAIN = {
    (1, "all"): "one stream", (MAX_WINDOW, "all"): "streams",
    (MIN_WINDOW, "each"): "block and answer", (MAX_WINDOW, "each"): "block and answer",
}
"""Labels by number of connections and acknowledgement mode. The last two match the smallest and largest window."""
PORT = 4801


def delay(bench: Bench) -> None:
    """Measure each round-trip time in turn."""
    for round_trip_ms in ROUND_TRIPS_MS:
        _measure_rtt(bench, round_trip_ms)


def _measure_rtt(bench: Bench, round_trip_ms: int) -> None:
    size = bench.scaled(FILE_MIB) * MIB
    work = bytes_of_work(size)
    store = Series(f"{round_trip_ms} ms: store, 2 copies, {size // MIB} MiB", work, "one TCP stream")
    get = Series(f"{round_trip_ms} ms: get where none is", work, "one TCP stream")
    plain: dict[tuple[int, str], list[float]] = {}
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, delayed_network(round_trip_ms / 1000) as links:
            bench.warm()
            file = random_file(run_dir / "data.bin", size)
            for connections, waits in PLAIN:
                seconds = plain_s(links.inside(2), links.inside(0), links.ip(2), connections, size // MIB, waits)
                plain.setdefault((connections, waits), []).append(seconds)
            with namespaced_cluster(run_dir, links) as cluster:
                # Warm up the connections and the path estimates, so that the steady state is measured.
                before = random_file(run_dir / "before.bin", size // 8)
                cli(cluster, 0, "store", str(before))
                cli(cluster, 2, "get", before.name, "-o", str(run_dir / "before.back"))
                store.add(cli(cluster, 0, "store", str(file)), plain[1, "all"][-1])
                get.add(cli(cluster, 2, "get", file.name, "-o", str(run_dir / "back")), plain[1, "all"][-1])
    bench.add(store.row())
    bench.add(get.row())
    for (connections, waits), times in plain.items():
        what = f"({round_trip_ms} ms: plain TCP, {connections} connections, {PLAIN[connections, waits]})"
        bench.add(BenchRow(what, work.unit, [work.amount / seconds for seconds in times]))


@contextlib.contextmanager
def delayed_network(round_trip_s: float) -> Iterator[Network]:
    """Yield three network namespaces with this round-trip time between them."""
    with Network(3) as links, contextlib.ExitStack() as stack:
        for number in range(3):
            stack.enter_context(links.slow(number, round_trip_s / 2))
        yield links


def namespaced_cluster(run_dir: Path, links: Network) -> Cluster:
    """Return a cluster like `far_cluster`, with each node in its own namespace."""
    cluster = far_cluster(run_dir)
    for number, node in enumerate(cluster):
        node.address = node.options["node.listen"] = f"{links.ip(number)}:{PORT}"
        node.prefix = links.inside(number)
    for node in cluster.nodes[1:]:
        node.options["cluster.seeds"] = cluster[0].address
    return cluster
