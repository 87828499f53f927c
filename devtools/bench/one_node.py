"""Benchmarks a single node: durable store, verified get, and their memory use."""

import statistics

from devtools.bench.bench import Bench, cli
from devtools.bench.machine import copy_s, hash_s
from devtools.bench.table import BenchRow, Goal, Series
from devtools.harness.cluster import Cluster
from devtools.harness.processes import MIB


def one(bench: Bench) -> None:
    """Store and get a file of random bytes on one node."""
    store = Series("one node: durable store", bench.file_work, "cp+sync+openssl", Goal("<=", 1.2, True))
    get = Series("one node: verified get to a new file", bench.file_work, "cp", Goal("<=", 2.0, True))
    idle, durable_s = [], []
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, Cluster(run_dir, 1) as cluster:
            idle.append(cluster[0].memory() / MIB)
            file = bench.file(run_dir)
            durable_s.append(copy_s(file, durable=True))
            store.add(cli(cluster, 0, "store", str(file)), durable_s[-1] + hash_s(file))
            reference_s = copy_s(file)
            get.add(cli(cluster, 0, "get", file.name, "-o", str(run_dir / "back")), reference_s)
    bench.add(store.row())
    in_copies = [cost.seconds / copied_s for cost, copied_s in zip(get.costs, durable_s, strict=True)]
    bench.add(get.row(f"{statistics.median(in_copies):.2f} x the time of cp+sync; a get syncs, too"))
    bench.add(BenchRow("node, idle", "MiB", idle, Goal("<", 60)))
    busy = [max(pair) for pair in zip(store.node_mib, get.node_mib, strict=True)]
    bench.add(BenchRow("node, peak of store and get", "MiB", busy, Goal("<", 160)))
    clients = [max(one.client_mib, two.client_mib) for one, two in zip(store.costs, get.costs, strict=True)]
    bench.add(BenchRow("client, peak of store and get", "MiB", clients, Goal("<", 40)))
