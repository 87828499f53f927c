"""Benchmarks Raft failover: how long S3 clients wait when the leader is killed, freezes or has a slow disk."""

import os
import signal
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from devtools.bench.bench import Bench
from devtools.bench.table import BenchRow, Goal
from devtools.harness.cluster import Node
from devtools.harness.raft import await_voters, leader, s3, slow_syncs, with_s3
from devtools.harness.s3 import make_key

NODES = 4
"""One of them is a learner."""
WATCH_S = 12.0
Samples = list[tuple[float, float]]
"""The start time of each request, relative to the fault, and its duration."""


def failover(bench: Bench) -> None:
    """Run a PUT client and a GET client against each of the other nodes, retrying after 503."""
    for fault in ("killed", "frozen"):
        runs = [_run(bench, fault) for _ in range(bench.runs)]
        for method in ("GET", "PUT"):
            longest = [max(took for _, took in run[method]) for run in runs]
            bench.add(BenchRow(f"leader {fault}: longest {method}", "s", longest, Goal("<", 5)))
    puts = [_run(bench, "slow")["PUT"] for _ in range(bench.runs)]
    later = [statistics.median(took for at, took in run if at > WATCH_S / 2) for run in puts]
    bench.add(BenchRow("leader's syncs take 0.5 s: median PUT, 6 s later", "s", later))


def _run(bench: Bench, fault: str) -> dict[str, Samples]:
    with bench.run_dir() as run_dir:
        cluster = with_s3(run_dir, NODES)
        switch = slow_syncs(cluster[0])
        with cluster:
            make_key(cluster[0].control)
            s3(cluster[0])("PUT", "/bench")
            await_voters(cluster, 3)
            for node in cluster:  # starts its HTTP process
                _request(node, "PUT", "read")
            if leader(cluster) is not cluster[0]:
                cluster[0].cli("ledger", "transfer-leader", cluster[0].name)
            _inject(fault, cluster[0], switch)
            with ThreadPoolExecutor(2 * NODES) as threads:
                clients = {
                    method: [threads.submit(_watch, node, method) for node in list(cluster)[1:]]
                    for method in ("GET", "PUT")
                }
            return {method: [it for one in futures for it in one.result()] for method, futures in clients.items()}


def _inject(fault: str, node: Node, switch: Path) -> None:
    if fault == "slow":
        switch.touch()
    else:
        node.signal(signal.SIGKILL if fault == "killed" else signal.SIGSTOP)


def _watch(node: Node, method: str) -> Samples:
    samples, begin = [], time.monotonic()
    while (sent := time.monotonic()) < begin + WATCH_S:
        _request(node, method, "read" if method == "GET" else node.name)
        samples.append((sent - begin, time.monotonic() - sent))
        time.sleep(0.05)
    return samples


def _request(node: Node, method: str, key: str) -> None:
    for _ in range(100):
        response = s3(node)(method, f"/bench/{key}", os.urandom(4096) if method == "PUT" else b"")
        if response.status != 503:
            break
    if response.status != 200:
        raise RuntimeError(f"{method} at {node.name}: {response.status} {response.body!r}")
