"""Benchmarks the memory of one node that serves four clients concurrently."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from devtools.bench.bench import Bench
from devtools.bench.machine import random_file
from devtools.bench.table import BenchRow
from devtools.harness.cluster import Cluster
from devtools.harness.processes import MIB

CLIENTS = 4


def four(bench: Bench) -> None:
    """One node stores and serves four files at once."""
    with bench.run_dir() as run_dir, Cluster(run_dir, 1) as cluster:
        node = cluster[0]
        files = [random_file(run_dir / f"{number}.bin", bench.size) for number in range(CLIENTS)]

        def work(path: Path) -> None:
            node.cli("store", str(path))
            node.cli("get", path.name, "-o", str(path.with_suffix(".back")))

        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(work, files))
        peak = node.memory("VmHWM") / MIB
    bench.add(BenchRow(f"node, peak with {CLIENTS} clients x {bench.size // MIB} MiB", "MiB", [peak]))
