"""Benchmarks objects of a few leaves beside version 0.8.0, which did not cut any: their space, PUTs and GETs."""

import contextlib
import statistics
from collections.abc import Iterator
from pathlib import Path

from devtools.bench.bench import Bench
from devtools.bench.machine import taken_bytes
from devtools.bench.table import BenchRow, Goal
from devtools.harness.checkout import VERSION_0_8, checkout
from devtools.harness.cluster import ROOT, Cluster, free_port
from devtools.harness.processes import MIB, cpu_s
from devtools.harness.s3 import make_key
from devtools.scale.real_store import Store
from p2pfs.formats.redundancy import Redundancy

SIZES_KIB = (256, 1024, 1200, 2048, 5120)
ROUND_BYTES = 25 * MIB
ROUNDS = 5


def cut_leaves(bench: Bench) -> None:
    """Compare the CPU time of nodes and gateways, on one machine with 3+1 and on three with 2+1."""
    for title, nodes, code in (("four disks", 1, "3+1"), ("three nodes", 3, "2+1")):
        with (
            bench.run_dir() as folder, _running(folder / "new", ROOT, nodes, code) as new,
            _running(folder / "old", checkout(VERSION_0_8, folder / "tree"), nodes, code) as old,
        ):
            for kib in SIZES_KIB:
                _compare(bench, f"{title}, {kib} KiB", new, old, 1024 * kib, Redundancy.parse(code))


@contextlib.contextmanager
def _running(folder: Path, tree: Path, nodes: int, code: str) -> Iterator[Store]:
    disks = [folder / f"disk{number}" for number in range(4 * (nodes == 1))]
    for it in (folder, *disks):
        it.mkdir()
    options = {"cluster__parity": code, "cluster__replicas": "2", "storage__disks": ",".join(map(str, disks))}
    cluster, port = Cluster(folder, nodes, **options), free_port()
    cluster[0].options |= {"s3.listen": f"127.0.0.1:{port}", "s3.processes": "1"}
    for node in cluster:
        node.program, node.config = tree / "bin/p2pfs-node", tree / "conf/node.ini"
    with cluster:
        make_key(cluster[0].control)
        store = Store(cluster, port)
        assert store.s3("PUT", "/bench").status == 200
        yield store


def _compare(bench: Bench, what: str, new: Store, old: Store, size: int, code: Redundancy) -> None:
    """Each object is read once, so that no cache has it."""
    count, before = ROUND_BYTES // size, _space(new)
    rounds = [[f"{size}-{number}-{it}" for it in range(count)] for number in range(ROUNDS)]
    for method, body, goal in (("PUT", size, None), ("GET", 0, Goal("<=", 1.3))):
        costs = [[_cpu_s(it, method, keys, body) for it in (new, old)] for keys in rounds]
        note = f"{1000 * statistics.median(it for it, _ in costs) / count:.1f} ms"
        bench.add(BenchRow(f"{what}: {method}", "times 0.8.0", [a / b for a, b in costs], goal, note=note))
        for it in (new, old) if method == "PUT" else ():
            it.await_idle()  # a growing store indexes its live set once
    ratio = (_space(new) - before) / (ROUNDS * count * size)
    bench.add(BenchRow(f"{what}: space", "times the size", [ratio], Goal("<=", 1.05 * code.overhead)))


def _cpu_s(store: Store, method: str, keys: list[str], size: int) -> float:
    pids = [it.process.pid for it in store.cluster if it.process]
    before = cpu_s(pids)
    store.send(method, keys, size, clients=8)
    return cpu_s(pids) - before


def _space(store: Store) -> int:
    paths = (it for pattern in ("blocks/*/*", "packs/*.pack") for it in store.cluster.folder.rglob(pattern))
    return sum(map(taken_bytes, paths))
