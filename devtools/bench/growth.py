"""Benchmarks what must not grow with file size: time per byte and memory. Slow."""

import os
import statistics
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

from devtools.bench.bench import Bench, cli
from devtools.bench.machine import copy_s, random_file
from devtools.bench.table import BenchRow, Goal
from devtools.harness.cluster import CLI, Cluster
from devtools.harness.processes import MIB, Cost, measure

DOUBLINGS = 4
SPARSE_TIMES = 64


def doubling(bench: Bench) -> None:
    """Compare the time for 2n bytes with that for n on one node, for n from the base size to eight times that.

    The same ratio for `cp` and `sync` shows whether the machine's memory and disk keep their speed. The CPU column also
    holds a ratio.
    """
    sizes = [bench.size << number for number in range(DOUBLINGS + 1)]
    runs = [{size: _costs(bench, size) for size in sizes} for _ in range(bench.runs)]
    for verb in ("store", "get"):
        for size, double in pairwise(sizes):
            pairs = [(run[double], run[size]) for run in runs]
            bench.add(BenchRow(
                f"one node: {verb} of {double // MIB} MiB over {size // MIB} MiB", "x time",
                [two[verb].seconds / one[verb].seconds for two, one in pairs], Goal("<", 2.1), "cp+sync, too:",
                [two["copy"].seconds / one["copy"].seconds for two, one in pairs],
                [two[verb].cpu_s / one[verb].cpu_s for two, one in pairs], "CPU of n",
            ))


def _costs(bench: Bench, size: int) -> dict[str, Cost]:
    """Return the costs of copying, storing and getting a file of this size."""
    with bench.run_dir() as run_dir, Cluster(run_dir, 1) as cluster:
        bench.warm()
        file = random_file(run_dir / "data.bin", size)
        copied = Cost(copy_s(file, durable=True), 0.0, 0.0, 0.0)
        stored = cli(cluster, 0, "store", str(file))
        file.unlink()
        return {"copy": copied, "store": stored, "get": cli(cluster, 0, "get", file.name, "-o", str(run_dir / "back"))}


def large_get(bench: Bench) -> None:
    """Compare the time per byte of a get of 16 times the size with that of twice the size. Needs 34 times the size.

    A thinly provisioned virtual disk is several times slower where it was never written, and a larger file is more
    likely to get there. So the small file is fetched into eight files, which take the same space. The same ratio for
    `dd`, writing as much with direct I/O, shows whether the disk kept its speed. The CPU column also holds a ratio.
    """
    small, large = 2 * bench.size, 16 * bench.size
    with bench.run_dir() as run_dir, Cluster(run_dir, 1) as cluster:
        for size in (small, large):
            _store_generated(cluster, size)
        runs = [[_get_costs(cluster, size, large // size) for size in (small, large)] for _ in range(bench.runs)]
    bench.add(BenchRow(
        f"one node: get of {large // MIB} MiB over {small // MIB} MiB, per byte", "x time",
        [two.seconds / one.seconds for (one, _), (two, _) in runs], Goal("<", 1.1), "dd, too:",
        [two_s / one_s for (_, one_s), (_, two_s) in runs],
        [two.cpu_s / one.cpu_s for (one, _), (two, _) in runs], "CPU of small",
    ))


def _store_generated(cluster: Cluster, size: int) -> None:
    """Store distinct incompressible leaves under the name `size`, without a file that would take as much space."""
    command = [sys.executable, str(CLI), f"--node={cluster[0].control}", "-q", "store", "--no-sha256"]
    leaf = bytearray(os.urandom(MIB))
    with subprocess.Popen([*command, f"--name={size}", "-"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as store:
        assert store.stdin is not None
        for number in range(size // MIB):
            leaf[:8] = number.to_bytes(8)
            store.stdin.write(leaf)
    if store.returncode:
        raise RuntimeError(f"the store exited {store.returncode}")


def _get_costs(cluster: Cluster, size: int, count: int) -> tuple[Cost, float]:
    """Return the cost of getting a file `count` times, and the seconds that `dd` takes to write as many."""
    files = [cluster.folder / f"back{number}" for number in range(count)]
    costs = [cli(cluster, 0, "get", str(size), "-o", str(file)) for file in files]
    for file in files:
        file.unlink()
    command = ["dd", "if=/dev/zero", "bs=4M", f"count={size}", "iflag=count_bytes", "oflag=direct", "conv=fdatasync"]
    dd_s = sum(measure([*command, "status=none", f"of={file}"]).seconds for file in files)
    for file in files:
        file.unlink()
    return Cost(sum(it.seconds for it in costs), sum(it.cpu_s for it in costs), 0.0, 0.0), dd_s


def sparse(bench: Bench) -> None:
    """Measure memory with a sparse file of 64 times the size. It is read to /dev/null, as it would not fit on disk."""
    small = [_sparse_costs(bench, bench.size) for _ in range(bench.runs)]
    large = [_sparse_costs(bench, SPARSE_TIMES * bench.size) for _ in range(bench.runs)]
    what, reference = f"{SPARSE_TIMES * bench.size / 2**30:g} GiB sparse", f"with {bench.size // MIB} MiB"
    bench.add(BenchRow(f"node, peak of store and cat of {what}", "MiB", [_node(run) for run in large], Goal("<", 160),
                  reference, [_node(run) for run in small],
                  note=f"{statistics.median(run[0].seconds for run in large):.0f} s to store"))
    bench.add(BenchRow(f"client, peak of store and cat of {what}", "MiB", [_client(run) for run in large],
                  Goal("<", 40), reference, [_client(run) for run in small]))


def _sparse_costs(bench: Bench, size: int) -> list[Cost]:
    with bench.run_dir() as run_dir, Cluster(run_dir, 1) as cluster:
        file: Path = run_dir / "sparse.bin"
        subprocess.run(["truncate", f"--size={size}", str(file)], check=True)
        return [cli(cluster, 0, "store", str(file)), cli(cluster, 0, "cat", file.name)]


def holes(bench: Bench) -> None:
    """Compare a mostly sparse disk image with its data alone, both stored without a whole-file SHA-256."""
    data, size = bench.size // 10, SPARSE_TIMES * bench.size
    rows: dict[str, list[float]] = {"store": [], "get": [], "store alone": [], "get alone": [], "room": []}
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, Cluster(run_dir, 1) as cluster:
            for kind, length in ((" alone", data), ("", size)):
                file, back = random_file(run_dir / f"image{kind}", data), run_dir / f"back{kind}"
                os.truncate(file, length)
                rows[f"store{kind}"].append(cli(cluster, 0, "store", "--no-sha256", str(file)).seconds)
                rows[f"get{kind}"].append(cli(cluster, 0, "get", file.name, str(back)).seconds)
            rows["room"].append(back.stat().st_blocks * 512 / MIB)
    what = f"{size / 2**30:g} GiB with {data // MIB} MiB in it"
    for verb in ("store", "get"):
        alone = rows[f"{verb} alone"]
        bench.add(BenchRow(f"{verb} of {what}", "s", rows[verb], Goal("<", 2, True), "the data alone", alone))
    bench.add(BenchRow("room that it takes then", "MiB", rows["room"], Goal("<", 1.1 * data / MIB)))


def _node(run: list[Cost]) -> float:
    return max(cost.daemon_mib for cost in run)


def _client(run: list[Cost]) -> float:
    return max(cost.client_mib for cost in run)
