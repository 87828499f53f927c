"""Benchmarks the startup time of a node and of a CLI command."""

import sys

from devtools.bench.bench import Bench, cli
from devtools.bench.table import BenchRow, Goal
from devtools.harness.cluster import Cluster
from devtools.harness.processes import measure


def ready(bench: Bench) -> None:
    """Measure the time from starting a node in an empty directory until it reports READY."""
    values = []
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir:
            node = Cluster(run_dir, 1)[0].start()
            node.stop()
            values.append(1000 * node.ready_s)
    bench.add(BenchRow("start of a node to READY", "ms", values, Goal("<", 400)))


def overhead(bench: Bench) -> None:
    """Measure the fixed overhead of a command."""
    values, python = [], []
    with bench.run_dir() as run_dir, Cluster(run_dir, 1) as cluster:
        cluster[0].cli("audit", "--wait")  # until the first audit, `status` is unhealthy and exits 1
        for _ in range(5 * bench.runs):
            python.append(1000 * measure([sys.executable, "-c", "pass"]).seconds)
            values.append(1000 * cli(cluster, 0, "status").seconds)
    bench.add(BenchRow("p2pfs-cli status", "ms", values, Goal("<", 150), "python -c pass", python))
