"""Benchmarks that need no node: loopback throughput and computing a CID."""

import sys

from devtools.bench.bench import Bench
from devtools.bench.machine import hash_s, loopback_s
from devtools.bench.table import BenchRow, Series
from devtools.harness.cluster import CLI
from devtools.harness.processes import measure


def loopback(bench: Bench) -> None:
    """Measure raw loopback throughput between two processes."""
    values = [bench.file_work.amount / loopback_s(bench.size) for _ in range(bench.runs)]
    bench.add(BenchRow("(raw loopback, one connection)", "MB/s", values))


def ids(bench: Bench) -> None:
    """Measure the `id` command on a file."""
    series = Series("id of a file", bench.file_work, "openssl")
    with bench.run_dir() as run_dir:
        file = bench.file(run_dir)
        for _ in range(bench.runs):
            reference_s = hash_s(file)
            series.add(measure([sys.executable, str(CLI), "id", str(file)]), reference_s)
    bench.add(series.row())
