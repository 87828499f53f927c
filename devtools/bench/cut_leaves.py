"""Benchmarks objects of a few leaves, which are cut into pieces: their space, PUTs and GETs."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from devtools.bench.bench import Bench
from devtools.bench.machine import taken_bytes
from devtools.bench.table import BenchRow, Goal
from devtools.harness.cluster import Cluster, free_port
from devtools.harness.processes import MIB, cpu_s
from devtools.harness.s3 import make_key
from devtools.scale.real_store import Store
from p2pfs.formats.redundancy import Redundancy

SIZES_KIB = (256, 1024, 1200, 2048, 5120)
ROUND_BYTES = 25 * MIB
ROUNDS = 5


def cut_leaves(bench: Bench) -> None:
    """Measure the CPU time of nodes and gateways, on one machine with 3+1 and on three with 2+1."""
    for title, nodes, code in (("four disks", 1, "3+1"), ("three nodes", 3, "2+1")):
        with bench.run_dir() as folder, _running(folder, nodes, code) as store:
            for kib in SIZES_KIB:
                _measure(bench, f"{title}, {kib} KiB", store, 1024 * kib, Redundancy.parse(code))


@contextlib.contextmanager
def _running(folder: Path, nodes: int, code: str) -> Iterator[Store]:
    disks = [folder / f"disk{number}" for number in range(4 * (nodes == 1))]
    for it in disks:
        it.mkdir()
    options = {"cluster__parity": code, "cluster__replicas": "2", "storage__disks": ",".join(map(str, disks))}
    cluster, port = Cluster(folder, nodes, **options), free_port()
    cluster[0].options |= {"s3.listen": f"127.0.0.1:{port}", "s3.processes": "1"}
    with cluster:
        make_key(cluster[0].control)
        store = Store(cluster, port)
        assert store.s3("PUT", "/bench").status == 200
        yield store


def _measure(bench: Bench, what: str, store: Store, size: int, code: Redundancy) -> None:
    """Each object is read once, so that no cache has it."""
    count, before = ROUND_BYTES // size, _space(store)
    rounds = [[f"{size}-{number}-{it}" for it in range(count)] for number in range(ROUNDS)]
    for method, body in (("PUT", size), ("GET", 0)):
        costs_ms = [1000 * _cpu_s(store, method, keys, body) / count for keys in rounds]
        bench.add(BenchRow(f"{what}: {method}", "CPU ms", costs_ms))
        store.await_idle()  # a growing store indexes its live set once
    ratio = (_space(store) - before) / (ROUNDS * count * size)
    bench.add(BenchRow(f"{what}: space", "times the size", [ratio], Goal("<=", 1.05 * code.overhead)))


def _cpu_s(store: Store, method: str, keys: list[str], size: int) -> float:
    pids = [it.process.pid for it in store.cluster if it.process]
    before = cpu_s(pids)
    store.send(method, keys, size, clients=8)
    return cpu_s(pids) - before


def _space(store: Store) -> int:
    paths = (it for pattern in ("blocks/*/*", "packs/*.pack") for it in store.cluster.folder.rglob(pattern))
    return sum(map(taken_bytes, paths))
