"""Benchmarks the startup time of a node and of a CLI command."""

from __future__ import annotations

import sys

from devtools.bench.bench import Bench, cli
from devtools.bench.table import Row, Wanted
from devtools.harness.cluster import Cluster
from devtools.harness.processes import measure


def ready(bench: Bench) -> None:
    """Measure the time from starting a node in an empty directory until it reports READY."""
    values = []
    for _ in range(bench.runs):
        with bench.place() as place:
            node = Cluster(place, 1)[0].start()
            node.stop()
            values.append(1000 * node.ready_s)
    bench.add(Row("start of a node to READY", "ms", values, Wanted("<", 400)))


def overhead(bench: Bench) -> None:
    """Measure the fixed overhead of a command."""
    values, python = [], []
    with bench.place() as place, Cluster(place, 1) as cluster:
        cluster[0].cli("audit", "--wait")  # until the first audit, `status` is unhealthy and exits 1
        for _ in range(5 * bench.runs):
            python.append(1000 * measure([sys.executable, "-c", "pass"]).seconds)
            values.append(1000 * cli(cluster, 0, "status").seconds)
    bench.add(Row("p2pfs-cli status", "ms", values, Wanted("<", 150), "python -c pass", python))
