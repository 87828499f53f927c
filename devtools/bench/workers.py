"""Benchmarks one threaded process against two processes, for an upper bound on what worker processes could gain.

In the leaf benchmark, each process reads, hashes, writes and syncs its share of a file's leaves, as a node's threads
do. All write to one data directory through separate `DiskStore` objects with no shared accounting, which a real node
could not do. In the node benchmark, two independent nodes each store half of the data. Both exceed what workers that
share a block store and its locks could reach.

`python -m devtools.bench.workers DATA_DIR FILE NUMBER COUNT THREADS` runs one process of the leaf benchmark.
"""

import contextlib
import itertools
import os
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from devtools.bench.bench import Bench, cli
from devtools.bench.machine import random_file, small_tree
from devtools.bench.table import BenchRow, Work
from devtools.harness.cluster import ROOT, Cluster
from devtools.harness.processes import MIB, cpu_s, peak_mib

THREADS = 8
"""The same as in a node. With two processes, each gets half."""
BUFFERS = 16
"""Leaves in flight across all processes, the same as for a store on a node."""
PROCESSES = 2


class Run(NamedTuple):
    """The cost of one run. CPU and memory cover all processes."""

    seconds: float
    cpu_s: float
    mib: float


def workers(bench: Bench) -> None:
    """Compare writing leaves, storing a file and storing small files."""
    _compare(bench, "leaves of a file: threads", bench.file_work, lambda count: _leaves(bench, count))

    def file(run_dir: Path, count: int) -> Path:
        return random_file(run_dir / "data.bin", bench.size // count)

    def tree(run_dir: Path, count: int) -> Path:
        return small_tree(run_dir / "tree", int(bench.tree_work.amount) // count)

    files = f"{bench.tree_work.amount:,.0f} x 4 KiB"
    _compare(bench, "file stored at nodes", bench.file_work, lambda count: _nodes(bench, file, count))
    _compare(bench, f"{files} stored at nodes", bench.tree_work, lambda count: _nodes(bench, tree, count))


def _compare(bench: Bench, what: str, work: Work, run: Callable[[int], Run]) -> None:
    """Alternate between one process and several, and add a row for each."""
    runs: dict[int, list[Run]] = {1: [], PROCESSES: []}
    for _ in range(bench.runs):
        for count, done in runs.items():
            done.append(run(count))
    one = [work.amount / each.seconds for each in runs[1]]
    cores = len(os.sched_getaffinity(0))
    for count, done in runs.items():
        busy = sorted(each.cpu_s / each.seconds for each in done)[len(done) // 2]
        bench.add(BenchRow(
            f"{what}, {count} process{'es' * (count > 1)}", work.unit, [work.amount / each.seconds for each in done],
            reference="one process" if count > 1 else "", reference_values=one if count > 1 else (),
            cpu_s=[each.cpu_s / work.cpu_amount for each in done], cpu_per=work.cpu_per,
            node_mib=max(each.mib for each in done), note=f"{busy:.2f} of {cores} cores busy; memory of all processes",
        ))


# --- leaves ------------------------------------------------------------------------------------------


def _leaves(bench: Bench, count: int) -> Run:
    with bench.run_dir() as run_dir:
        file = bench.file(run_dir)
        (run_dir / "data").mkdir()
        processes = [_start(run_dir / "data", file, number, count) for number in range(count)]
        family = [process.pid for process in processes]
        before, begin = cpu_s(family), time.monotonic()
        for process in processes:
            _proceed(process)
        for process in processes:
            _expect(process, "done")
        run = Run(time.monotonic() - begin, cpu_s(family) - before, sum(map(peak_mib, family)))
        for process in processes:
            _proceed(process)
            process.wait(60)
        return run


def _start(data_dir: Path, file: Path, number: int, count: int) -> subprocess.Popen[str]:
    args = [str(data_dir), str(file), str(number), str(count), str(THREADS // count)]
    process = subprocess.Popen([sys.executable, "-m", "devtools.bench.workers", *args], cwd=ROOT, text=True,
                               stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    _expect(process, "ready")  # start one at a time, because opening a store clears its temporary files
    return process


def _proceed(process: subprocess.Popen[str]) -> None:
    assert process.stdin is not None
    process.stdin.write("\n")
    process.stdin.flush()


def _expect(process: subprocess.Popen[str], expected: str) -> None:
    assert process.stdout is not None
    if (line := process.stdout.readline().strip()) != expected:
        raise RuntimeError(f"a worker should say {expected}, and says {line!r}")


def main(data_dir: str, path: str, number: int, count: int, threads: int) -> None:
    """Run one process. It prints `ready` and `done`, and waits for a line of input after each."""
    from p2pfs import green
    from p2pfs.disks.blocks.disk_store import DiskStore
    from p2pfs.disks.blocks.io_jobs import ingest_file_leaf
    from p2pfs.formats.ipld.multihash import SHA2_256

    store = DiskStore(data_dir)
    store._writer._temp_ids = itertools.count(number << 40)  # keep temporary file names distinct between processes
    pool, group = green.NativePool("disk", threads), green.Group("leaves")
    with open(path, "rb") as file:
        leaves = iter(range(number * MIB, os.path.getsize(path), count * MIB))

        def work() -> None:
            with memoryview(bytearray(MIB)) as view:
                for offset in leaves:
                    pool.run(ingest_file_leaf, file.fileno(), offset, store, view, SHA2_256, lambda _: True)

        print("ready", flush=True)
        sys.stdin.readline()
        for _ in range(BUFFERS // count):
            group.spawn("leaf", work)
        group.join()
        print("done", flush=True)
        sys.stdin.readline()  # stay alive while the parent reads CPU and memory


# --- nodes -------------------------------------------------------------------------------------------


def _nodes(bench: Bench, make: Callable[[Path, int], Path], count: int) -> Run:
    """Store one share on each of `count` single-node clusters. `make` creates a share, given the number of shares."""
    with contextlib.ExitStack() as stack:
        run_dirs = [stack.enter_context(bench.run_dir()) for _ in range(count)]
        clusters = [stack.enter_context(Cluster(run_dir, 1)) for run_dir in run_dirs]
        bench.warm()
        shares = [make(run_dir, count) for run_dir in run_dirs]
        begin = time.monotonic()
        with ThreadPoolExecutor(count) as pool:
            costs = list(pool.map(lambda cluster, share: cli(cluster, 0, "store", str(share)), clusters, shares))
        return Run(time.monotonic() - begin, sum(cost.cpu_s for cost in costs), sum(cost.daemon_mib for cost in costs))


if __name__ == "__main__":
    main(*sys.argv[1:3], *map(int, sys.argv[3:]))
