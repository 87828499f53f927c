"""Benchmarks a mirror of another cluster. Each has one node."""

import contextlib
import re
import time
from collections.abc import Callable

from devtools.bench.bench import Bench
from devtools.bench.machine import random_file
from devtools.bench.table import BenchRow, Goal
from devtools.harness.cluster import CLI, run, wait_until
from devtools.harness.mirror import NAME, Site
from devtools.harness.network import Network
from p2pfs.buckets.rows import OBJECT
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import RowKey, Txn

FILES = 4
FEW, MANY = 1000, 10**6
ROUNDS = 50


def mirror(bench: Bench) -> None:
    """The first copy of large objects against `get` from that cluster, and the bytes for a renamed object."""
    _first_copy(bench, None)


def mirror_far(bench: Bench) -> None:
    """The same with a round trip of 100 ms. Needs root."""
    with Network(2) as network, network.slow(1, 0.1):
        _first_copy(bench, network)


def _first_copy(bench: Bench, network: Network | None) -> None:
    rates, get_rates, renamed = [], [], []
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, contextlib.ExitStack() as stack:
            source, copy = sites = Site(run_dir / "source"), Site(run_dir / "mirror")
            for number, site in enumerate(sites):
                stack.enter_context(site.inside(network, number) if network else site)
            source.client.create_bucket("bench")
            for number in range(FILES):  # each reader gets its own, so that neither finds them cached
                source.client.store(random_file(run_dir / "file", bench.size // FILES), name=f"s3://bench/{number}")
            source.client.store(random_file(run_dir / "file", bench.size), name="file")
            remote, credentials = (f"--node={source.address}", f"--tls-dir={source.grant('read')}"), source.grant()
            start = time.monotonic()
            run(CLI, *remote, "get", "file", str(run_dir / "got"), prefix=copy.node.prefix).check_returncode()
            get_rates.append(bench.size / 1e6 / (time.monotonic() - start))
            start = time.monotonic()
            copy.client.add_mirror(NAME, source.address, credentials=credentials, only=["s3://bench"])
            rates.append(copy.sync() / 1e6 / (time.monotonic() - start))
            if not network:
                before = _sent_bytes(source)
                source.do("PUT", "/bench/renamed", x_amz_copy_source="/bench/0")
                source.do("DELETE", "/bench/0")
                copy.sync()
                renamed.append(100 * (_sent_bytes(source) - before) / (bench.size // FILES))
    bench.add(BenchRow("first copy", "MB/s", rates, Goal("<=", 1.25, times_reference=True), "get", get_rates))
    if renamed:
        bench.add(BenchRow("sent for a renamed object", "%", renamed, Goal("<", 1)))


def _sent_bytes(source: Site) -> float:
    return _served(source, "p2pfs_sent_bytes_total")


def _served(source: Site, metric: str) -> float:
    return sum(map(float, re.findall(metric + r'{.*verb="(?:FOLLOW|PULL)".*} (.*)', source.client.metrics())))


def mirror_idle(bench: Bench) -> None:
    """The cost of a round without changes with few and many objects, which name one block, and of a promotion."""
    with bench.run_dir() as run_dir, Site(run_dir / "source") as source, Site(run_dir / "mirror") as copy:
        def cpu_s() -> float:
            return source.node.cpu_s() + copy.node.cpu_s()

        source.do("PUT", "/bench")
        source.do("PUT", "/bench/0", b"content")
        copy.follow(source)
        for count in (FEW, bench.scaled(MANY, 2 * FEW)):
            _fill(source, count)
            start = time.monotonic()
            copy.sync()
            bench.add(BenchRow(f"{count:,} objects: rows copied", "1/s", [count / (time.monotonic() - start)]))
            wait_until(lambda: _increase(cpu_s, lambda: time.sleep(3)) < 0.1, 900, "the end of the audits")
            requests = _served(source, "p2pfs_requests_total")
            spent = [_increase(cpu_s, lambda: [copy.sync() for _ in range(ROUNDS)]) for _ in range(bench.runs)]
            requests = (_served(source, "p2pfs_requests_total") - requests) / ROUNDS / bench.runs
            bench.add(BenchRow(f"{count:,} objects: requests of an idle round", "", [requests]))
            bench.add(BenchRow(f"{count:,} objects: CPU time of both", "ms", [1000 * it / ROUNDS for it in spent]))
        start = time.monotonic()
        copy.client.promote_mirror(NAME, force=True, sync=False)
        bench.add(BenchRow(f"{count:,} objects: rows promoted", "1/s", [count / (time.monotonic() - start)]))


def _increase(measure: Callable[[], float], work: Callable[[], object]) -> float:
    before = measure()
    work()
    return measure() - before


def _fill(source: Site, count: int) -> None:
    with NodeClient(str(source.node.control)) as client:
        (first,) = client.ledger.rows_at([RowKey(OBJECT, "bench", "0")])
        assert first is not None
        for start in range(0, count, 500):
            keys = map(str, range(start, min(count, start + 500)))
            client.ledger.change(Txn(tuple((RowKey(OBJECT, "bench", key), first[5]) for key in keys)))
