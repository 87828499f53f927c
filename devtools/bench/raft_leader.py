"""Benchmarks the work that the Raft leader does for every new object of a cluster, however many nodes it has."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from devtools.bench.bench import Bench
from devtools.bench.table import BenchRow, Goal
from devtools.harness.cluster import Node
from devtools.harness.raft import await_voters, leader, s3, with_s3
from devtools.harness.s3 import make_key
from p2pfs.buckets.rows import OBJECT, bucket_row_key, to_object
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import EXISTS, RowKey, Txn

CLIENTS = 256
"""10,000 writes a second, of 25 ms each, are this many at a time."""
OBJECTS = 100
"""Of each client, at the full size."""


def raft_leader(bench: Bench) -> None:
    """Three voters. Clients commit the rows of objects at the two followers. All rows name one stored block."""
    each, busiest, whole = bench.scaled(OBJECTS, 2), [], []
    with bench.run_dir() as run_dir, with_s3(run_dir, 3) as cluster:
        make_key(cluster[0].control)
        s3(cluster[0])("PUT", "/bench")
        s3(cluster[0])("PUT", "/bench/first", os.urandom(4096))
        await_voters(cluster, 3)
        head = leader(cluster)
        followers = [it for it in cluster if it is not head]
        for _ in range(bench.runs):
            before = _thread_seconds(head)
            with ThreadPoolExecutor(CLIENTS) as threads:
                list(threads.map(lambda number: _write(followers[number % 2], each), range(CLIENTS)))
            spent = [seconds - before.get(id, 0.0) for id, seconds in _thread_seconds(head).items()]
            busiest.append(CLIENTS * each / max(spent))
            whole.append(CLIENTS * each / sum(spent))
        if leader(cluster) is not head:
            raise RuntimeError("the leader has changed")
    bench.add(BenchRow("objects per CPU s of the leader's busiest thread", "1/s", busiest, Goal(">=", 10_000)))
    bench.add(BenchRow("objects per CPU s of all its threads", "1/s", whole))


def _write(node: Node, count: int) -> None:
    with NodeClient(str(node.control)) as client:
        (first,) = client.ledger.rows_at([RowKey(OBJECT, "bench", "first")])
        assert first is not None
        value, seen = to_object(first).value(), ((bucket_row_key("bench"), EXISTS),)
        for _ in range(count):
            change = Txn(((RowKey(OBJECT, "bench", os.urandom(16).hex()), value),), seen)
            if isinstance(client.ledger.change(change), RowKey):
                raise RuntimeError("a write was refused")


def _thread_seconds(node: Node) -> dict[str, float]:
    assert node.process is not None
    tasks = Path(f"/proc/{node.process.pid}/task").iterdir()
    return {it.name: int((it / "schedstat").read_text().split()[0]) / 1e9 for it in tasks}
