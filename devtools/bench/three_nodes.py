"""Benchmarks three nodes with two replicas and TLS."""

import statistics
import time

from devtools.bench.bench import Bench, cli, count_leaves, far_cluster
from devtools.bench.machine import copy_s
from devtools.bench.table import BenchRow, Goal, Series
from devtools.harness.cluster import Cluster
from devtools.harness.processes import MIB
from p2pfs import Client

LEAF_BYTES = MIB
RANGES = 100


def three(bench: Bench) -> None:
    """Store on one of three equal nodes and get from another, which lacks a third of the leaves."""
    store = Series("three nodes, 2 copies, TLS: durable store", bench.file_work, "cp+sync", Goal(">=", 250))
    get = Series("three nodes: get where a third is missing", bench.file_work, "cp")
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, Cluster(run_dir, 3, cluster__replicas="2") as cluster:
            file = bench.file(run_dir)
            reference_s = copy_s(file, durable=True)
            store.add(cli(cluster, 0, "store", str(file)), reference_s)
            reference_s = copy_s(file)
            get.add(cli(cluster, 1, "get", file.name, "-o", str(run_dir / "back")), reference_s)
    bench.add(store.row())
    bench.add(BenchRow("three nodes, 2 copies, TLS: CPU of all, store", "s/GiB", store.cpu_s, Goal("<", 7)))
    bench.add(get.row())


def far(bench: Bench) -> None:
    """Get a file and single bytes from a node that owns nothing, and so must fetch everything."""
    get = Series("three nodes: get at a node without any leaf, TLS", bench.file_work, "cp", Goal(">=", 400))
    first_ms, local_leaves = [], 0
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, far_cluster(run_dir) as cluster:
            file = bench.file(run_dir)
            cli(cluster, 0, "store", str(file))
            with Client(str(cluster[2].control)) as client:
                first_ms.append(_range_ms(client, file.name, bench.size))
            reference_s = copy_s(file)
            get.add(cli(cluster, 2, "get", file.name, "-o", str(run_dir / "back")), reference_s)
            local_leaves = max(local_leaves, count_leaves(cluster[2], LEAF_BYTES))
    bench.add(get.row(f"its capacity is 0.01, the others' 10000; leaves on its disk, counted: {local_leaves}"))
    bench.add(BenchRow(f"there: range of 1 byte, median of {RANGES}", "ms", first_ms, Goal("<", 10),
                  note="another leaf each time, by the library"))


def _range_ms(client: Client, name: str, size: int) -> float:
    """Return the median milliseconds to read one byte, each from a different leaf near the middle of the file."""
    leaves = size // LEAF_BYTES
    indexes = range(max(0, leaves // 2 - RANGES // 2), min(leaves, leaves // 2 + RANGES // 2))
    times = []
    for leaf in indexes:
        begin = time.monotonic()
        data = b"".join(client.read(name, leaf * LEAF_BYTES + LEAF_BYTES // 2, 1))
        times.append(1000 * (time.monotonic() - begin))
        if len(data) != 1:
            raise RuntimeError(f"{len(data)} bytes came for a range of one")
    return statistics.median(times)
