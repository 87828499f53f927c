"""Benchmarks storing and getting a directory of 10,000 files of 4 KiB."""

from devtools.bench.bench import Bench, cli, count_leaves, far_cluster
from devtools.bench.machine import copy_tree_s
from devtools.bench.table import Goal, Series
from devtools.harness.cluster import Cluster

FILE_BYTES = 4096


def small(bench: Bench) -> None:
    """Measure on one node and on three."""
    files = f"{bench.tree_work.amount:,.0f} x 4 KiB"
    _one(bench, files)
    _three(bench, files)
    _far(bench, files)


def _one(bench: Bench, files: str) -> None:
    store = Series(f"one node: store {files}, durable", bench.tree_work, "cp -r", Goal(">=", 3000))
    get = Series(f"one node: get {files}", bench.tree_work, "cp -r")
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, Cluster(run_dir, 1) as cluster:
            tree = bench.tree(run_dir)
            reference_s = copy_tree_s(tree)
            store.add(cli(cluster, 0, "store", str(tree)), reference_s)
            get.add(cli(cluster, 0, "get", tree.name, "-o", str(run_dir / "back")), reference_s)
    bench.add(store.row())
    bench.add(get.row())


def _three(bench: Bench, files: str) -> None:
    store = Series(f"three nodes, 2 copies: store {files}", bench.tree_work, "cp -r", Goal(">=", 1200))
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, Cluster(run_dir, 3, cluster__replicas="2") as cluster:
            tree = bench.tree(run_dir)
            reference_s = copy_tree_s(tree)
            store.add(cli(cluster, 0, "store", str(tree)), reference_s)
    bench.add(store.row())


def _far(bench: Bench, files: str) -> None:
    get = Series(f"three nodes: get {files} where none is", bench.tree_work, "cp -r", Goal(">=", 2500))
    local_leaves = 0
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, far_cluster(run_dir) as cluster:
            tree = bench.tree(run_dir)
            cli(cluster, 0, "store", str(tree))
            reference_s = copy_tree_s(tree)
            get.add(cli(cluster, 2, "get", tree.name, "-o", str(run_dir / "back")), reference_s)
            local_leaves = max(local_leaves, count_leaves(cluster[2], FILE_BYTES))
    bench.add(get.row(f"leaves on its disk, counted: {local_leaves}"))
