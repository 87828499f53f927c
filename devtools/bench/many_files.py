"""Benchmarks everyday operations on many files and many names."""

import os
import subprocess
import sys
import time

from devtools.bench.bench import Bench, cli
from devtools.bench.machine import small_tree
from devtools.bench.table import BenchRow, Goal
from devtools.harness.cluster import CLI, Cluster, Node
from devtools.scale.prefill import fill_pins

FILES = 100_000
"""The number of 4 KiB files in the directory, and also the number of names."""
CHANGED = 10
TRIES = 5


def daily(bench: Bench) -> None:
    """Store a large and a smaller directory, update a local copy, list names and complete one."""
    names = ("small", "large", "client", "first", "next", "ls", "completion")
    rows: dict[str, list[float]] = {name: [] for name in names}
    count = bench.scaled(FILES, 100)
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, Cluster(run_dir, 1) as cluster:
            for name, number in (("small", count // 10), ("large", count)):
                bench.warm()
                cost = cli(cluster, 0, "store", str(small_tree(run_dir / name, number)))
                rows[name].append(1000 * cost.seconds / number)
            rows["client"].append(cost.client_mib)
            cli(cluster, 0, "get", "large", str(run_dir / "back"))
            for name in ("first", "next"):
                for path in sorted((run_dir / "back").iterdir())[::count // CHANGED]:
                    path.write_bytes(os.urandom(4096))
                os.sync()
                rows[name].append(cli(cluster, 0, "get", "large", str(run_dir / "back"), "--update").seconds)
        with bench.run_dir() as run_dir, Cluster(run_dir, 1) as cluster:
            node = cluster[0]
            node.stop()
            fill_pins(node.data_dir, count)
            node.start()
            node.cli("audit", "--wait", timeout=600)
            for _ in range(TRIES):
                rows["ls"].append(first_line_s(node, "ls"))
                rows["completion"].append(first_line_s(node, "__complete", "bash", "p2pfs-cli get ", ""))
    bench.add(
        BenchRow(f"store {count:,} x 4 KiB, each", "ms", rows["large"], None, f"of {count // 10:,}", rows["small"])
    )
    bench.add(BenchRow("memory of its client", "MiB", rows["client"], Goal("<", 60)))
    bench.add(BenchRow(f"get --update of it, {CHANGED} files changed", "s", rows["next"], Goal("<", 3)))
    bench.add(BenchRow("the first one after a get", "s", rows["first"], Goal("<", 3)))
    bench.add(BenchRow(f"ls of {count:,} names: the first line", "s", rows["ls"], Goal("<", 0.2)))
    bench.add(BenchRow("completion of a name out of them", "s", rows["completion"], Goal("<", 0.15)))


def first_line_s(node: Node, *args: str) -> float:
    """Return the seconds until a command prints its first line. Raises RuntimeError if it prints nothing."""
    begin = time.monotonic()
    command = [sys.executable, str(CLI), *args]
    environment = {**os.environ, "P2PFS_NODE": str(node.control)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment) as process:
        assert process.stdout is not None
        line, seconds = process.stdout.readline(), time.monotonic() - begin
        process.stdout.read()
    if not line:
        raise RuntimeError(f"{args[0]} printed nothing")
    return seconds
