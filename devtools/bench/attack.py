"""Benchmarks a well-behaved client while its node is under attack, compared with no attack."""

import time
from pathlib import Path

from devtools.bench.bench import Bench, pids
from devtools.bench.machine import random_file, small_tree
from devtools.bench.table import BenchRow, Goal
from devtools.harness.attacks import ATTACKS, under_attack
from devtools.harness.cluster import Cluster
from devtools.harness.processes import MIB, peak_mib, reset_peak
from p2pfs import Client

FILE_MIB = 128
FILES = 500


def attack(bench: Bench) -> None:
    """Add one row per attack on the first of three nodes, whose client keeps working."""
    memory: list[float] = []
    for name in ATTACKS:
        with bench.run_dir() as run_dir, Cluster(run_dir, 3, cluster__replicas="2") as cluster:
            victim = cluster[0]
            for pid in pids(cluster):
                reset_peak(pid)
            baseline, attacked = [], []
            _workload_s(bench, cluster, run_dir / "warm")
            for run in range(bench.runs):
                baseline.append(_workload_s(bench, cluster, run_dir / f"usual{run}"))
                with under_attack(name, victim.address, victim.options["cluster.secret"]):
                    attacked.append(_workload_s(bench, cluster, run_dir / f"attacked{run}"))
            memory.append(max(map(peak_mib, pids(cluster))))
        bench.add(
            BenchRow(
                f"store and get under attack: {name}",
                "s",
                attacked,
                Goal("<=", 2.0, True),
                "without",
                baseline,
                node_mib=memory[-1],
            )
        )
    bench.add(BenchRow("node, peak under attack", "MiB", memory, Goal("<", 250)))


def _workload_s(bench: Bench, cluster: Cluster, run_dir: Path) -> float:
    """Return the seconds to store a file and a tree on node 0, get both from node 1 and get the file from node 0."""
    run_dir.mkdir()
    file = random_file(run_dir / "file", bench.scaled(FILE_MIB) * MIB)
    tree = small_tree(run_dir / "tree", bench.scaled(FILES, 20))
    with Client(str(cluster[0].control)) as first, Client(str(cluster[1].control)) as second:
        begin = time.monotonic()
        stored, files = first.store(file).cid, first.store(tree).cid
        second.get(stored, run_dir / "file.there")
        second.get(files, run_dir / "tree.there")
        first.get(stored, run_dir / "file.here")
        first.status()
        seconds = time.monotonic() - begin
    if (run_dir / "file.there").read_bytes() != file.read_bytes():
        raise RuntimeError("the file that came back is another one")
    return seconds
