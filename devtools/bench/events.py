"""Benchmarks event notifications: what a dead webhook costs writers, and how fast its backlog is delivered."""

from __future__ import annotations

import time

from devtools.bench.bench import Bench
from devtools.bench.s3 import CLIENTS, small
from devtools.bench.table import BenchRow
from devtools.harness import raft
from devtools.harness.cluster import wait_until
from devtools.harness.s3 import make_key
from devtools.harness.webhook import receiving, rules_document


def events(bench: Bench) -> None:
    """Measure small PUTs on three nodes, without a rule and with one whose webhook refuses everything."""
    plain, dead, delivered = list[float](), list[float](), list[float]()
    for _ in range(bench.runs):
        with bench.run_dir() as run_dir, receiving() as receiver:
            cluster = raft.with_s3(run_dir / "nodes", 3)
            for node in cluster:
                node.options["s3.webhooks"] = f"hook {receiver.url}"
            with cluster:
                make_key(cluster[0].control)
                raft.await_voters(cluster, 3)
                leader = raft.leader(cluster)
                client, port = raft.s3(leader), int(leader.options["s3.listen"].rpartition(":")[2])
                client("PUT", "/bench")
                small(bench, run_dir, [], port, "PUT")  # both measurements then find their keys and blocks stored
                plain.append(small(bench, run_dir, [], port, "PUT")[0])
                receiver.status = lambda message: 503
                client("PUT", "/bench", rules_document("hook"), {"notification": ""})
                dead.append(small(bench, run_dir, [], port, "PUT")[0])
                receiver.status = lambda message: 200
                wait_until(lambda: receiver.messages, 60, "delivery resumes")
                begin = time.monotonic()
                wait_until(lambda: not leader.metric("p2pfs_events_pending"), 600, "all are delivered")  # noqa: B023
                delivered.append(len(receiver.messages) / (time.monotonic() - begin))
    what = f"S3: small PUTs with a dead webhook, {CLIENTS} clients"
    bench.add(BenchRow(what, "objects/s", dead, None, "no rule", plain))
    bench.add(BenchRow("S3: delivery of that backlog", "events/s", delivered))
